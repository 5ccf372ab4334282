//! Pools with too many replicas to consider all of them for each request.
//!
//! The filters of a large pool run once after each refresh. The candidates of a request are the replicas with the
//! longest cached prefixes, the replicas that recently received a prefix of the prompt, and a random sample. The least
//! loaded replica of the sample is almost as good as the best of the whole pool (Mitzenmacher, "The Power of Two
//! Choices in Randomized Load Balancing").

use crate::engines::filter::{Replicas, Serving};
use crate::engines::pool::{RegisteredModel, Replica};
use crate::pick::Role;
use crate::recent::FixedRecent;
use hashbrown::HashMap;
use prefixd_index::Holders;
use prefixd_net::environment;
use rand::seq::IndexedRandom;
use std::collections::BinaryHeap;
use std::sync::Arc;

/// Replicas above which a pool is large.
pub(crate) const LARGE: usize = 128;
/// The same for the replicas that a gateway allows by name, since a large pool also saves resolving the names.
const LARGE_IF_NAMED: usize = 64;
/// Sample sizes per role: replicas chosen at random, and replicas that are fixed for each conversation.
const RANDOM: usize = 32;
const BY_CONVERSATION: usize = 4;
/// Replicas with the longest matches that are considered.
const HOLDERS: usize = 16;
/// Maximum number of results that are kept until the next refresh.
const MAX_KEPT: usize = 64;

/// The candidates for all requests with the same [`PoolKey`].
pub(crate) struct LargePool {
    model: Option<Arc<RegisteredModel>>,
    is_adapter: bool,
    by_role: [Replicas; 3],
    by_id: HashMap<Arc<str>, Arc<Replica>>,
    by_key: HashMap<Arc<str>, Arc<Replica>>,
}

/// The inputs that determine the candidates of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct PoolKey {
    pub(crate) pool: Option<String>,
    /// Digest of the gateway's subset.
    pub(crate) subset: Option<u128>,
    /// Digest of the names that the gateway allows.
    pub(crate) allowed: Option<u128>,
    pub(crate) model: String,
    pub(crate) adapter: String,
    /// True if the candidates include [`crate::engines::inventory::Pools::for_gateways`].
    pub(crate) is_for_gateway: bool,
    pub(crate) is_proxied: bool,
    pub(crate) has_body: bool,
    /// The path, if only some kinds of engines have it.
    pub(crate) native_path: Option<&'static str>,
}

impl PoolKey {
    /// True if a pool with this key and so many replicas is large.
    pub(crate) fn is_large(&self, replicas: usize) -> bool {
        replicas > if self.allowed.is_some() { LARGE_IF_NAMED } else { LARGE }
    }
}

/// Results that are valid until the next refresh of the pools.
pub(crate) type Memo<K, V> = FixedRecent<K, V, MAX_KEPT>;

impl LargePool {
    pub(crate) fn new(Serving { replicas, model, is_adapter }: Serving) -> Self {
        let of_role = |role| replicas.iter().filter(|replica| replica.role == role).cloned().collect();
        let by =
            |name: fn(&Replica) -> &Arc<str>| replicas.iter().map(|one| (name(one).clone(), one.clone())).collect();
        let by_role = [Role::Both, Role::Prefill, Role::Decode].map(of_role);
        Self { model, is_adapter, by_role, by_id: by(|one| &one.id), by_key: by(|one| &one.key) }
    }

    /// Number of replicas.
    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// A sample of each role for a request of a conversation.
    pub(crate) fn sample(&self, conversation: u64) -> Serving {
        let mut sample = Replicas::new();
        for replicas in self.by_role.iter().filter(|replicas| !replicas.is_empty()) {
            let first = (conversation % replicas.len() as u64) as usize;
            sample.extend(replicas[first..].iter().take(BY_CONVERSATION).cloned());
            environment::with_rng(|rng| sample.extend(replicas.sample(rng, RANDOM).cloned()));
        }
        self.serving(sample)
    }

    /// The replicas of this pool with the longest matches. Ties are broken at random.
    pub(crate) fn best(&self, holders: Holders<'_>, is_eligible: impl Fn(&Replica) -> bool) -> Replicas {
        let all = holders.iter().collect::<Vec<_>>();
        let seed = environment::random::<u32>();
        let rank = |at: usize| (all[at].1.blocks, (at as u32 ^ seed).wrapping_mul(0x9e37_79b9), at as u32);
        let mut ranks: BinaryHeap<_> = (0..all.len()).map(rank).collect();
        let best = std::iter::from_fn(|| ranks.pop()).filter_map(|(.., at)| self.by_id.get(all[at as usize].0));
        best.filter(|replica| is_eligible(replica)).take(HOLDERS).cloned().collect()
    }

    /// A sample of the eligible replicas that generate answers. Unlike [`LargePool::sample`], it reads the whole pool.
    pub(crate) fn sample_among(&self, is_eligible: impl Fn(&Replica) -> bool) -> Replicas {
        let all = self.by_role.iter().flatten().filter(|one| one.role != Role::Prefill && is_eligible(one));
        environment::with_rng(|rng| Vec::from_iter(all).sample(rng, RANDOM).copied().cloned().collect())
    }

    /// The replica with a name in the ledger, if it is in this pool.
    pub(crate) fn by_key(&self, key: &str) -> Option<Arc<Replica>> {
        self.by_key.get(key).cloned()
    }

    /// Some replicas of this pool, each once.
    pub(crate) fn serving(&self, mut replicas: Replicas) -> Serving {
        replicas.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        replicas.dedup_by(|a, b| a.key == b.key);
        Serving { replicas, model: self.model.clone(), is_adapter: self.is_adapter }
    }
}
