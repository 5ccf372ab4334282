//! Chooses the block sizes with which token ids are hashed, and finds the replicas that report an unusual size.
//!
//! A *scope* is a tenant, a model and a hash scheme.

use crate::catalog::names::{ReplicaBlockSize, Scope, ScopedReplica};
use crate::catalog::tables::Tables;
use crate::engine::ReplicaId;
use crate::limits::MAX_BLOCK_SIZES;
use crate::lookup::config::RankConfig;
use crate::lookup::request::LookupRequest;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Block size in tokens if no other is known. The API contract defines it.
const DEFAULT_BLOCK_TOKENS: u32 = 16;

/// Origin of a scope's block size. The first origin in this list that has a size applies.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum BlockSizeSource {
    /// The active engine that registered first.
    Registration,
    /// [`RankConfig::block_size`].
    Setting,
    /// The entries of the replicas that aren't registered.
    Reports,
    /// The default of the API contract.
    Default,
}

/// Block size that the replicas of a scope are expected to have.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct BlockSize {
    /// Tokens of a block.
    pub tokens: u32,
    /// Origin of the size.
    pub source: BlockSizeSource,
}

/// A replica whose entries have another block size than its scope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockSizeConflict {
    /// Names of the replica.
    pub id: ReplicaId,
    /// Hash scheme of the entries.
    pub scheme: Arc<str>,
    /// Tokens of a block of the replica.
    pub block_tokens: u32,
    /// Block size of the scope.
    pub expected: BlockSize,
}

/// The conflicts of all replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockSizeConflicts {
    /// The first conflicts, sorted by their names and the hash scheme.
    pub first: Vec<BlockSizeConflict>,
    /// Number of all conflicts.
    pub count: usize,
}

/// The block sizes with which a lookup hashes its token ids. Both lists are ascending, and never empty.
pub(crate) struct LookupSizes {
    /// The sizes of the active engines, or else the setting, or else the default. They are used unless `first_try`
    /// matches.
    pub(crate) fallback: Vec<u32>,
    /// The sizes that the entries probably have. They are tried first, and their answer is used only if it is a
    /// PREFIX_MATCH.
    pub(crate) first_try: Vec<u32>,
}

/// Returns the block sizes for a request. `scope` is `None` if the request's scope has no entries.
pub(crate) fn lookup_sizes<B>(
    tables: &Tables,
    config: &RankConfig,
    request: &LookupRequest<'_, B>,
    scope: Option<&Scope>,
) -> LookupSizes {
    let engines = tables.engines.load();
    let groups = engines.size_groups(request.tenant, request.model, request.scheme);
    let active = groups.iter().filter(|group| group.iter().any(|engine| !engine.is_hidden()));
    let mut fallback: Vec<u32> = active.map(|group| group[0].block_tokens()).take(MAX_BLOCK_SIZES).collect();
    let mut first_try = fallback.clone();
    for reported in scope.into_iter().flat_map(Scope::inferred_block_sizes) {
        first_try.push(config.block_size.unwrap_or(reported));
    }
    if fallback.is_empty() {
        fallback.push(config.block_size.unwrap_or(DEFAULT_BLOCK_TOKENS));
    }
    if first_try.is_empty() {
        // Try the size of an inactive engine, so that the answer can explain that only inactive engines match.
        first_try.push(groups.first().map_or(fallback[0], |group| group[0].block_tokens()));
    }
    first_try.sort_unstable();
    first_try.dedup();
    LookupSizes { fallback, first_try }
}

/// Expected block size of a tenant, model and hash scheme. `scope` is `None` if they have no entries.
fn choose(
    tables: &Tables,
    config: &RankConfig,
    tenant: &str,
    model: &str,
    scheme: &str,
    scope: Option<&Scope>,
) -> BlockSize {
    if let Some(tokens) = tables.engines.load().block_tokens(tenant, model, scheme) {
        return BlockSize { tokens, source: BlockSizeSource::Registration };
    }
    if let Some(tokens) = config.block_size {
        return BlockSize { tokens, source: BlockSizeSource::Setting };
    }
    if let Some(tokens) = scope.and_then(Scope::most_common_block_size) {
        return BlockSize { tokens, source: BlockSizeSource::Reports };
    }
    BlockSize { tokens: DEFAULT_BLOCK_TOKENS, source: BlockSizeSource::Default }
}

/// Same as [`choose`], but finds the scope by its names.
pub(crate) fn expected_size(
    tables: &Tables,
    config: &RankConfig,
    tenant: &str,
    model: &str,
    scheme: &str,
) -> BlockSize {
    let guard = tables.names.guard();
    let domain = tables.domain(tenant, model, &guard);
    let scope = domain.and_then(|domain| tables.scope(domain.id, scheme, &guard));
    choose(tables, config, tenant, model, scheme, scope.map(|scope| &**scope))
}

/// Counts the conflicts of all replicas, and copies the names of the first `limit`.
pub(crate) fn all_conflicts(tables: &Tables, config: &RankConfig, limit: usize) -> BlockSizeConflicts {
    let sizes = tables.block_sizes.pin();
    let mut count = 0;
    let mut first = BTreeMap::new();
    for size in sizes.values().filter(|size| other_expected_size(tables, config, size).is_some()) {
        count += 1;
        let domain = &size.replica.domain;
        first.insert([&domain.tenant.name, &domain.model, &size.replica.name, &size.scope.scheme], size);
        if first.len() > limit {
            first.pop_last();
        }
    }
    let first = first.into_values().filter_map(|size| conflict(tables, config, size)).collect();
    BlockSizeConflicts { first, count }
}

/// The conflict of one replica in a hash scheme.
pub(crate) fn replica_conflict(
    tables: &Tables,
    config: &RankConfig,
    id: &ReplicaId,
    scheme: &str,
) -> Option<BlockSizeConflict> {
    let guard = tables.names.guard();
    let domain = tables.domain(&id.tenant, &id.model, &guard)?;
    let scope = tables.scope(domain.id, scheme, &guard)?;
    let replica = tables.replica(domain.id, &id.replica, &guard)?;
    let sizes = tables.block_sizes.pin();
    let size = sizes.get(&ScopedReplica { scope: scope.number, replica: replica.number })?;
    // The writer may have given the numbers to another tenant in the meantime.
    if !Arc::ptr_eq(&size.replica, replica) {
        return None;
    }
    conflict(tables, config, size)
}

fn conflict(tables: &Tables, config: &RankConfig, size: &ReplicaBlockSize) -> Option<BlockSizeConflict> {
    let expected = other_expected_size(tables, config, size)?;
    let scheme = Arc::clone(&size.scope.scheme);
    Some(BlockSizeConflict { id: size.replica.id(), scheme, block_tokens: size.block_tokens, expected })
}

/// The block size of a replica's scope, if it differs from the replica's.
fn other_expected_size(tables: &Tables, config: &RankConfig, size: &ReplicaBlockSize) -> Option<BlockSize> {
    let domain = &size.replica.domain;
    let expected = choose(tables, config, &domain.tenant.name, &domain.model, &size.scope.scheme, Some(&*size.scope));
    // The default is no conflict: it applies only in the moment before the writer publishes a new scope's size.
    (expected.tokens != size.block_tokens && expected.source != BlockSizeSource::Default).then_some(expected)
}
