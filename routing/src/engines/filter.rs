//! Filters that narrow a pool to the candidates of a request, in the order in which they are applied.

use crate::Reason;
use crate::engines::engine::{EngineView, Serves};
use crate::engines::failures::{Failures, Observer};
use crate::engines::health::Condition;
use crate::engines::name_set::NameSet;
use crate::engines::networks::items;
use crate::engines::pool::{RegisteredModel, Replica, Reports};
use crate::engines::service::Service;
use crate::pick::Role;
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// Replicas that are left.
pub(crate) type Replicas = Vec<Arc<Replica>>;

/// The endpoints that a gateway allows: `ip`, `ip:port` and other names of engines, separated by commas.
#[derive(Debug)]
pub(crate) struct Subset {
    list: String,
    /// A large pool is found by its digest, and so needs them only once.
    endpoints: OnceLock<Endpoints>,
    /// True if the list can only come from the gateway itself, which vouches for these endpoints. A header may have
    /// come from a client.
    pub(crate) is_trusted: bool,
}

/// A parsed subset.
#[derive(Debug, Default)]
pub(crate) struct Endpoints {
    pub(crate) addresses: HashSet<SocketAddr>,
    /// Hosts with any port.
    pub(crate) hosts: HashSet<IpAddr>,
    /// The other items.
    names: NameSet,
}

impl Subset {
    pub(crate) fn new<'a>(lists: impl IntoIterator<Item = &'a str>, is_trusted: bool) -> Self {
        Self { list: lists.into_iter().collect::<Vec<_>>().join(","), endpoints: OnceLock::new(), is_trusted }
    }

    /// True if the gateway names nothing at all.
    pub(crate) fn is_empty(&self) -> bool {
        items(&self.list).next().is_none()
    }

    pub(crate) fn digest(&self) -> u128 {
        xxh3_128_with_seed(self.list.as_bytes(), self.is_trusted.into())
    }

    pub(crate) fn endpoints(&self) -> &Endpoints {
        self.endpoints.get_or_init(|| {
            let mut endpoints = Endpoints::default();
            for item in items(&self.list) {
                if let Ok(address) = item.parse() {
                    endpoints.addresses.insert(address);
                } else if let Ok(ip) = item.parse() {
                    endpoints.hosts.insert(ip);
                } else {
                    endpoints.names.insert(item);
                }
            }
            endpoints
        })
    }
}

impl Endpoints {
    pub(crate) fn contains(&self, replica: &Replica) -> bool {
        let has_address = |address: SocketAddr| self.addresses.contains(&address) || self.hosts.contains(&address.ip());
        replica.engine.address.is_some_and(has_address) || replica.is_in(&self.names)
    }
}

/// The replicas that serve a name.
#[derive(Clone)]
pub(crate) struct Serving {
    pub(crate) replicas: Replicas,
    /// The model under which their caches are reported.
    pub(crate) model: Option<Arc<RegisteredModel>>,
    /// True if the name refers to an adapter.
    pub(crate) is_adapter: bool,
}

impl Serving {
    /// All replicas, for a request that names no model.
    pub(crate) fn any(replicas: Replicas) -> Self {
        Self { model: registered_model(&replicas, ""), replicas, is_adapter: false }
    }
}

/// Keeps the replicas that serve a model or an adapter. One whose models are unknown stays only if no other is known to
/// lack the model, so that a request never goes to another model.
pub(crate) fn serving(members: &[Arc<Replica>], name: &str) -> Option<Serving> {
    let mut replicas = Vec::with_capacity(members.len());
    let mut unknown = Vec::new();
    let mut is_adapter = false;
    let mut is_mixed = false;
    for replica in members {
        match replica.serves(name) {
            Some(Serves::No) => is_mixed = true,
            Some(serves) => {
                is_adapter |= serves == Serves::Adapter;
                replicas.push(Arc::clone(replica));
            }
            None => unknown.push(Arc::clone(replica)),
        }
    }
    if !is_mixed && !is_adapter {
        replicas.append(&mut unknown);
    }
    let model = registered_model(&replicas, name);
    // An engine can be registered under several names.
    let is_of_model = |replica: &Arc<Replica>| replica.model_name() == model.as_ref().map(|model| &model.name);
    if !replicas.iter().all(is_of_model) {
        let taken: HashSet<Arc<str>> =
            replicas.iter().filter(|one| is_of_model(one)).map(|one| Arc::clone(&one.engine.id)).collect();
        replicas.retain(|replica| is_of_model(replica) || !taken.contains(&replica.engine.id));
    }
    // No engine that reports can replace these, as when they alone have an adapter. Only their sidecars may have stopped.
    if replicas.iter().all(|replica| replica.is_gone) {
        for replica in &mut replicas {
            Arc::make_mut(replica).is_gone = false;
        }
    }
    (!replicas.is_empty()).then_some(Serving { replicas, model, is_adapter })
}

/// The registered model of this name, or else the one that most of the replicas have.
fn registered_model(replicas: &[Arc<Replica>], name: &str) -> Option<Arc<RegisteredModel>> {
    let mut counts: HashMap<&str, (usize, &Arc<RegisteredModel>)> = HashMap::new();
    for model in replicas.iter().filter_map(|replica| replica.model.as_ref()) {
        if *model.name == *name {
            return Some(Arc::clone(model));
        }
        counts.entry(&model.name).or_insert((0, model)).0 += 1;
    }
    counts.into_values().max_by_key(|(count, model)| (*count, &model.name)).map(|(_, model)| Arc::clone(model))
}

/// The fallback when [`serving`] finds no healthy replica. Keeps the replicas that serve `name` or served it before
/// they went down, or else the replicas whose models are unknown. If the tenant has only one model, its engines may
/// accept an unlisted name.
pub(crate) fn may_serve(mut members: Replicas, name: &str, has_several_models: impl FnOnce() -> bool) -> Replicas {
    if members.iter().any(|replica| replica.has_served(name) == Some(true)) {
        members.retain(|replica| replica.has_served(name) == Some(true));
    } else if !name.is_empty() && has_several_models() {
        members.retain(|replica| replica.has_served(name).is_none());
    }
    members
}

/// Removes the replicas whose context is shorter than a number of tokens. If none is long enough, the longest stay.
pub(crate) fn keep_long_enough(replicas: &mut Replicas, tokens: u64) {
    let contexts: Vec<u64> =
        replicas.iter().map(|replica| replica.engine.context_tokens().unwrap_or(u64::MAX)).collect();
    let needed = tokens.min(contexts.iter().copied().max().unwrap_or(0));
    let mut contexts = contexts.into_iter();
    replicas.retain(|_| contexts.next() >= Some(needed));
}

/// True if no two replicas are known to have different models, so that any can get a request that names none.
pub(crate) fn have_one_model(members: &[Arc<Replica>]) -> bool {
    let name =
        |replica: &Arc<Replica>| replica.engine.base_model().or_else(|| replica.model_name().map(ToString::to_string));
    members.iter().find_map(name).is_none_or(|name| {
        let registered = members.iter().find_map(|replica| replica.model_name());
        let is_other = |one: &Arc<Replica>| {
            one.serves(&name) == Some(Serves::No) && one.model_name().is_none_or(|own| Some(own) != registered)
        };
        !members.iter().any(is_other)
    })
}

/// The constraints on the candidates for one phase of a request.
#[derive(Copy, Clone)]
pub(crate) struct Filters {
    pub(crate) now_us: u64,
    /// True if the gateway says that the replicas are ready.
    pub(crate) are_ready: bool,
    /// True if the request names its engines, so that it may get one that is gone.
    pub(crate) are_named: bool,
    /// Whose reports of failed requests count. Those of the proxy always do.
    pub(crate) observer: Observer,
    /// The lowest confidence with which a replica is a candidate, if there is no better one.
    pub(crate) worst: Confidence,
    /// Waiting requests from which an engine gets no more; 0 for no limit.
    pub(crate) max_waiting_requests: u32,
    /// True if a draining engine is as good as any other until its deadline.
    pub(crate) ignores_drains: bool,
}

/// How sure the node is that a replica works, the best first.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Confidence {
    Works,
    /// It fails more requests than its peers.
    FailsOften,
    /// The engine has failed a canary, or several requests.
    Ejected,
    /// The engine is draining, or it is registered or listed but its health is unknown.
    Possible,
    /// It is stuck, too full to compute a canary, or has probably gone.
    NoProgress,
    /// This node couldn't connect to it, or it is stopping. Trying again costs no time.
    Unreachable,
    /// The engine would accept a request, and then fail or never respond.
    Broken,
}

/// What the filters have concluded from one view of a replica's engine.
struct Rated<'r> {
    replica: &'r Arc<Replica>,
    confidence: Confidence,
    failures: Failures,
    /// True if it has stalled, but clients may have provoked that verdict.
    is_stall_unconfirmed: bool,
    is_below_queue_limit: bool,
}

impl Filters {
    /// Keeps the replicas that work on a phase, are healthy, and are below the queue limit.
    pub(crate) fn candidates(self, replicas: &[Arc<Replica>], phase: Role) -> Result<Replicas, Reason> {
        let best = self.best_rated(replicas, phase, self.worst);
        if best.is_empty() {
            return Err(Reason::NoHealthyEngine);
        }
        let below_limit = best.iter().filter(|one| one.is_below_queue_limit);
        let candidates: Replicas = below_limit.map(|one| Arc::clone(one.replica)).collect();
        if candidates.is_empty() { Err(Reason::Busy) } else { Ok(candidates) }
    }

    /// Keeps the replicas of a phase that are most likely to work, but none below `worst`. Failed or unanswered
    /// requests and failed canaries remove at most half, since clients can cause them.
    pub(crate) fn best(self, replicas: &[Arc<Replica>], phase: Role, worst: Confidence) -> Replicas {
        self.best_rated(replicas, phase, worst).iter().map(|one| Arc::clone(one.replica)).collect()
    }

    /// Keeps the preferred replicas that are most likely to work, however few they are, unless none is likely to.
    pub(crate) fn keep_safest(self, replicas: &mut Replicas, is_preferred: impl Fn(&Replica) -> bool) {
        let preferred: Replicas = replicas.iter().filter(|replica| is_preferred(replica)).cloned().collect();
        let rated = self.rate(&preferred, Role::Decode);
        let Some(best) = rated.iter().map(|one| one.confidence).min() else { return };
        if best <= Confidence::Possible {
            let decode = rated.iter().filter(|one| one.confidence == best).map(|one| one.replica);
            *replicas = decode.chain(preferred.iter().filter(|one| one.role == Role::Prefill)).cloned().collect();
        }
    }

    fn best_rated(self, replicas: &[Arc<Replica>], phase: Role, worst: Confidence) -> Vec<Rated<'_>> {
        let mut rated = self.rate(replicas, phase);
        rated.sort_by_key(|one| one.confidence);
        let Some(best) = rated.first().map(|one| one.confidence).filter(|best| *best <= worst) else {
            return Vec::new();
        };
        let count = |worst| rated.partition_point(|one| one.confidence <= worst);
        let kept = match count(Confidence::Ejected) {
            0 => count(best),
            answering => count(Confidence::Works).max(answering.div_ceil(2)),
        };
        rated.truncate(kept);
        rated
    }

    /// Like [`Filters::best`] for decoding. If no such replica works, prefill replicas generate the answer themselves.
    pub(crate) fn best_for_whole_request(self, replicas: &[Arc<Replica>], worst: Confidence) -> Replicas {
        for phase in [Role::Decode, Role::Prefill] {
            let working = self.best(replicas, phase, worst.min(Confidence::Possible));
            if !working.is_empty() {
                return working;
            }
        }
        self.best(replicas, Role::Decode, worst)
    }

    fn rate(self, replicas: &[Arc<Replica>], phase: Role) -> Vec<Rated<'_>> {
        let now = Instant::now();
        let mut all = Vec::with_capacity(replicas.len());
        for replica in replicas.iter().filter(|replica| has_role(replica, phase)) {
            if replica.is_gone && !self.are_named {
                continue;
            }
            let view = replica.engine.view(replica.rank, now);
            if !view.service.allows_requests(self.now_us) {
                continue;
            }
            let mut confidence = self.confidence(replica, &view);
            if view.service != Service::Active && !self.ignores_drains {
                confidence = confidence.max(Confidence::Possible);
            }
            let is_below_queue_limit = self.is_below_queue_limit(replica, &view);
            let failures = match self.observer {
                Observer::Proxy => view.failures,
                Observer::Gateway => view.failures.worse(view.reported_failures),
            };
            let is_stall_unconfirmed = view.is_stall_unconfirmed
                && confidence == Confidence::NoProgress
                && view.service == Service::Active
                && !replica.has_lost_sidecar();
            all.push(Rated { replica, confidence, failures, is_stall_unconfirmed, is_below_queue_limit });
        }
        let working = all.iter().filter(|one| one.confidence == Confidence::Works);
        let limit = Failures::limit(working.map(|one| one.failures));
        let is_any_working = all.iter().any(|one| one.confidence == Confidence::Works);
        for one in &mut all {
            if one.confidence == Confidence::Works && one.failures.exceed(limit) {
                one.confidence = Confidence::FailsOften;
            } else if one.is_stall_unconfirmed && is_any_working {
                one.confidence = Confidence::Ejected;
            }
        }
        all
    }

    fn confidence(self, replica: &Replica, view: &EngineView) -> Confidence {
        let is_vouched_for = self.are_ready || replica.reports == Reports::Current;
        // Such an engine has probably gone, so it isn't kept among the better half of the candidates.
        let is_ejected_without_heartbeats = view.condition == Condition::Ejected && !replica.has_heartbeats();
        if view.may_have_gone && (replica.has_lost_sidecar() || is_ejected_without_heartbeats) {
            return Confidence::NoProgress;
        }
        match view.condition {
            Condition::Hanging | Condition::Unhealthy | Condition::Asleep | Condition::Paused => Confidence::Broken,
            Condition::Unreachable | Condition::Stopping => Confidence::Unreachable,
            Condition::NoProgress => Confidence::NoProgress,
            Condition::Ejected => Confidence::Ejected,
            Condition::Healthy if !self.are_ready && replica.is_shutting_down(view, self.now_us) => {
                Confidence::Possible
            }
            Condition::Healthy => Confidence::Works,
            Condition::Unknown if is_vouched_for => Confidence::Works,
            Condition::Unknown if replica.model.is_none() => Confidence::Possible,
            // Its sidecar has just read its metrics.
            Condition::NeverReached if is_vouched_for && replica.reported_load(self.now_us).is_some() => {
                Confidence::Works
            }
            Condition::NeverReached if is_vouched_for => Confidence::Possible,
            Condition::Unknown | Condition::NeverReached => Confidence::Unreachable,
        }
    }

    fn is_below_queue_limit(self, replica: &Replica, view: &EngineView) -> bool {
        self.max_waiting_requests == 0 || self.waiting_requests(replica, view) < self.max_waiting_requests
    }

    /// The requests in a replica's own queue; 0 without a current report.
    pub(crate) fn waiting_requests(self, replica: &Replica, view: &EngineView) -> u32 {
        let scraped = view.load.filter(|load| load.is_valid(self.now_us));
        replica.reported_load(self.now_us).or(scraped).map_or(0, |load| load.waiting_requests)
    }
}

fn has_role(replica: &Replica, phase: Role) -> bool {
    replica.role == Role::Both || replica.role == phase
}
