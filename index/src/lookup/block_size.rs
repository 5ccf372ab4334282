//! Chooses the block sizes with which token ids are hashed, and finds the replicas that report an unusual size.
//!
//! A *scope* is a tenant, a model and a hash scheme. A registered engine states its block size. The size of any other
//! replica is *inferred* from its entries.

use crate::catalog::engines::ScopeNames;
use crate::catalog::names::{ReplicaBlockSize, Scope, ScopedReplica};
use crate::catalog::tables::Tables;
use crate::engine::ReplicaId;
use crate::limits::MAX_BLOCK_SIZES;
use crate::lookup::config::RankConfig;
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
    /// The most common inferred size.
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
    /// The sizes that the entries probably have. Their answer is used only if it is a PREFIX_MATCH.
    pub(crate) first_try: Vec<u32>,
    /// The sizes for any other answer: those of the active engines, or else the setting, or else the default.
    pub(crate) fallback: Vec<u32>,
}

/// Returns the block sizes for a lookup: at most [`MAX_BLOCK_SIZES`] of active engines, and as many inferred sizes.
/// `scope` is `None` if the scope has no entries.
pub(crate) fn lookup_sizes(
    tables: &Tables,
    config: &RankConfig,
    names: ScopeNames<'_>,
    scope: Option<&Scope>,
) -> LookupSizes {
    let engines = tables.engines.load();
    let ascending_groups = engines.size_groups(names);
    let active_groups = ascending_groups.iter().filter(|group| group.first_active().is_some());
    let active_sizes: Vec<u32> = active_groups.map(|group| group.block_tokens).take(MAX_BLOCK_SIZES).collect();
    let configured_size = config.block_size.unwrap_or(DEFAULT_BLOCK_TOKENS);

    let mut first_try = active_sizes.clone();
    if let Some(scope) = scope
        && scope.most_common_block_size().is_some()
    {
        // The setting overrides the inferred sizes.
        match config.block_size {
            Some(setting) => first_try.push(setting),
            None => first_try.extend(scope.inferred_block_sizes()),
        }
    }
    if first_try.is_empty() {
        // Try the size of an inactive engine, so that the answer can explain that only inactive engines match.
        first_try.push(ascending_groups.first().map_or(configured_size, |group| group.block_tokens));
    }
    first_try.sort_unstable();
    first_try.dedup();

    let fallback = if active_sizes.is_empty() { vec![configured_size] } else { active_sizes };
    LookupSizes { first_try, fallback }
}

/// Returns the block size that the replicas of a scope are expected to have.
pub(crate) fn expected_size(tables: &Tables, config: &RankConfig, names: ScopeNames<'_>) -> BlockSize {
    let guard = tables.names.guard();
    let domain = tables.domain(names.tenant, names.model, &guard);
    let scope = domain.and_then(|domain| tables.scope(domain.id, names.scheme, &guard));
    let known = known_size(tables, config, names, scope.map(Arc::as_ref));
    known.unwrap_or(BlockSize { tokens: DEFAULT_BLOCK_TOKENS, source: BlockSizeSource::Default })
}

/// Returns the size from the first [`BlockSizeSource`] that has one, not counting the default.
fn known_size(tables: &Tables, config: &RankConfig, names: ScopeNames<'_>, scope: Option<&Scope>) -> Option<BlockSize> {
    if let Some(tokens) = tables.engines.load().block_tokens(names) {
        return Some(BlockSize { tokens, source: BlockSizeSource::Registration });
    }
    if let Some(tokens) = config.block_size {
        return Some(BlockSize { tokens, source: BlockSizeSource::Setting });
    }
    let tokens = scope?.most_common_block_size()?;
    Some(BlockSize { tokens, source: BlockSizeSource::Reports })
}

/// Counts the conflicts of all replicas, and copies the names of the first `limit`.
pub(crate) fn all_conflicts(tables: &Tables, config: &RankConfig, limit: usize) -> BlockSizeConflicts {
    let sizes = tables.block_sizes.pin();
    let mut count = 0;
    let mut first = BTreeMap::new();
    for conflict in sizes.values().filter_map(|inferred| ConflictRef::detect(tables, config, inferred)) {
        count += 1;
        let ReplicaBlockSize { replica, scope, .. } = conflict.inferred;
        let sort_key = [&replica.domain.tenant.name, &replica.domain.model, &replica.name, &scope.scheme];
        first.insert(sort_key, conflict);
        if first.len() > limit {
            first.pop_last();
        }
    }
    BlockSizeConflicts { first: first.into_values().map(ConflictRef::into_owned).collect(), count }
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
    let inferred = sizes.get(&ScopedReplica { scope: scope.number, replica: replica.number })?;
    // The writer may have given the numbers to another tenant in the meantime.
    if !Arc::ptr_eq(&inferred.replica, replica) {
        return None;
    }
    ConflictRef::detect(tables, config, inferred).map(ConflictRef::into_owned)
}

/// A [`BlockSizeConflict`] that borrows its names.
struct ConflictRef<'a> {
    inferred: &'a ReplicaBlockSize,
    expected: BlockSize,
}

impl<'a> ConflictRef<'a> {
    /// Compares a replica's size with its scope's. A new scope has no conflicts until the writer publishes its size.
    fn detect(tables: &Tables, config: &RankConfig, inferred: &'a ReplicaBlockSize) -> Option<Self> {
        let domain = &inferred.replica.domain;
        let names = ScopeNames { tenant: &domain.tenant.name, model: &domain.model, scheme: &inferred.scope.scheme };
        let expected = known_size(tables, config, names, Some(&inferred.scope))?;
        (expected.tokens != inferred.block_tokens).then_some(Self { inferred, expected })
    }

    fn into_owned(self) -> BlockSizeConflict {
        let Self { inferred, expected } = self;
        let scheme = Arc::clone(&inferred.scope.scheme);
        BlockSizeConflict { id: inferred.replica.id(), scheme, block_tokens: inferred.block_tokens, expected }
    }
}
