//! Limits of the API contract on reports and lookups. Applying a log entry enforces them again, because a log may
//! contain anything.

/// Tenant of the self-test. No API call can read or change its entries.
pub const RESERVED_TENANT: &str = "inferencecache.io/probe";
/// Maximum length of a replica, tenant, model, hash scheme or adapter name in bytes.
pub const MAX_ID_BYTES: usize = 1_024;
/// Maximum length of a hash in bytes.
pub const MAX_HASH_BYTES: usize = 128;
/// Maximum number of blocks in a chain.
pub const MAX_CHAIN_BLOCKS: usize = 65_536;
/// Maximum number of registered block sizes, and of inferred block sizes, with which a lookup hashes its token ids.
pub const MAX_BLOCK_SIZES: usize = 3;
/// Maximum number of token ids in a lookup.
pub const MAX_LOOKUP_TOKENS: usize = 1 << 20;
/// Maximum number of registered engines.
pub const MAX_ENGINES: usize = 65_536;
/// Maximum size of an engine's registration in bytes.
pub const MAX_REGISTRATION_BYTES: usize = 16 << 10;
/// Maximum number of prompt templates.
pub const MAX_TEMPLATES: usize = 1_024;
/// Maximum size of a prompt template in bytes.
pub const MAX_TEMPLATE_BYTES: usize = 64 << 10;
/// Maximum number of remembered ingest sessions.
pub const MAX_SESSIONS: usize = 65_536;
/// Highest limit on the memory of the entries in bytes. The store addresses 16 GiB, and needs some of that to grow.
pub const MAX_INDEX_BYTES: u64 = 12 << 30;

/// Maximum number of spans that one lookup reads: 2 to 4 ms of CPU time. A chain of 16,384 blocks on 4,096 replicas has
/// about 262,000 spans.
pub const MAX_SPANS_READ: usize = 1 << 20;

/// Maximum number of blocks whose use one lookup records in an LFU tenant.
pub const MAX_ACCESSES: usize = 1 << 16;

/// True if the name of a replica, tenant, model or hash scheme has a valid length.
pub fn is_valid_name(name: &str) -> bool {
    (1..=MAX_ID_BYTES).contains(&name.len())
}

/// True if a hash has a valid length.
pub(crate) fn is_valid_hash(hash: &[u8]) -> bool {
    (1..=MAX_HASH_BYTES).contains(&hash.len())
}
