//! Protobuf messages of the index service, and their conversion from and to the types of `prefixd-index`. The messages
//! of the public API are re-exported from `prefixd-api`.
//!
//! The log contains only the index's types, so messages can change without changing its format.

pub mod engines;
pub mod explanations;
pub mod finding;
pub mod grpc_timeout;
pub mod ingest;
pub mod lookup_decoder;
pub mod lookups;
pub mod policy;
mod status;
pub mod strict_object;

pub use prefixd_api::{
    ACK_AFTER_COMMIT, ACK_HEADER, DRY_RUN_HEADER, call_failure, codec, engine, gateway, inferencecache, json,
};

/// Calls for operators, `prefixd.admin.v1`.
pub use generated::prefixd::admin::v1 as admin;
/// Live state that nodes share, `prefixd.live.v1`.
pub use generated::prefixd::live::v1 as live;
/// Calls between nodes, `prefixd.node.v2`.
pub use generated::prefixd::node::v2 as node;

#[expect(
    missing_docs,
    clippy::allow_attributes,
    clippy::large_enum_variant,
    clippy::missing_errors_doc,
    reason = "generated; the comments are in the .proto files"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/packages.rs"));
}

/// Server of the public contract. It receives the messages of ReportCacheState as [`ingest::Report`], which doesn't
/// decode their entries at once, and lookups as [`lookup_decoder::EncodedLookup`]. Its other messages are those of
/// [`inferencecache`].
#[expect(clippy::allow_attributes, reason = "generated")]
pub mod server {
    include!(concat!(env!("OUT_DIR"), "/server/inferencecache.v1alpha1.rs"));
}

/// Encoded descriptors of the index service, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

// Clients check the limits that the index enforces.
const _: () = assert!(prefixd_api::MAX_ID_BYTES == prefixd_index::limits::MAX_ID_BYTES);
const _: () = assert!(prefixd_api::MAX_HASH_BYTES == prefixd_index::limits::MAX_HASH_BYTES);
