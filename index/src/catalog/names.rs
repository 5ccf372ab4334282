//! Tenants, models, domains, scopes, partitions and replicas, with the counters that lookups and metrics need.
//!
//! An item's `number` is its index in the writer's state, and is reused. Its `id` is never reused. The entries of a
//! cleared replica are *dead* until they are purged, and all other entries are *visible*. The replica of an inactive
//! engine is *hidden*: lookups don't return it, although its entries still count as visible.
//!
//! A *slot* is the number by which the store refers to a replica within its domain.

use crate::catalog::counter::Counter;
use crate::catalog::live_stats::LiveStats;
use crate::catalog::pressure_cell::PressureCell;
use crate::catalog::same_name::is_same_name;
use crate::delta::{Stats, TimedStats};
use crate::engine::ReplicaId;
use crate::limits::MAX_BLOCK_SIZES;
use crate::store::DomainSlot;
use arc_swap::{ArcSwap, ArcSwapOption};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Memory that is charged for a partition and a replica, besides their names. All nodes must use the same values.
const PARTITION_BYTES: usize = 512;
const REPLICA_BYTES: usize = 2_048;

/// Tenant with entries or stats.
pub(crate) struct Tenant {
    pub(crate) id: u64,
    pub(crate) number: u32,
    pub(crate) name: Arc<str>,
    /// True for the tenant of the self-test.
    pub(crate) is_reserved: bool,
    /// Visible entries.
    pub(crate) entries: Counter,
    /// Distinct prefixes, including those of dead entries.
    pub(crate) prefixes: Counter,
    /// Entries that the quota or the cap has evicted. Not part of the replicated state.
    pub(crate) evicted_entries: Counter,
}

/// Model with entries or stats of any tenant.
pub(crate) struct Model {
    pub(crate) name: Arc<str>,
    /// Number of tenants that have the model, without the reserved one.
    pub(crate) domains: Counter,
    /// Distinct prefixes of all tenants, without the reserved one.
    pub(crate) prefixes: Counter,
}

/// Domain: a (tenant, model).
pub(crate) struct Domain {
    pub(crate) id: u64,
    pub(crate) number: u32,
    pub(crate) tenant: Arc<Tenant>,
    pub(crate) model: Arc<str>,
    /// Visible entries.
    pub(crate) entries: Counter,
    /// Distinct prefixes, including those of dead entries.
    pub(crate) prefixes: Counter,
}

/// Scope: a (tenant, model, hash scheme).
pub(crate) struct Scope {
    pub(crate) id: u64,
    pub(crate) number: u32,
    pub(crate) scheme: Arc<str>,
    /// Visible entries.
    pub(crate) entries: Counter,
    /// Replicas that have visible entries and aren't hidden, sorted by name.
    pub(crate) serving: ArcSwap<Vec<Arc<Replica>>>,
    /// Length of `serving`.
    pub(crate) serving_count: Counter,
    /// Atomic storage of [`Scope::inferred_block_sizes`], padded with zeros.
    inferred_sizes: [Counter; MAX_BLOCK_SIZES],
}

impl Scope {
    pub(crate) fn new(id: u64, number: u32, scheme: &str) -> Self {
        Self {
            id,
            number,
            scheme: scheme.into(),
            entries: Counter::default(),
            serving: ArcSwap::default(),
            serving_count: Counter::default(),
            inferred_sizes: Default::default(),
        }
    }

    /// Publishes the first [`MAX_BLOCK_SIZES`] of `sizes`. Only for the writer.
    pub(crate) fn set_inferred_block_sizes(&self, mut sizes: impl Iterator<Item = u32>) {
        for stored in &self.inferred_sizes {
            stored.set(sizes.next().map_or(0, u64::from));
        }
    }

    /// Block sizes in tokens that were inferred from the entries, the most common first.
    pub(crate) fn inferred_block_sizes(&self) -> impl Iterator<Item = u32> {
        self.inferred_sizes.iter().filter_map(|size| u32::try_from(size.get()).ok()).filter(|tokens| *tokens > 0)
    }

    /// The most common of the inferred block sizes.
    pub(crate) fn most_common_block_size(&self) -> Option<u32> {
        self.inferred_block_sizes().next()
    }
}

/// A replica in a scope, identified by the numbers of both.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ScopedReplica {
    pub(crate) scope: u32,
    pub(crate) replica: u32,
}

/// Block size that was inferred from the entries of a replica in a scope.
pub(crate) struct ReplicaBlockSize {
    pub(crate) scope: Arc<Scope>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) block_tokens: u32,
}

/// Partition: a (tenant, model, hash scheme, adapter).
pub(crate) struct Partition {
    pub(crate) id: u64,
    pub(crate) number: u32,
    pub(crate) domain: Arc<Domain>,
    pub(crate) scheme: Arc<str>,
    pub(crate) adapter: Arc<str>,
}

impl Partition {
    /// Memory in bytes, as if the partition had a scope of its own.
    pub(crate) fn counted_bytes(&self) -> u64 {
        (PARTITION_BYTES + self.scheme.len() + self.adapter.len()) as u64
    }

    /// Compares tenant, model, hash scheme and adapter.
    pub(crate) fn cmp_names(&self, other: &Self) -> std::cmp::Ordering {
        if Arc::ptr_eq(&self.domain, &other.domain) {
            return self.cmp_within_tenant(other);
        }
        self.domain.tenant.name.cmp(&other.domain.tenant.name).then_with(|| self.cmp_within_tenant(other))
    }

    /// Compares model, hash scheme and adapter, for the order of entries of one tenant.
    pub(crate) fn cmp_within_tenant(&self, other: &Self) -> std::cmp::Ordering {
        if std::ptr::eq(self, other) {
            return std::cmp::Ordering::Equal;
        }
        let models = self.domain.model.cmp(&other.domain.model);
        models.then_with(|| self.scheme.cmp(&other.scheme)).then_with(|| self.adapter.cmp(&other.adapter))
    }
}

/// Replica in a domain, from its first report until it is cleared or empty. A cleared replica exists until its entries
/// are purged; a new report creates a new one.
pub(crate) struct Replica {
    pub(crate) number: u32,
    /// Slot of the replica in its domain.
    pub(crate) slot: u32,
    pub(crate) domain: Arc<Domain>,
    pub(crate) name: Arc<str>,
    /// True after the replica was cleared. Its entries are dead.
    pub(crate) is_cleared: AtomicBool,
    /// Number of entries.
    pub(crate) entries: Counter,
    /// The latest stats from the log, if any.
    pub(crate) logged_stats: ArcSwapOption<LoggedStats>,
    /// Copy of the pressure in `logged_stats`, for lookups.
    pub(crate) logged_pressure: PressureCell,
    /// Stats from the latest heartbeat, which bypass the log. Lookups prefer them, and the writer never reads them.
    pub(crate) live_stats: LiveStats,
}

impl Replica {
    /// Memory of the replica and its stats in bytes, as if it had a tenant and a model of its own.
    pub(crate) fn counted_bytes(&self) -> u64 {
        (REPLICA_BYTES + self.domain.tenant.name.len() + self.domain.model.len() + self.name.len()) as u64
    }

    /// Returns a copy of the replica's names.
    pub(crate) fn id(&self) -> ReplicaId {
        let Domain { tenant, model, .. } = &*self.domain;
        ReplicaId { tenant: tenant.name.to_string(), model: model.to_string(), replica: self.name.to_string() }
    }

    #[inline]
    pub(crate) fn has_names(&self, tenant: &str, model: &str, replica: &str) -> bool {
        is_same_name(&self.name, replica)
            && is_same_name(&self.domain.model, model)
            && is_same_name(&self.domain.tenant.name, tenant)
    }

    /// Returns the identity of the replica in the store.
    pub(crate) fn domain_slot(&self) -> DomainSlot {
        DomainSlot { domain: self.domain.id, slot: self.slot }
    }

    /// Returns the latest stats from the log, with the time of their report.
    pub(crate) fn timed_logged_stats(&self) -> Option<TimedStats> {
        self.logged_stats.load().as_ref().map(|logged| TimedStats { stats: logged.stats, at_us: logged.reported_us })
    }

    pub(crate) fn is_cleared(&self) -> bool {
        self.is_cleared.load(Ordering::Relaxed)
    }
}

/// The logged stats of a replica.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) struct LoggedStats {
    pub(crate) stats: Stats,
    /// Time at which `stats` were reported.
    pub(crate) reported_us: u64,
    /// Time of the latest report or keep-alive, from which the TTL runs.
    pub(crate) liveness_us: u64,
}
