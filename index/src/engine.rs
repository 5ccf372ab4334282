//! Engines that are registered by a sidecar or a node. [`crate::delta`] defines the changes that they report.
//!
//! Each registration starts a new *epoch*. A report carries its epoch and a sequence number, and the index remembers
//! the latest of both, so a late or repeated report changes nothing.
//!
//! The log and snapshots store these types, which fixes their fields. Unknown numbers are 0, as in the API.

use serde::{Deserialize, Serialize};

/// Memory that is charged for a registration and for each of its adapters, besides their strings.
const REGISTRATION_BYTES: usize = 768;
const ADAPTER_BYTES: usize = 32;

/// Names of a replica.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaId {
    /// Tenant that the replica serves.
    pub tenant: String,
    /// Model.
    pub model: String,
    /// Replica, as lookups return it.
    pub replica: String,
}

/// Registration of an engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// Random number of this registration. Registering again with the same number changes nothing.
    pub number: u64,
    /// Id of the cluster that accepted the registration. A cluster that was restored or recovered has another id, and
    /// may lack some of the engine's reports.
    pub cluster_id: u128,
    /// Replica.
    pub id: ReplicaId,
    /// True if the first report removes all earlier entries of the replica.
    pub is_new_cache: bool,
    /// Description of the engine.
    pub info: EngineInfo,
}

/// Description of an engine, for gateways and operators.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EngineInfo {
    /// URL for gateways.
    pub address: String,
    /// Kind of engine.
    pub engine: String,
    /// Version of the engine.
    pub version: String,
    /// Role, as a number of the API: 0 for prefill and decode, 1 for prefill, 2 for decode.
    pub role: i32,
    /// Data-parallel rank at the address.
    pub rank: u32,
    /// Port for transfers between prefill and decode; 0 if there is none.
    pub bootstrap_port: u32,
    /// Tokens of a KV cache block; 0 until the engine has sent an event.
    pub block_tokens: u32,
    /// Hash scheme of the reports.
    pub scheme: String,
    /// Adapters that the engine serves.
    pub adapters: Vec<String>,
    /// True if a node has registered the engine, and false if a sidecar has.
    pub is_from_node: bool,
}

impl Registration {
    /// Approximate size of this value in memory, in bytes, for limits on messages and records.
    pub fn estimated_bytes(&self) -> usize {
        let Self { id, info, .. } = self;
        let names = [&id.tenant, &id.model, &id.replica, &info.address, &info.engine, &info.version, &info.scheme];
        let adapters = info.adapters.iter().map(|adapter| adapter.len() + size_of::<String>());
        size_of::<Self>() + names.iter().map(|name| name.len()).sum::<usize>() + adapters.sum::<usize>()
    }

    /// Bytes that count towards the tenant's share of the index. All nodes must use the same formula.
    pub(crate) fn counted_bytes(&self) -> u64 {
        let Self { id, info, .. } = self;
        // The catalog has a second copy of the id as its key.
        let id_bytes = 2 * (id.tenant.len() + id.model.len() + id.replica.len());
        let info_bytes = info.address.len() + info.engine.len() + info.version.len() + info.scheme.len();
        let adapter_bytes: usize = info.adapters.iter().map(|adapter| adapter.len() + ADAPTER_BYTES).sum();
        (REGISTRATION_BYTES + id_bytes + info_bytes + adapter_bytes) as u64
    }
}

/// Status of a registered engine. Unless the engine is active, its replica is hidden from lookups.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum EngineStatus {
    /// The engine reports.
    #[default]
    Active,
    /// The leader has heard nothing for too long. The replica is hidden until its next report.
    Silent,
    /// The engine has announced its shutdown. The replica is hidden until its next report.
    Leaving,
}

/// The part of a registered engine's state that each report changes.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EngineState {
    /// Number of the last report that was applied; 0 before the first one.
    pub sequence: u64,
    /// Cluster time of the last report or registration in microseconds. For a silent engine, the time at which it fell
    /// silent. In a [`crate::View`], a heartbeat counts as a report.
    pub last_report_us: u64,
    /// Whether the engine is active.
    pub status: EngineStatus,
}

/// Command of the leader: this engine has been silent for too long.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilentEngine {
    /// Replica.
    pub id: ReplicaId,
    /// Epoch that the leader saw.
    pub epoch: u64,
    /// Number of the last report that the leader saw. The command has no effect if another one came since.
    pub sequence: u64,
    /// Cluster time since which the leader knows the engine to be silent, in microseconds.
    pub since_us: u64,
}

/// Engine that is registered, in memory and in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisteredEngine {
    /// Latest registration.
    pub registration: Registration,
    /// Epoch of the latest registration.
    pub epoch: u64,
    /// Cluster time of the first registration in microseconds.
    pub registered_us: u64,
    /// The engine that this registration has displaced, if any.
    pub displaced: Option<DisplacedEngine>,
}

/// An active engine whose registration was replaced by an engine with the same names and another address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisplacedEngine {
    /// Address of the replaced engine.
    pub address: String,
    /// Cluster time of the replacement in microseconds.
    pub at_us: u64,
}
