//! Settings of an engine, and the registrations that follow from them.

use crate::budget::Budget;
use crate::discovery::address_of_rank;
use crate::engine_http::EngineApi;
use crate::reporter::{Identity, REPORT_INTERVAL};
use prefixd_index::limits::MAX_REGISTRATION_BYTES;
use prefixd_kinds::description::{Description, Events, Phase, Sockets};
use prefixd_net::BaseUrl;
use prefixd_proto::engines::MAX_OTHER_NAMES;
use prefixd_proto::inferencecache::RegisteredReplica;
use prefixd_proto::inferencecache::registered_replica::Role;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// What to do with an engine of a kind that isn't known to have events.
pub const WITHOUT_EVENTS: &str =
    "list it in the nodes' --engines instead of running a sidecar, or name its socket with --events";

/// The problem if [`EngineSettings::lacks_sockets`].
pub const UNNAMED_SOCKETS: &str = "the engine doesn't name its event sockets, like vLLM before 0.31";
/// Its fix.
pub const NAME_THE_SOCKETS: &str =
    "run the sidecar with --events tcp://HOST:PORT and --replay tcp://HOST:PORT, as in the engine's --kv-events-config";

/// Settings of one engine.
#[derive(Clone, Debug)]
pub struct EngineSettings {
    /// HTTP API.
    pub api: EngineApi,
    /// Replica id, without the data-parallel rank.
    pub replica_id: String,
    /// Replica id under which an earlier version has saved the blocks, if it isn't `replica_id`.
    pub earlier_replica_id: Option<String>,
    /// URL for gateways; empty if none is known.
    pub address: String,
    /// Tenant whose prompts the engine gets.
    pub tenant: String,
    /// Model, as gateways name it; `None` for the first one that the engine lists.
    pub model: Option<String>,
    /// Name of the hash method in lookups.
    pub hash_scheme: String,
    /// Phases that the engine works on; `None` to use what the engine reports.
    pub role: Option<Role>,
    /// Address of the events of the first rank; `None` to use what the engine reports.
    pub events: Option<String>,
    /// Address of the replay socket of the first rank; `None` to use what the engine reports.
    pub replay: Option<String>,
    /// Folder in which the blocks are kept across a restart; `None` if they aren't.
    pub state_dir: Option<PathBuf>,
    /// Time between two reports of changes.
    pub report_interval: Duration,
    /// Set if a node subscribes to the engine, which gets requests whether or not it sends events.
    pub in_pool: Option<InPool>,
    /// Memory that the engine shares with the others of this process.
    pub budget: Arc<Budget>,
}

/// What a node knows of an engine in one of its pools.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct InPool {
    /// True if another engine has the same host, so that events at the default ports may come from either.
    pub shares_host: bool,
}

/// Reason why a reachable engine can't be reported, with the fix. `setup` is its [`Description::events_setup`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unreportable<'e> {
    #[error("{}: {WITHOUT_EVENTS}", engine.events_problem())]
    EventsUnsupported { engine: &'e Description },
    #[error("{}: start it with {setup}", engine.events_problem())]
    EventsOff { engine: &'e Description, setup: String },
    #[error(
        "{}: start it with {setup}. The engine doesn't report its ports and shares its host, so it also needs a \
         `prefixd sidecar` with --events",
        engine.events_problem()
    )]
    AmbiguousPorts { engine: &'e Description, setup: String },
    #[error("{UNNAMED_SOCKETS}: {NAME_THE_SOCKETS}")]
    UnnamedSockets,
    #[error("the engine lists no model: name it with --model")]
    NoModel,
}

/// Host and port of the engine. A loopback address is the same on all machines, so it is replaced by the host's name.
pub fn default_replica_id(url: &BaseUrl) -> String {
    if url.is_loopback()
        && let Ok(host_name) = std::fs::read_to_string("/proc/sys/kernel/hostname")
    {
        return format!("{}:{}", host_name.trim(), url.port());
    }
    format!("{}:{}", url.host(), url.port())
}

impl EngineSettings {
    /// Returns the default settings for an engine.
    pub fn new(api: EngineApi) -> Self {
        Self {
            replica_id: default_replica_id(&api.url),
            earlier_replica_id: None,
            address: api.to_string(),
            api,
            tenant: "default".into(),
            model: None,
            hash_scheme: "vllm".into(),
            role: None,
            events: None,
            replay: None,
            state_dir: None,
            report_interval: REPORT_INTERVAL,
            in_pool: None,
            budget: Arc::default(),
        }
    }

    /// True if the engine doesn't name its sockets, and the default ports may belong to another engine. Only a node knows
    /// which engines share a host.
    fn are_default_ports_ambiguous(&self, engine: &Description) -> bool {
        !engine.has_told_sockets && self.in_pool.is_none()
    }

    /// True if neither the engine nor the settings say where the events are.
    pub fn lacks_sockets(&self, engine: &Description) -> bool {
        self.are_default_ports_ambiguous(engine) && self.events.is_none()
    }

    /// Returns the sockets of each data-parallel rank; empty if the engine sends no events, or if they are unknown.
    pub fn sockets(&self, engine: &Description) -> BTreeMap<u32, Sockets> {
        // Where the engine reports no usable sockets, the loop below fills in the addresses from the settings.
        let mut ranks = match &engine.events {
            _ if self.lacks_sockets(engine) => BTreeMap::new(),
            Events::On(guessed) if self.are_default_ports_ambiguous(engine) => {
                guessed.keys().map(|rank| (*rank, Sockets::default())).collect()
            }
            Events::On(sockets) => sockets.clone(),
            Events::Off | Events::Outgoing(_) if self.events.is_none() => BTreeMap::new(),
            Events::Outgoing(_) if !engine.unreachable_ranks.is_empty() => {
                engine.unreachable_ranks.iter().map(|rank| (*rank, Sockets::default())).collect()
            }
            Events::Off | Events::Outgoing(_) => BTreeMap::from([(0, Sockets::default())]),
        };
        for (rank, sockets) in &mut ranks {
            if let Some(events) = &self.events {
                sockets.events = address_of_rank(events, *rank);
            }
            if let Some(replay) = &self.replay {
                sockets.replay = Some(address_of_rank(replay, *rank));
            }
        }
        ranks
    }

    /// Checks that the engine can be reported with these settings.
    pub(crate) fn check<'e>(&self, engine: &'e Description) -> Result<(), Unreportable<'e>> {
        if self.lacks_sockets(engine) {
            return Err(Unreportable::UnnamedSockets);
        }
        if self.sockets(engine).is_empty() {
            let Some(setup) = engine.events_setup() else { return Err(Unreportable::EventsUnsupported { engine }) };
            if !engine.has_told_sockets && self.in_pool.is_some_and(|pool| pool.shares_host) {
                return Err(Unreportable::AmbiguousPorts { engine, setup });
            }
            return Err(Unreportable::EventsOff { engine, setup });
        }
        if self.model.is_none() && engine.models.is_empty() {
            return Err(Unreportable::NoModel);
        }
        Ok(())
    }

    /// Returns the earlier replica id of the data-parallel rank that has this identity.
    pub(crate) fn earlier_id_of(&self, identity: &Identity) -> Option<String> {
        let rank_suffix = identity.replica.replica_id.strip_prefix(&self.replica_id)?;
        Some(format!("{}{rank_suffix}", self.earlier_replica_id.as_ref()?))
    }

    /// Returns the registration of one of the data-parallel `ranks`.
    pub fn identity(&self, engine: &Description, rank: u32, ranks: &BTreeMap<u32, Sockets>) -> Identity {
        let model = self.model.clone().or_else(|| engine.models.first().cloned()).unwrap_or_default();
        // A name that the engine doesn't list replaces the engine's names.
        let names = if engine.models.contains(&model) { engine.models.as_slice() } else { &[] };
        let suffix = if ranks.len() > 1 { format!("-dp{rank}") } else { String::new() };
        let role = match engine.phase {
            Some(Phase::Prefill) => Role::Prefill,
            Some(Phase::Decode) => Role::Decode,
            None => Role::Both,
        };
        Identity {
            tenant_id: self.tenant.clone(),
            other_names: names.iter().filter(|name| **name != model).take(MAX_OTHER_NAMES).cloned().collect(),
            model_id: model,
            started_at: engine.started_at,
            context_tokens: engine.context_tokens,
            has_peer_tier: engine.has_peer_tier,
            ranks: u32::try_from(ranks.len()).unwrap_or(u32::MAX),
            first_rank: ranks.keys().next().copied().unwrap_or(rank),
            replica: RegisteredReplica {
                replica_id: format!("{}{suffix}", self.replica_id),
                address: self.address.clone(),
                engine: engine.kind.name().to_owned(),
                engine_version: engine.version.clone(),
                role: self.role.unwrap_or(role).into(),
                data_parallel_rank: rank,
                bootstrap_port: engine.bootstrap_port,
                block_tokens: engine.block_tokens,
                hash_scheme: self.hash_scheme.clone(),
                adapters: first_adapters(&engine.adapters),
                ..Default::default()
            },
        }
    }
}

/// Returns as many adapters as fit into a registration. The blocks of the others are still reported.
fn first_adapters(adapters: &[String]) -> Vec<String> {
    let mut bytes = 0;
    let fits = |adapter: &&String| {
        bytes += adapter.len() + size_of::<String>();
        bytes <= MAX_REGISTRATION_BYTES / 2
    };
    adapters.iter().take_while(fits).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_is_a_replica_with_its_own_ports() {
        let settings = EngineSettings {
            replica_id: "x".into(),
            replay: Some("tcp://a:700".into()),
            ..EngineSettings::new(EngineApi::new("a:1", None).unwrap())
        };
        let sockets = |port: u16| Sockets { events: format!("tcp://a:{port}"), replay: None };
        let events = Events::On([(0, sockets(5)), (1, sockets(6))].into());
        let engine = Description { events, has_told_sockets: true, ..Description::default() };
        let found = settings.sockets(&engine);
        assert_eq!(found[&1], Sockets { events: "tcp://a:6".into(), replay: Some("tcp://a:701".into()) });
        let identity = settings.identity(&engine, 1, &found);
        assert_eq!((identity.replica.replica_id.as_str(), identity.replica.data_parallel_rank), ("x-dp1", 1));
        let alone = settings.identity(&engine, 1, &[(1, sockets(6))].into());
        assert_eq!((alone.replica.replica_id.as_str(), alone.first_rank), ("x", 1));
    }

    #[test]
    fn an_engine_keeps_its_other_names_unless_the_model_is_renamed() {
        let engine = Description { models: vec!["v2".into(), "chat".into()], ..Description::default() };
        for (model, expected) in [(None, "v2 chat"), (Some("chat"), "chat v2"), (Some("own"), "own")] {
            let api = EngineApi::new("a:1", None).unwrap();
            let settings = EngineSettings { model: model.map(str::to_owned), ..EngineSettings::new(api) };
            let Identity { model_id, other_names, .. } = settings.identity(&engine, 0, &BTreeMap::new());
            assert_eq!([vec![model_id], other_names].concat().join(" "), expected);
        }
    }

    #[test]
    fn a_sidecar_uses_no_socket_that_nobody_has_named() {
        let guessed = Sockets { events: "tcp://a:5557".into(), replay: Some("tcp://a:5657".into()) };
        let engine = Description { events: Events::On([(0, guessed)].into()), ..Description::default() };
        let mut settings = EngineSettings::new(EngineApi::new("a:1", None).unwrap());
        assert!(settings.sockets(&engine).is_empty());
        assert!(settings.check(&engine).unwrap_err().to_string().contains("--events"));
        settings.events = Some("tcp://a:5558".into());
        assert_eq!(settings.sockets(&engine)[&0], Sockets { events: "tcp://a:5558".into(), replay: None });
    }
}
