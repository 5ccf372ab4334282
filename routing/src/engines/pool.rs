//! Pools: the replicas that may receive a request. A pool is a list that the operator has defined, or else all
//! registered engines of a tenant. A registration supplies an engine's cache contents and load, but never adds a member
//! to a list.

use crate::engines::engine::{Engine, EngineView, Serves};
use crate::engines::load::RankLoad;
use crate::engines::name_set::{NameSet, normalized, url_of_name};
use crate::pick::{LoadReport, Role, capacity_tokens};
use prefixd_index::delta::Heartbeat;
use prefixd_index::engine::{EngineState, EngineStatus, RegisteredEngine};
use prefixd_kinds::description::Phase;
use prefixd_net::BaseUrl;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which an engine that the operator or a gateway names is avoided after its sidecar announced a shutdown. If
/// the engine is healthy after that, only the sidecar has stopped.
const DRAIN_US: u64 = 30_000_000;
/// Time by which the last failed probe of a restarting engine may precede its sidecar's shutdown announcement.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(2);
/// Time without a heartbeat after which the index is assumed to lack an engine's newer blocks.
const HEARTBEAT_OVERDUE_US: u64 = 3_000_000;

/// Latest load and size of the KV cache in tokens, by replica id.
pub(super) type Loads = HashMap<Arc<str>, (LoadReport, Option<u64>)>;

/// Time after its latest progress for which an engine counts as serving requests.
const SERVING_PERIOD: Duration = Duration::from_secs(120);
/// Time after the end of its sidecar in which an engine may only be finishing its requests.
const SHUTDOWN_TIME: Duration = Duration::from_secs(30);

/// Whether a replica's cache is known.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reports {
    /// Its sidecar reports.
    Current,
    /// The sidecar has just announced a shutdown.
    Draining,
    /// The engine has no sidecar, or its sidecar is silent.
    None,
}

/// Whether a replica of the index has a registration.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Registered,
    /// The cluster has found its sidecar silent, or the sidecar has announced a shutdown.
    Inactive,
    /// Its registration has expired, but its engine still works.
    Former,
    /// Its producer doesn't register.
    Unregistered,
}

/// The registered replicas of one model, as the index knows them.
#[derive(Debug)]
pub struct RegisteredModel {
    pub(crate) tenant: Arc<str>,
    /// Name of the model in the index.
    pub name: Arc<str>,
    /// Hash scheme of the reports.
    pub(crate) scheme: Arc<str>,
    /// Block size in tokens; 0 if no engine has reported it.
    pub(crate) block_tokens: u32,
}

/// One cache of an engine, to which requests can be sent. An engine with data parallelism has one for each rank.
#[derive(Clone, Debug)]
pub struct Replica {
    /// Replica id; without a registration, the engine's id, with `-dpN` for one of several ranks.
    pub id: Arc<str>,
    /// Name in the ledger, which stays the same when the sidecar comes or goes.
    pub(crate) key: Arc<str>,
    /// The engine.
    pub engine: Arc<Engine>,
    /// URL for gateways; `None` if the replica has no address.
    pub url: Option<BaseUrl>,
    /// Its URL, or else an id that is a URL, in the [`normalized`] form.
    normalized_url: Option<String>,
    standing: Standing,
    /// Role, according to the operator, or else to its registration or the engine.
    pub role: Role,
    /// Data-parallel rank, if there are several replicas at the address.
    pub rank: Option<u32>,
    /// Port for transfers between prefill and decode; 0 if there is none.
    pub bootstrap_port: u32,
    /// Kind of engine, like "vllm"; empty if it is unknown.
    pub kind: String,
    /// Version of the engine; empty if it is unknown.
    pub(crate) version: String,
    /// The model that it is registered for.
    pub(crate) model: Option<Arc<RegisteredModel>>,
    adapters: Vec<String>,
    pub(crate) reports: Reports,
    /// Requests that it can run at once; 0 for no limit.
    pub(crate) slots: u32,
    /// True if the replica reports its cache, and the index accepts the reports.
    pub(crate) is_cache_known: bool,
    /// Cluster time since which the index may lack the prompts that the replica has received; `None` if the index is
    /// complete.
    pub(crate) incomplete_since_us: Option<u64>,
    /// See [`Heartbeat::ignores_resume_points`]. The engine may then reuse fewer blocks than the index has.
    pub(crate) ignores_resume_points: bool,
    /// True if a node registered the replica, rather than a sidecar.
    pub(crate) is_from_node: bool,
    /// See [`Registered::is_gone`].
    pub(crate) is_gone: bool,
    /// Cluster time of its latest report or heartbeat; 0 if there is none.
    pub(crate) last_report_us: u64,
    /// The latest load that was reported for it, however old.
    load: Option<LoadReport>,
    /// Tokens of its KV cache according to its reports, and the tokens that the index has for it in all tiers.
    gpu_tokens: Option<u64>,
    indexed_tokens: u64,
}

/// A registration with the engine at its address.
pub(super) struct Registered {
    pub(super) record: RegisteredEngine,
    pub(super) standing: Standing,
    pub(super) reports: Reports,
    /// True if its last report announced a shutdown.
    pub(super) has_left: bool,
    /// True if it has left, and is chosen only by name; `departures` decides that.
    pub(super) is_gone: bool,
    /// See [`is_heartbeat_overdue`].
    pub(super) is_overdue: bool,
    pub(super) is_index_read_only: bool,
    pub(super) last_report_us: u64,
    /// See [`Replica::incomplete_since_us`].
    pub(super) incomplete_since_us: Option<u64>,
    pub(super) ignores_resume_points: bool,
    /// Its entries in the index.
    pub(super) entries: u64,
    pub(super) url: Option<BaseUrl>,
    pub(super) engine: Arc<Engine>,
}

impl Registered {
    fn is_for_gateways_only(&self) -> bool {
        self.url.is_none() || matches!(self.standing, Standing::Former | Standing::Unregistered)
    }

    pub(super) fn is_from_node(&self) -> bool {
        self.record.registration.info.is_from_node
    }

    /// True if its producer is registered, and is heard from as often as expected.
    pub(super) fn is_reporting(&self) -> bool {
        self.standing == Standing::Registered && self.reports == Reports::Current && !self.is_overdue
    }

    /// True if it may be left over from an earlier pod at the address of the engine.
    pub(super) fn is_of_former_pod(&self) -> bool {
        self.engine.pod.as_ref().is_some_and(|pod| match self.is_from_node() {
            true => !self.record.registration.id.replica.contains(&**pod),
            false => self.reports != Reports::Current,
        })
    }
}

impl Reports {
    /// Classifies a registration. The node measures the silence locally, so that this also works without a leader.
    /// Heartbeats from before the node's start, `uptime` ago, are unknown.
    pub(super) fn of(state: EngineState, now_us: u64, uptime: Duration, timeout: Duration) -> Self {
        let age_us = now_us.saturating_sub(state.last_report_us);
        let silence = Duration::from_micros(age_us).min(uptime);
        match state.status {
            EngineStatus::Active if timeout.is_zero() || silence < timeout => Self::Current,
            EngineStatus::Leaving if age_us < DRAIN_US => Self::Draining,
            _ => Self::None,
        }
    }
}

/// True if a producer that sends a heartbeat every second has missed several.
pub(super) fn is_heartbeat_overdue(heartbeat: &Heartbeat, state: EngineState, now_us: u64) -> bool {
    // An empty report counts as a heartbeat too, but only a producer that reads its engine is expected every second.
    // Before its first reading, a sidecar states only the number of ranks.
    let is_periodic = heartbeat.stats.is_some() || heartbeat.reading.is_some() || heartbeat.ranks > 0;
    is_periodic && now_us > state.last_report_us + HEARTBEAT_OVERDUE_US
}

/// Computes [`Replica::incomplete_since_us`] from the latest heartbeat and the state of a registration.
pub(crate) fn incomplete_since_us(heartbeat: &Heartbeat, state: EngineState, now_us: u64) -> Option<u64> {
    if heartbeat.is_cache_incomplete {
        return Some(0);
    }
    is_heartbeat_overdue(heartbeat, state, now_us).then_some(state.last_report_us)
}

impl Replica {
    /// True if a set has the replica's id, or the URL or `HOST:PORT` of its engine.
    pub(crate) fn is_in(&self, set: &NameSet) -> bool {
        self.id_as_name().is_some_and(|id| set.has_id(id)) || self.addresses().any(|address| set.has_address(address))
    }

    /// The id, unless a producer has chosen one that looks like a URL. A URL names only the engine at that address.
    pub(super) fn id_as_name(&self) -> Option<&str> {
        let could_pose_as_url = self.url.is_some() && !self.is_from_node && self.id.contains("://");
        (!could_pose_as_url).then_some(&self.id)
    }

    /// The [`normalized`] URL, and the engine's id, which is its resolved address if the node resolves it.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &str> {
        self.normalized_url.as_deref().into_iter().chain([&*self.engine.id])
    }

    /// The engine's `HOST:PORT`, with an IP address if that is known; `None` if the replica has no address.
    pub fn endpoint(&self) -> Option<String> {
        let by_name = || self.url.as_ref().map(|url| format!("{}:{}", url.host(), url.port()));
        self.engine.address.map(|address| address.to_string()).or_else(by_name)
    }

    /// True if the engine has recently worked on a request, long after its sidecar's last report. An engine that is
    /// shut down together with its sidecar still finishes its requests.
    pub(crate) fn serves_without_sidecar(&self, now_us: u64) -> bool {
        if !self.has_lost_sidecar() || self.is_from_node || self.engine.is_listed() {
            return false;
        }
        let silence = Duration::from_micros(now_us.saturating_sub(self.last_report_us));
        let idle_time = self.engine.health().progress_at().map(|at| at.elapsed());
        idle_time.is_some_and(|idle_time| idle_time < SERVING_PERIOD && idle_time + SHUTDOWN_TIME < silence)
    }

    /// True if the cluster knows that the replica's sidecar has stopped. Without a quorum, it can't know that.
    pub(super) fn has_lost_sidecar(&self) -> bool {
        matches!(self.standing, Standing::Inactive | Standing::Former)
    }

    /// True if a sidecar's heartbeats show that the engine still runs.
    pub(super) fn has_heartbeats(&self) -> bool {
        self.reports == Reports::Current && self.standing == Standing::Registered
    }

    /// See [`crate::engines::inventory::Pools::for_gateways`].
    pub(super) fn is_for_gateways_only(&self) -> bool {
        self.url.is_none() || matches!(self.standing, Standing::Former | Standing::Unregistered)
    }

    /// True if the replica may have cached a prompt that it received at `sent_us`, although the index doesn't show the
    /// prompt.
    pub(crate) fn may_hold_unreported(&self, sent_us: u64) -> bool {
        self.incomplete_since_us.is_some_and(|since_us| sent_us >= since_us && sent_us >= self.engine.started_us())
    }

    /// True if the engine runs only its own phase, and refuses a request without a second engine.
    pub(crate) fn requires_two_steps(&self) -> bool {
        self.role != Role::Both && self.engine.features().settings.phase.is_some()
    }

    /// Creates the replicas of an engine that nobody has registered: one for each rank in its metrics.
    pub(super) fn unregistered(engine: &Arc<Engine>) -> Vec<Arc<Self>> {
        let ranks = engine.ranks();
        if ranks.len() > 1 {
            return ranks.into_iter().map(|rank| Arc::new(Self::of_rank(Arc::clone(engine), rank, true))).collect();
        }
        vec![Arc::new(Self::of_rank(Arc::clone(engine), ranks.first().copied().unwrap_or(0), false))]
    }

    fn of_rank(engine: Arc<Engine>, rank: u32, has_ranks: bool) -> Self {
        let role = match engine.features().settings.phase {
            Some(Phase::Prefill) => Role::Prefill,
            Some(Phase::Decode) => Role::Decode,
            None => Role::Both,
        };
        let bootstrap_port = engine.features().settings.bootstrap_port;
        Self {
            id: if has_ranks { format!("{}-dp{rank}", engine.id).into() } else { Arc::clone(&engine.id) },
            key: key(&engine, rank),
            slots: engine.load(Some(rank)).and_then(|load| load.slots).unwrap_or(0),
            url: engine.public_url(),
            normalized_url: engine.url.clone().or_else(|| engine.public_url()).as_ref().map(normalized),
            standing: Standing::Registered,
            engine,
            role,
            rank: has_ranks.then_some(rank),
            bootstrap_port,
            kind: String::new(),
            version: String::new(),
            model: None,
            adapters: Vec::new(),
            reports: Reports::None,
            is_cache_known: false,
            incomplete_since_us: None,
            ignores_resume_points: false,
            is_from_node: false,
            is_gone: false,
            last_report_us: 0,
            load: None,
            gpu_tokens: None,
            indexed_tokens: 0,
        }
    }

    /// Creates the replicas of one model, from one registration for each rank in the order of their engines. `loads` has
    /// their load reports.
    pub(super) fn of_model(all: Vec<Registered>, loads: &Loads) -> Vec<Arc<Self>> {
        // The reporting engine that registered first decides what a block is.
        let with_blocks = all.iter().filter(|one| one.record.registration.info.block_tokens > 0);
        let first = with_blocks
            .min_by_key(|one| (one.is_for_gateways_only(), one.reports != Reports::Current, one.record.registered_us));
        let Some(first) = first.or(all.first()).map(|one| &one.record.registration) else { return Vec::new() };
        let model = Arc::new(RegisteredModel {
            tenant: first.id.tenant.as_str().into(),
            name: first.id.model.as_str().into(),
            scheme: first.info.scheme.as_str().into(),
            block_tokens: first.info.block_tokens,
        });
        let replica = |one: Registered| {
            let is_from_node = one.is_from_node();
            let Registered {
                record,
                standing,
                reports,
                is_gone,
                is_index_read_only,
                last_report_us,
                incomplete_since_us,
                ignores_resume_points,
                entries,
                url,
                engine,
                ..
            } = one;
            // A node that unsubscribes from an engine says nothing about the engine itself.
            let reports = if is_from_node && reports == Reports::Draining { Reports::None } else { reports };
            let id = record.registration.id.replica;
            let info = record.registration.info;
            let is_other_scheme = standing == Standing::Unregistered && info.scheme != *model.scheme;
            Self {
                normalized_url: url.clone().or_else(|| url_of_name(&id)).as_ref().map(normalized),
                standing,
                load: loads.get(id.as_str()).map(|(load, _)| *load),
                gpu_tokens: loads.get(id.as_str()).and_then(|(_, tokens)| *tokens),
                indexed_tokens: entries.saturating_mul(info.block_tokens.into()),
                id: id.into(),
                key: key(&engine, info.rank),
                slots: 0,
                engine,
                url,
                role: match info.role {
                    1 => Role::Prefill,
                    2 => Role::Decode,
                    _ => Role::Both,
                },
                rank: Some(info.rank),
                bootstrap_port: info.bootstrap_port,
                kind: info.engine,
                version: info.version,
                model: Some(Arc::clone(&model)),
                adapters: info.adapters,
                reports,
                is_cache_known: reports == Reports::Current && !is_index_read_only && !is_other_scheme,
                incomplete_since_us,
                ignores_resume_points,
                is_from_node,
                is_gone,
                last_report_us,
            }
        };
        let registered: Vec<Self> = all.into_iter().map(replica).collect();
        registered.chunk_by(|a, b| a.engine.id == b.engine.id).flat_map(Self::all_ranks).map(Arc::new).collect()
    }

    /// Completes the registered ranks of one engine with the other ranks in its metrics, whose caches are unknown.
    fn all_ranks(registered: &[Self]) -> Vec<Self> {
        let Some(first) = registered.first() else { return Vec::new() };
        let mut ranks = first.engine.ranks();
        let mut all = registered.to_vec();
        if ranks.len() > 1 {
            // Without an address, the ranks of an engine can't be told from those of another.
            ranks.retain(|rank| first.url.is_some() && registered.iter().all(|replica| replica.rank != Some(*rank)));
            all.extend(ranks.into_iter().map(|rank| Self {
                url: first.url.clone(),
                normalized_url: first.normalized_url.clone(),
                standing: first.standing,
                role: first.role,
                bootstrap_port: first.bootstrap_port,
                kind: first.kind.clone(),
                model: first.model.clone(),
                adapters: first.adapters.clone(),
                reports: first.reports,
                last_report_us: first.last_report_us,
                is_from_node: first.is_from_node,
                is_gone: first.is_gone,
                ..Self::of_rank(Arc::clone(&first.engine), rank, true)
            }));
        } else if let [only] = &mut all[..] {
            only.rank = None;
        }
        all
    }

    /// Name of the model that the replica is registered for.
    pub fn model_name(&self) -> Option<&Arc<str>> {
        self.model.as_ref().map(|model| &model.name)
    }

    /// Name of the replica's base model, according to its registration or else to the engine.
    pub(crate) fn base_model(&self) -> Option<String> {
        self.model_name().map(ToString::to_string).or_else(|| self.engine.base_model())
    }

    /// How the replica serves a name; `None` if nothing is known of its models. The engine's own list is more recent
    /// than a registration, but a sidecar may know the model by another name.
    pub(crate) fn serves(&self, name: &str) -> Option<Serves> {
        let is_registered = self.model_name().is_some_and(|model| **model == *name);
        if is_registered && self.reports == Reports::Current {
            return Some(Serves::Model);
        }
        self.engine.serves(name).or_else(|| match self.model {
            None => None,
            Some(_) if is_registered => Some(Serves::Model),
            Some(_) if self.adapters.iter().any(|adapter| adapter == name) => Some(Serves::Adapter),
            Some(_) => Some(Serves::No),
        })
    }

    /// The names in the registration and in the engine's list of models; `None` if there is neither.
    pub(super) fn listed_names(&self) -> Option<BTreeSet<String>> {
        let registered = self.model_name().map(|model| [&[model.to_string()], &self.adapters[..]].concat());
        let listed = self.engine.model_names_and_aliases();
        (registered.is_some() || listed.is_some()).then(|| registered.into_iter().chain(listed).flatten().collect())
    }

    /// True if the node can only learn the replica's models with the key of a client.
    pub(crate) fn needs_key_for_models(&self) -> bool {
        self.model.is_none() && self.engine.needs_key_for_models()
    }

    /// Like [`Replica::serves`], but for an engine that is down, what it served before.
    pub(crate) fn has_served(&self, name: &str) -> Option<bool> {
        self.serves(name).map(|serves| serves != Serves::No).or_else(|| self.engine.served_before(name))
    }

    /// True if the sidecar has announced a shutdown, and the engine hasn't been down since. The announcement doesn't
    /// apply to a restarted engine, whose sidecar may never report again.
    pub(crate) fn is_shutting_down(&self, view: &EngineView, now_us: u64) -> bool {
        if self.reports != Reports::Draining {
            return false;
        }
        let age = Duration::from_micros(now_us.saturating_sub(self.last_report_us));
        let since = Instant::now().checked_sub(age + ANNOUNCEMENT_DELAY);
        since.is_none_or(|since| view.down_at.is_none_or(|at| at < since))
    }

    /// Its name for people: the replica id that gateways get, unless the node contacts the engine by its address.
    pub(crate) fn name(&self) -> &Arc<str> {
        if self.engine.may_be_contacted() { &self.engine.id } else { &self.id }
    }

    /// False if both the sidecar and the engine have gone, as after scaling down.
    pub(crate) fn is_expected_to_work(&self) -> bool {
        self.reports == Reports::Current || !self.engine.is_unreachable()
    }

    /// See [`capacity_tokens`]; 0 if the engine hasn't told the size of its cache.
    pub(crate) fn capacity_tokens(&self) -> u32 {
        let gpu_tokens = self.gpu_tokens.or_else(|| self.scraped_load()?.capacity_tokens);
        gpu_tokens.map_or(0, |gpu| capacity_tokens(gpu, self.indexed_tokens))
    }

    /// The replica's load according to the metrics that this node has read.
    pub fn scraped_load(&self) -> Option<RankLoad> {
        self.engine.load(self.rank)
    }

    /// The load that a sidecar or a node has reported for the replica, unless the report is too old.
    pub(crate) fn reported_load(&self, now_us: u64) -> Option<LoadReport> {
        self.load.filter(|load| load.is_valid(now_us))
    }

    /// The replica's load according to its reports or to the metrics; `None` if both are too old.
    pub(crate) fn current_load(&self, now_us: u64) -> Option<LoadReport> {
        let reported = self.reported_load(now_us);
        let scraped = self.engine.load_report(self.rank).filter(|load| load.is_valid(now_us));
        // A node reports the result of an earlier probe, so the load is older than the report.
        if self.is_from_node { scraped.or(reported) } else { reported.or(scraped) }
    }

    /// True if the engine reports that all slots are busy, and earlier requests occupy all slots.
    pub(crate) fn is_waiting_for_slot(&self, number: u64) -> bool {
        self.busy_slots() == Some(self.slots) && self.engine.slot_queue.lock().is_full_before(number, self.slots)
    }

    /// True if the engine reports a free slot, and this node's requests haven't filled all slots since.
    pub(crate) fn has_free_slot(&self) -> bool {
        self.busy_slots().is_some_and(|busy| busy < self.slots) && !self.engine.slot_queue.lock().is_full(self.slots)
    }

    fn busy_slots(&self) -> Option<u32> {
        self.engine.load(Some(0))?.running
    }
}

fn key(engine: &Engine, rank: u32) -> Arc<str> {
    format!("{}/{rank}{}", engine.id, engine.pod.as_deref().unwrap_or_default()).into()
}
