//! Infers the block sizes of each scope from its entries, for lookups by token ids. `token_histogram` infers the size
//! of each replica, and each replica *votes* for its size. The sizes with the most votes become the sizes of the scope.
//!
//! A *scope* is a tenant, a model and a hash scheme.
//!
//! The result depends only on the visible entries, never on their order of arrival or their layout in memory. It is
//! therefore equal on all nodes and after loading a snapshot, although it is neither stored nor part of the digest.

use crate::apply::Index;
use crate::apply::token_histogram::{InferredSize, TokenHistogram};
use crate::catalog::names::{ReplicaBlockSize, ScopedReplica};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A replica's size is certain once it has this many links, which are pairs of entries that can be consecutive blocks.
/// Two unrelated hashes can form one link by chance.
const MIN_CERTAIN_LINKS: u64 = 2;

/// The writer's state for inferring block sizes. Scopes and replicas are named by their numbers.
#[derive(Default)]
pub(crate) struct BlockSizes {
    /// A replica is removed when its histogram becomes empty.
    replicas: BTreeMap<ScopedReplica, ReplicaSize>,
    votes: BTreeMap<Candidate, Votes>,
    /// Keys of `replicas` whose histograms the current log entry has changed.
    changed_replicas: Vec<ScopedReplica>,
    /// Scopes whose votes the current log entry has changed.
    changed_scopes: BTreeSet<u32>,
}

#[derive(Default)]
struct ReplicaSize {
    histogram: TokenHistogram,
    /// The size that is counted in the votes of the scope.
    inferred: Option<InferredSize>,
    /// True if the replica is in `changed_replicas`.
    is_changed: bool,
}

/// A possible block size of the scope with this number.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    scope: u32,
    block_tokens: u32,
}

/// Support for a block size in a scope. The fields are compared in their order, so a single replica can't outvote two
/// others, however much it reports.
#[derive(Copy, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Votes {
    /// Replicas whose size is certain.
    replicas: u64,
    /// Tokens of the linked blocks of all replicas with this size.
    tokens: u64,
}

impl Votes {
    fn of(size: InferredSize) -> Self {
        let blocks = size.links + 1;
        Self { replicas: u64::from(is_certain(size)), tokens: blocks * u64::from(size.block_tokens) }
    }
}

fn is_certain(size: InferredSize) -> bool {
    size.links >= MIN_CERTAIN_LINKS
}

fn certain_block_tokens(size: Option<InferredSize>) -> Option<u32> {
    size.filter(|size| is_certain(*size)).map(|size| size.block_tokens)
}

impl BlockSizes {
    fn add_vote(&mut self, scope: u32, size: InferredSize) {
        let added = Votes::of(size);
        let votes = self.votes.entry(Candidate { scope, block_tokens: size.block_tokens }).or_default();
        votes.replicas += added.replicas;
        votes.tokens += added.tokens;
    }

    fn remove_vote(&mut self, scope: u32, size: InferredSize) {
        let removed = Votes::of(size);
        let key = Candidate { scope, block_tokens: size.block_tokens };
        let Some(votes) = self.votes.get_mut(&key) else { return };
        votes.replicas -= removed.replicas;
        votes.tokens -= removed.tokens;
        if votes.tokens == 0 {
            self.votes.remove(&key);
        }
    }

    /// The block sizes of a scope by descending votes. Of two sizes with equal votes, the larger comes first.
    fn ranked(&self, scope: u32) -> impl Iterator<Item = u32> {
        let candidate = |block_tokens| Candidate { scope, block_tokens };
        let of_scope = self.votes.range(candidate(0)..=candidate(u32::MAX));
        let mut sizes: Vec<_> = of_scope.map(|(candidate, &votes)| (votes, candidate.block_tokens)).collect();
        sizes.sort_unstable();
        sizes.into_iter().rev().map(|(_, block_tokens)| block_tokens)
    }
}

impl Index {
    /// Adds the store's token changes to the histogram of a replica in a scope.
    pub(super) fn count_token_changes(&mut self, scope: u32, replica: u32) {
        let changes = &self.store.token_changes;
        if changes.added == changes.removed {
            return;
        }
        let key = ScopedReplica { scope, replica };
        let state = self.block_sizes.replicas.entry(key).or_default();
        state.histogram.add(&changes.added);
        state.histogram.remove(&changes.removed);
        if state.histogram.is_empty() {
            self.forget_block_size(scope, replica);
        } else if !state.is_changed {
            state.is_changed = true;
            self.block_sizes.changed_replicas.push(key);
        }
    }

    /// Removes the histogram and the vote of a replica in a scope. This can't wait for the end of the log entry,
    /// because both numbers may be reused by then.
    pub(super) fn forget_block_size(&mut self, scope: u32, replica: u32) {
        let key = ScopedReplica { scope, replica };
        if let Some(state) = self.block_sizes.replicas.remove(&key) {
            self.change_vote(key, state.inferred, None);
        }
    }

    /// Infers the sizes of the replicas and scopes that have changed, and publishes them to readers.
    pub(super) fn publish_block_sizes(&mut self) {
        while let Some(key) = self.block_sizes.changed_replicas.pop() {
            let Some(state) = self.block_sizes.replicas.get_mut(&key) else { continue };
            state.is_changed = false;
            let new = state.histogram.infer();
            let old = std::mem::replace(&mut state.inferred, new);
            self.change_vote(key, old, new);
        }
        while let Some(number) = self.block_sizes.changed_scopes.pop_first() {
            let Some(scope) = self.scopes.get(number) else { continue };
            scope.shared.set_inferred_block_sizes(self.block_sizes.ranked(number));
        }
    }

    /// Replaces the vote of a replica, and publishes the replica's size if it is certain.
    fn change_vote(&mut self, key: ScopedReplica, old: Option<InferredSize>, new: Option<InferredSize>) {
        if old == new {
            return;
        }
        if let Some(new) = new {
            self.block_sizes.add_vote(key.scope, new);
        }
        if let Some(old) = old {
            self.block_sizes.remove_vote(key.scope, old);
        }
        self.block_sizes.changed_scopes.insert(key.scope);
        if certain_block_tokens(old) != certain_block_tokens(new) {
            self.publish_replica_size(key, certain_block_tokens(new));
        }
    }

    fn publish_replica_size(&self, key: ScopedReplica, block_tokens: Option<u32>) {
        let published = self.tables.block_sizes.pin();
        let Some(block_tokens) = block_tokens else {
            published.remove(&key);
            return;
        };
        let size = ReplicaBlockSize {
            scope: Arc::clone(&self.scopes[key.scope].shared),
            replica: Arc::clone(&self.replicas[key.replica].shared),
            block_tokens,
        };
        published.insert(key, size);
    }
}
