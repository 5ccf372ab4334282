//! Commands of the replicated log. Applying one is a pure function of the state, the timestamp and the command, so
//! everything that the result depends on is in these types.
//!
//! The derived encodings are part of the log's format, see `raft/src/entry_codec/`. That format fixes the order of
//! fields and variants, and stores an absent limit as 0.

use crate::delta::Delta;
use crate::engine::{Registration, ReplicaId, SilentEngine};
use crate::overrides::EngineOverrides;
use crate::policy::{PolicySet, TenantChange};
use crate::restore::RestoreStep;
use crate::shares::EntryWeights;
use crate::template::TemplateChange;
use serde::{Deserialize, Serialize};

/// Command with the cluster time at which the leader proposed it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StampedCommand {
    /// Cluster time in microseconds since the Unix epoch. Time never runs backwards: a value below the time of the
    /// state counts as the time of the state.
    pub stamp_us: u64,
    /// The change to apply.
    pub command: Command,
}

/// Content of a log entry. A node that can't decode a command stops instead of skipping it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Deltas from the reports of producers. The leader joins the batches of all nodes.
    Deltas(Vec<Batch>),
    /// Removes a limited number of dead and expired entries, expired stats, prefixes over quota, entries above the cap,
    /// and idle sessions.
    Sweep,
    /// Replaces the policy set on behalf of an API client. Policy files are ignored from then on.
    SetPolicy(PolicySet),
    /// Access counts of entries of LFU tenants, collected by one node.
    AccessCounts(Vec<EntryAccesses>),
    /// Cluster-wide parameters and the feature level.
    ClusterMeta(ClusterMeta),
    /// Marks a log index at which the nodes compare their digests. The index ignores it.
    Audit,
    /// Writes or removes the block that the self-test of POST /probe looks up.
    Probe(Probe),
    /// Registers an engine.
    RegisterEngine(Box<Registration>),
    /// Hides an engine that has been silent for too long.
    SilenceEngine(SilentEngine),
    /// Sets or removes a prompt template.
    ChangeTemplate(TemplateChange),
    /// Replaces the engine overrides, if the revision is the next one.
    SetEngineOverrides(EngineOverrides),
    /// Replaces the weights by which the cap chooses a tenant.
    SetEntryWeights(EntryWeights),
    /// A step of a restore.
    Restore(Box<RestoreStep>),
    /// Changes the quota or TTL of one tenant. Unlike [`Command::SetPolicy`], it can't undo a concurrent change of another.
    ChangeTenant(TenantChange),
    /// Clears replicas for an operator. Unlike an ALL_CLEARED event, it makes registered engines report all blocks again.
    ClearReplicas(Vec<ReplicaId>),
}

/// The deltas of the reports that one node accepted, in order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    /// Ingest session: a random id, chosen by the node that accepted the reports.
    pub session: u128,
    /// Sequence number, rising within the session. A batch that isn't above the session's last number is skipped.
    pub sequence: u64,
    /// Deltas in the order of arrival.
    pub deltas: Vec<Delta>,
}

/// Access counts of entries that one replica holds in one partition of an LFU tenant.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EntryAccesses {
    /// Tenant.
    pub tenant: String,
    /// Model.
    pub model: String,
    /// Hash scheme.
    pub scheme: String,
    /// Adapter.
    pub adapter: String,
    /// Replica that lookups returned.
    pub replica: String,
    /// Hashes of the entries.
    pub hashes: crate::delta::PackedHashes,
    /// Number of accesses of each hash, in the same order.
    pub counts: Vec<u32>,
}

/// Cluster-wide parameters. The leader proposes the values in its own configuration, and all nodes apply them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMeta {
    /// Highest version of commands and state that all members can read.
    pub feature_level: u32,
    /// Time to live in microseconds for tenants whose policy has none.
    pub default_ttl_us: u64,
    /// Maximum number of entries, without the reserved tenant; 0 for no limit.
    pub max_entries: u64,
    /// Memory for the index in bytes; 0 for no limit. It limits the names of each tenant, and the leader derives
    /// `max_entries` from it.
    pub max_bytes: u64,
    /// Maximum number of entries removed by a Sweep, or at once by an ALL_CLEARED event.
    pub slice_entries: u32,
    /// Time in microseconds after which an idle ingest session is forgotten.
    pub session_ttl_us: u64,
    /// Limits of each tenant.
    pub tenant_limits: TenantLimits,
}

/// Limits that keep a tenant from taking the space of others.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantLimits {
    /// Maximum number of entries for each prefix of a tenant's quota; 0 for no limit.
    pub entries_per_prefix: u32,
    /// Maximum number of replicas of a tenant, counted once for each model; 0 for no limit.
    pub max_replicas: u32,
}

impl ClusterMeta {
    /// Returns `max_entries`, or `None` for no limit.
    pub(crate) fn entry_cap(&self) -> Option<u64> {
        (self.max_entries > 0).then_some(self.max_entries)
    }

    /// Returns `max_bytes`, or `None` for no limit.
    pub(crate) fn byte_limit(&self) -> Option<u64> {
        (self.max_bytes > 0).then_some(self.max_bytes)
    }
}

impl TenantLimits {
    /// Returns the maximum number of entries of a tenant with a quota of `prefixes`, or `None` for no limit.
    pub(crate) fn entry_limit(self, prefixes: u64) -> Option<u64> {
        (self.entries_per_prefix > 0).then(|| prefixes.saturating_mul(u64::from(self.entries_per_prefix)))
    }

    /// Returns `max_replicas`, or `None` for no limit.
    pub(crate) fn replica_limit(self) -> Option<u32> {
        (self.max_replicas > 0).then_some(self.max_replicas)
    }
}

impl Default for TenantLimits {
    fn default() -> Self {
        Self { entries_per_prefix: 64, max_replicas: 4_096 }
    }
}

impl Default for ClusterMeta {
    fn default() -> Self {
        Self {
            feature_level: 1,
            default_ttl_us: 30 * 60 * 1_000_000,
            max_entries: 0,
            max_bytes: 0,
            slice_entries: 2_048,
            session_ttl_us: 3_600 * 1_000_000,
            tenant_limits: TenantLimits::default(),
        }
    }
}

/// Change of the self-test's block, which belongs to the reserved tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// Replica that holds the block.
    pub replica: String,
    /// Model.
    pub model: String,
    /// Hash scheme.
    pub scheme: String,
    /// Hash of the block.
    #[serde(with = "serde_bytes")]
    pub hash: Vec<u8>,
    /// True to write the block, false to remove it.
    pub present: bool,
}
