//! Filters that narrow a pool to the candidates of a request, in the order in which they are applied.

use crate::Reason;
use crate::engines::engine::Serves;
use crate::engines::health::Condition;
use crate::engines::pool::{RegisteredModel, Replica, Reports};
use crate::pick::Role;
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// Replicas that are left.
pub(crate) type Replicas = Vec<Arc<Replica>>;

/// The endpoints that a gateway allows: `ip` and `ip:port`, separated by commas. Other items match nothing.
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
}

impl Subset {
    pub(crate) fn new<'a>(lists: impl IntoIterator<Item = &'a str>, is_trusted: bool) -> Self {
        Self { list: lists.into_iter().collect::<Vec<_>>().join(","), endpoints: OnceLock::new(), is_trusted }
    }

    /// True if the gateway names nothing at all.
    pub(crate) fn is_empty(&self) -> bool {
        self.items().next().is_none()
    }

    pub(crate) fn digest(&self) -> u128 {
        xxh3_128_with_seed(self.list.as_bytes(), self.is_trusted.into())
    }

    pub(crate) fn endpoints(&self) -> &Endpoints {
        self.endpoints.get_or_init(|| {
            let mut endpoints = Endpoints::default();
            for item in self.items() {
                match item.parse() {
                    Ok(address) => _ = endpoints.addresses.insert(address),
                    Err(_) => endpoints.hosts.extend(item.parse::<IpAddr>()),
                }
            }
            endpoints
        })
    }

    fn items(&self) -> impl Iterator<Item = &str> {
        self.list.split(',').map(str::trim).filter(|item| !item.is_empty())
    }
}

impl Endpoints {
    pub(crate) fn contains(&self, address: SocketAddr) -> bool {
        self.addresses.contains(&address) || self.hosts.contains(&address.ip())
    }
}

/// The replicas that serve a name.
pub(crate) struct Serving {
    pub(crate) replicas: Replicas,
    /// The model under which their caches are reported.
    pub(crate) model: Option<Arc<RegisteredModel>>,
    /// True if the name is that of an adapter.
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
    let (mut replicas, mut unknown, mut is_adapter, mut is_mixed) = (Vec::new(), Vec::new(), false, false);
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
        let taken: HashSet<SocketAddr> =
            replicas.iter().filter(|one| is_of_model(one)).map(|one| one.engine.address).collect();
        replicas.retain(|replica| is_of_model(replica) || !taken.contains(&replica.engine.address));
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

/// What limits the candidates for one phase of a request.
#[derive(Copy, Clone)]
pub(crate) struct Filters {
    pub(crate) now_us: u64,
    /// True if the gateway says that the replicas are ready.
    pub(crate) are_ready: bool,
    /// Waiting requests from which an engine gets no more; 0 for no limit.
    pub(crate) max_waiting_requests: u32,
}

/// How sure the node is that a replica works, the best first.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Confidence {
    Works,
    /// It has failed a canary.
    Ejected,
    /// The node can't tell, but it is registered or listed.
    Possible,
}

impl Filters {
    /// Keeps the replicas that work on a phase, are healthy, and are below the queue limit.
    pub(crate) fn candidates(self, replicas: &[Arc<Replica>], phase: Role) -> Result<Replicas, Reason> {
        let mut candidates = self.healthy(replicas.iter().filter(|replica| has_role(replica, phase)));
        if candidates.is_empty() {
            return Err(Reason::NoHealthyEngine);
        }
        candidates.retain(|replica| self.is_below_queue_limit(replica));
        if candidates.is_empty() { Err(Reason::Busy) } else { Ok(candidates) }
    }

    /// Keeps those that work, or if there are none, those that may. Canaries remove at most half.
    fn healthy<'r>(self, replicas: impl Iterator<Item = &'r Arc<Replica>>) -> Replicas {
        let mut rated: Vec<_> = replicas.filter_map(|replica| Some((self.confidence(replica)?, replica))).collect();
        rated.sort_by_key(|(confidence, _)| *confidence);
        let count = |worst| rated.partition_point(|(confidence, _)| *confidence <= worst);
        let kept = match count(Confidence::Ejected) {
            0 => rated.len(),
            probed => count(Confidence::Works).max(probed.div_ceil(2)),
        };
        rated.into_iter().take(kept).map(|(_, replica)| Arc::clone(replica)).collect()
    }

    /// `None` if the replica must not get requests.
    fn confidence(self, replica: &Replica) -> Option<Confidence> {
        let is_vouched_for = self.are_ready || replica.reports == Reports::Current;
        match replica.engine.condition() {
            Condition::Unreachable | Condition::Hanging | Condition::Unhealthy | Condition::Asleep => None,
            Condition::Ejected => Some(Confidence::Ejected),
            Condition::Healthy if replica.reports == Reports::Draining && !self.are_ready => Some(Confidence::Possible),
            Condition::Healthy => Some(Confidence::Works),
            Condition::Unknown if is_vouched_for => Some(Confidence::Works),
            Condition::Unknown => replica.model.is_none().then_some(Confidence::Possible),
            // Its sidecar has just read its metrics.
            Condition::NeverReached if is_vouched_for && replica.current_load(self.now_us).is_some() => {
                Some(Confidence::Works)
            }
            Condition::NeverReached => is_vouched_for.then_some(Confidence::Possible),
        }
    }

    fn is_below_queue_limit(self, replica: &Replica) -> bool {
        let limit = self.max_waiting_requests;
        limit == 0 || replica.current_load(self.now_us).is_none_or(|load| load.waiting_requests < limit)
    }
}

fn has_role(replica: &Replica, phase: Role) -> bool {
    replica.role == Role::Both || replica.role == phase
}
