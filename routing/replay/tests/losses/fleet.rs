//! Starts the engines of a scenario, and the nodes or the load balancer in front of them.

use super::client::{MODEL, adapter_name};
use super::scenario::{Scenario, Setup};
use prefixd_routing::pick::{Policy, Tuning};
use prefixd_routing::router::AdmissionConfig;
use prefixd_simulator::engine::Config;
use prefixd_test_simulation::balancer::{self, Balancing};
use prefixd_test_simulation::cluster::{Cluster, Node};
use prefixd_test_simulation::engine::{Behavior, Connector, Control};
use prefixd_test_simulation::gateway;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Time for the nodes to probe the engines.
const START_TIME: Duration = Duration::from_secs(3);
const QUEUE_TIMEOUT: Duration = Duration::from_mins(9);
/// Tokens of an event. Single tokens would take most of the simulation's time.
const STREAM_INTERVAL: u64 = 128;

/// What chooses the engines.
#[derive(Clone, Copy, Debug)]
pub enum Routing {
    /// prefixd's nodes, with these weights and otherwise with their defaults.
    Prefixd(Tuning),
    /// The same nodes behind gateways that call Choose.
    Choose,
    /// A load balancer.
    Rival(Balancing),
}

/// Running engines, and what is in front of them.
pub struct Fleet {
    /// The addresses at which the engines are reached.
    pub addresses: Vec<SocketAddr>,
    pub engines: Vec<Arc<Control>>,
    /// Empty for a rival.
    pub nodes: Vec<Node>,
    /// The address of each node or gateway. A rival has as many entries, so that clients draw the same random numbers.
    pub proxies: Vec<SocketAddr>,
}

impl Fleet {
    pub async fn start(scenario: &Scenario, routing: Routing) -> Self {
        let fleet = match routing {
            Routing::Prefixd(tuning) => Self::with_nodes(scenario, Policy::LowestCost, tuning).await,
            Routing::Choose => Self::with_nodes(scenario, Policy::LowestCost, Tuning::default()).await.with_gateways(),
            Routing::Rival(balancing) => Self::with_balancer(scenario, balancing),
        };
        sleep(START_TIME).await;
        fleet
    }

    async fn with_nodes(scenario: &Scenario, policy: Policy, tuning: Tuning) -> Self {
        let cluster = Cluster::with_tuning(tuning);
        let mut fleet = Self::of_engines(&cluster, scenario, behavior(scenario));
        let mut entries = Vec::new();
        for (number, addr) in fleet.addresses.iter().enumerate() {
            let role = if number % 2 == 0 { "prefill" } else { "decode" };
            entries.push(if scenario.setup == Setup::Roles { format!("{role}={addr}") } else { addr.to_string() });
        }
        let pools = entries.join(",").parse().unwrap();
        let policies = [("*".to_owned(), policy)].into();
        let queue =
            AdmissionConfig { is_enabled: true, policies, timeout: QUEUE_TIMEOUT, ..AdmissionConfig::default() };
        fleet.nodes = cluster.start_nodes(scenario.nodes, &pools, &queue).await;
        fleet.proxies = fleet.nodes.iter().map(|node| node.addr).collect();
        fleet
    }

    fn with_gateways(mut self) -> Self {
        for (addr, host) in self.proxies.iter_mut().zip(0..) {
            *addr = SocketAddr::from(([10, 254, 0, host], 8000));
            gateway::start(*addr, &self.nodes, 0.0);
        }
        self
    }

    fn with_balancer(scenario: &Scenario, balancing: Balancing) -> Self {
        let behavior = Behavior { has_events: false, ..behavior(scenario) };
        let mut fleet = Self::of_engines(&Cluster::default(), scenario, behavior);
        let addr = SocketAddr::from(([10, 255, 0, 0], 8000));
        balancer::start(addr, fleet.addresses.clone(), balancing);
        fleet.proxies = vec![addr; scenario.nodes.into()];
        fleet
    }

    fn of_engines(cluster: &Cluster, scenario: &Scenario, behavior: Behavior) -> Self {
        let mut addresses = Vec::new();
        let mut engines = Vec::new();
        for (profiles, host) in scenario.engines.chunks(scenario.setup.engines_per_address()).zip(0..) {
            let addr = SocketAddr::from(([10, 0, 0, host], 8000));
            let config = Config { addr, model: MODEL.to_owned(), profile: profiles[0] };
            if profiles.len() == 1 {
                engines.push(cluster.start_engine(config, behavior.clone()));
            } else {
                engines.extend(cluster.start_engines_behind_balancer(config, profiles, behavior.clone()));
            }
            addresses.push(addr);
        }
        Self { addresses, engines, nodes: Vec::new(), proxies: Vec::new() }
    }
}

/// Starts the engines, and nodes with any policy of `--routing`.
pub async fn start_nodes(scenario: &Scenario, policy: Policy) -> Vec<Node> {
    let fleet = Fleet::with_nodes(scenario, policy, Tuning::default()).await;
    sleep(START_TIME).await;
    fleet.nodes
}

fn behavior(scenario: &Scenario) -> Behavior {
    let adapters = scenario.applications.iter().filter(|one| one.has_adapters).map(|one| one.systems).max();
    let connector = match scenario.setup {
        Setup::Plain | Setup::Ollama | Setup::SharedAddresses(_) => None,
        Setup::Roles => Some(Connector::Nixl),
        Setup::HostTiers => Some(Connector::PeerTier),
    };
    Behavior {
        connector,
        side_channel_port: 5600,
        has_events: scenario.has_events,
        is_ollama: scenario.setup == Setup::Ollama,
        stream_interval: STREAM_INTERVAL,
        hidden_tokens: scenario.conditions.hidden_tokens,
        adapters: (1..=adapters.unwrap_or(0)).map(adapter_name).collect(),
        ..Behavior::default()
    }
}
