//! Messages and gRPC stubs of the public API, generated from the .proto files in `proto/proto/`. Clients depend on this
//! crate, so it must not depend on the index. `prefixd-proto` converts the messages to the types of the index.

pub mod call_failure;
pub mod codec;
pub mod json;
mod token_ids;

/// Public API, `inferencecache.v1alpha1`.
pub use generated::inferencecache::v1alpha1 as inferencecache;
/// Calls of sidecars, `prefixd.engine.v1`.
pub use generated::prefixd::engine::v1 as engine;
/// Calls of gateways, `prefixd.gateway.v1`.
pub use generated::prefixd::gateway::v1 as gateway;

#[expect(
    missing_docs,
    clippy::allow_attributes,
    clippy::missing_errors_doc,
    reason = "generated; the comments are in the .proto files"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/packages.rs"));
}

/// Maximum length of a replica, tenant, model, hash scheme or adapter name in bytes.
pub const MAX_ID_BYTES: usize = 1_024;
/// Maximum length of a hash in bytes.
pub const MAX_HASH_BYTES: usize = 128;

/// Header of a report or an event. With the value [`ACK_AFTER_COMMIT`], it is acknowledged only after its commit.
pub const ACK_HEADER: &str = "x-prefixd-ack";
/// The only value of [`ACK_HEADER`].
pub const ACK_AFTER_COMMIT: &str = "commit";

/// Header of a gRPC call that only tests a lookup or the endpoint picker. It doesn't count as traffic.
pub const DRY_RUN_HEADER: &str = "x-prefixd-dry-run";
