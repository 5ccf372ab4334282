//! Protobuf messages of prefixd, and their conversion from and to the types of `prefixd-index`. The log contains the
//! index's types only, so messages can change without changing its format.

#![cfg_attr(test, expect(clippy::unwrap_used, reason = "tests may panic"))]

pub mod call_failure;
pub mod codec;
pub mod engines;
pub mod explanations;
pub mod finding;
pub mod grpc_timeout;
pub mod ingest;
pub mod json;
pub mod lookup_decoder;
pub mod lookups;
pub mod policy;
pub mod strict_object;

/// Calls of Envoy to an external processor, `envoy.service.ext_proc.v3`.
pub use generated::envoy::service::ext_proc::v3 as ext_proc;
/// Public API, `inferencecache.v1alpha1`.
pub use generated::inferencecache::v1alpha1 as inferencecache;
/// Calls for operators, `prefixd.admin.v1`.
pub use generated::prefixd::admin::v1 as admin;
/// Calls of sidecars, `prefixd.engine.v1`.
pub use generated::prefixd::engine::v1 as engine;
/// Live state that nodes share, `prefixd.live.v1`.
pub use generated::prefixd::live::v1 as live;
/// Calls between nodes, `prefixd.node.v1`.
pub use generated::prefixd::node::v1 as node;
/// Calls between nodes that subscribe to engines, `prefixd.subscribe.v1`.
pub use generated::prefixd::subscribe::v1 as subscribe;

#[expect(
    missing_docs,
    clippy::allow_attributes,
    clippy::missing_errors_doc,
    reason = "generated; the comments are in the .proto files"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/packages.rs"));
}

/// Server of the public contract. It receives the messages of ReportCacheState as [`ingest::Report`], which doesn't decode
/// their entries at once. Its other messages are those of [`inferencecache`].
#[expect(clippy::allow_attributes, reason = "generated")]
pub mod server {
    include!(concat!(env!("OUT_DIR"), "/server/inferencecache.v1alpha1.rs"));
}

/// Encoded descriptors of all packages, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Header of a report or an event. With the value [`ACK_AFTER_COMMIT`], a removal isn't acknowledged before its commit.
pub const ACK_HEADER: &str = "x-prefixd-ack";
/// The only value of [`ACK_HEADER`].
pub const ACK_AFTER_COMMIT: &str = "commit";

/// Header of a gRPC call that only tests a lookup or the endpoint picker. It doesn't count as traffic.
pub const DRY_RUN_HEADER: &str = "x-prefixd-dry-run";
