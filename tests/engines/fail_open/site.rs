//! Three nodes, simulated engines with their sidecars, gateways with and without prefixd, and the faults of all these.

use crate::endpoints::Endpoints;
use crate::engine::get;
use crate::envoy::{self, Envoy, PICKER_PORT};
use crate::ports::reserve_addr;
use crate::process::{Process, TENANT, server_flag};
use futures::future::join_all;
use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::network::Network;
use prefixd_harness::proxy::Proxy;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;
use std::net::SocketAddr;

/// Model of all engines, and that of one which was started with another.
pub const MODEL: &str = "model";
pub const OTHER_MODEL: &str = "other";
const ENGINES: usize = 4;
const PROXY_PORT: u16 = 8000;
const REGISTERED: &str = "registered the engine";

/// How requests get to the engines that prefixd chooses.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Frontend {
    /// Envoy asks the endpoint picker.
    Picker,
    /// Envoy asks the endpoint picker as under Istio. A node that crashes or freezes fails its requests in this mode,
    /// so nodes are stopped with SIGTERM instead of being killed.
    Istio,
    /// Clients call the proxies of the nodes, and another one if the first gives no response.
    Proxy,
}

impl Frontend {
    /// The faults that it can hide. A proxy can't work without any node, or without the right engines.
    /// `never_worse` covers a proxy whose engines crash or freeze.
    pub fn faults(self) -> Vec<Fault> {
        let omitted: &[Fault] = match self {
            Self::Picker => &[],
            Self::Istio => &[Fault::NodeFrozen],
            Self::Proxy => {
                &[Fault::AllNodesKilled, Fault::NodeWithWrongEngines, Fault::EngineKilled, Fault::EngineFrozen]
            }
        };
        Fault::ALL.into_iter().filter(|fault| !omitted.contains(fault)).collect()
    }
}

/// What goes wrong with a node, a sidecar or an engine.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    NodeKilled,
    NodeFrozen,
    NodeIsolated,
    AllNodesIsolated,
    AllNodesKilled,
    NodeOfOtherTenant,
    NodeWithWrongEngines,
    SidecarKilled,
    AllSidecarsKilled,
    AllSidecarsFrozen,
    SidecarOfOtherTenant,
    SidecarWithWrongModel,
    SidecarWithWrongAddress,
    EngineKilled,
    EngineFrozen,
    /// The engine and its sidecar go, and come back as new ones.
    EngineRemoved,
    EngineOfOtherModel,
}

#[derive(PartialEq)]
enum Part {
    Nodes,
    Sidecars,
    Engines,
}

impl Fault {
    const ALL: [Self; 17] = [
        Self::NodeKilled,
        Self::NodeFrozen,
        Self::NodeIsolated,
        Self::AllNodesIsolated,
        Self::AllNodesKilled,
        Self::NodeOfOtherTenant,
        Self::NodeWithWrongEngines,
        Self::SidecarKilled,
        Self::AllSidecarsKilled,
        Self::AllSidecarsFrozen,
        Self::SidecarOfOtherTenant,
        Self::SidecarWithWrongModel,
        Self::SidecarWithWrongAddress,
        Self::EngineKilled,
        Self::EngineFrozen,
        Self::EngineRemoved,
        Self::EngineOfOtherModel,
    ];

    /// True if both faults may concern the same process, so that they can't overlap.
    pub fn conflicts(self, other: Self) -> bool {
        self.parts().iter().any(|part| other.parts().contains(part))
    }

    fn parts(self) -> &'static [Part] {
        match self {
            Self::NodeKilled
            | Self::NodeFrozen
            | Self::NodeIsolated
            | Self::AllNodesIsolated
            | Self::AllNodesKilled
            | Self::NodeOfOtherTenant
            | Self::NodeWithWrongEngines => &[Part::Nodes],
            Self::SidecarKilled
            | Self::AllSidecarsKilled
            | Self::AllSidecarsFrozen
            | Self::SidecarOfOtherTenant
            | Self::SidecarWithWrongModel
            | Self::SidecarWithWrongAddress => &[Part::Sidecars],
            Self::EngineKilled | Self::EngineFrozen | Self::EngineOfOtherModel => &[Part::Engines],
            Self::EngineRemoved => &[Part::Engines, Part::Sidecars],
        }
    }
}

/// All processes of the test.
pub struct Site {
    /// `None` for [`Frontend::Proxy`].
    envoy: Option<Envoy>,
    envoy_alone: Envoy,
    /// Only for [`Frontend::Istio`].
    endpoints: Option<Endpoints>,
    pub cluster: Cluster,
    network: Proxy,
    addresses: [SocketAddr; ENGINES],
    engines: Vec<Process>,
    sidecars: Vec<Process>,
    /// The engine that has a fault, and which.
    engine_fault: Option<(usize, Fault)>,
    /// Engines whose last registration for the tenant may have a wrong address.
    misaddressed: [bool; ENGINES],
}

impl Site {
    /// Starts everything. For even seeds and for the proxy, the nodes have a list of the engines. Else they know the
    /// registered ones.
    pub async fn start(frontend: Frontend, seed: u64) -> Self {
        let addresses: [SocketAddr; ENGINES] = std::array::from_fn(|_| reserve_addr());
        let (mut cluster, network) = Cluster::with_proxy(3, &["--replica-timeout=3s", "--max-staleness=3s"], seed);
        for node in &mut cluster.nodes {
            node.flags.push(format!("--endpoint-picker-addr={}:{PICKER_PORT}", node.host));
            node.flags.push(format!("--proxy-addr={}:{PROXY_PORT}", node.host));
            node.env.push(("PREFIXD_DEFAULT_TENANT".to_owned(), TENANT.to_owned()));
            if seed.is_multiple_of(2) || frontend == Frontend::Proxy {
                node.env.push(("PREFIXD_ENGINES".to_owned(), addresses.map(|at| at.to_string()).join(",")));
            }
        }
        cluster.start().await;
        let ports = addresses.map(|address| address.port());
        let processes = |name: &str| {
            (0..ENGINES).map(|at| Process::new(format!("{name}-{at}"), Vec::new(), &cluster)).collect::<Vec<_>>()
        };
        let endpoints = (frontend == Frontend::Istio).then(|| Endpoints::publish(&cluster, PICKER_PORT));
        let config = endpoints.as_ref().map_or_else(envoy::example, envoy::like_istio);
        let mut site = Self {
            envoy_alone: Envoy::without_picker(config.clone(), &cluster, &ports).await,
            envoy: if frontend == Frontend::Proxy {
                None
            } else {
                Some(Envoy::with_picker(config, &cluster, &ports).await)
            },
            endpoints,
            engines: processes("engine"),
            sidecars: processes("sidecar"),
            cluster,
            network,
            addresses,
            engine_fault: None,
            misaddressed: [false; ENGINES],
        };
        for at in 0..ENGINES {
            site.restart_engine(at, MODEL).await;
            site.restart_sidecar(at, TENANT, None);
        }
        for sidecar in &site.sidecars {
            let is_registered = || sidecar.has_logged(REGISTERED).then_some(());
            site.cluster.wait("a registration", async || is_registered().ok_or_else(|| sidecar.log_tail())).await;
        }
        site
    }

    /// Begins a fault, and returns the number of the node or engine that it concerns.
    pub async fn begin(&mut self, fault: Fault, rng: &mut StdRng) -> usize {
        let at = rng.random_range(..if fault.parts() == [Part::Nodes] { self.cluster.nodes.len() } else { ENGINES });
        if fault.parts().contains(&Part::Engines) {
            self.engine_fault = Some((at, fault));
        }
        match fault {
            Fault::NodeKilled => self.end_node(at).await,
            Fault::NodeFrozen => self.cluster.nodes[at].pause().await,
            Fault::NodeIsolated => self.network.isolate(&[at]),
            Fault::AllNodesIsolated => self.network.set_all(|link| link.is_cut = true),
            Fault::AllNodesKilled if self.is_like_istio() => {
                _ = join_all(self.cluster.nodes.iter().map(Node::stop)).await
            }
            Fault::AllNodesKilled => self.cluster.kill_all(),
            Fault::NodeOfOtherTenant => self.restart_node(at, "--default-tenant=other".to_owned()).await,
            Fault::NodeWithWrongEngines => self.restart_node(at, format!("--engines={}", reserve_addr())).await,
            Fault::SidecarKilled => self.sidecars[at].kill(),
            Fault::AllSidecarsKilled => self.sidecars.iter_mut().for_each(Process::kill),
            Fault::AllSidecarsFrozen => self.sidecars.iter().for_each(Process::pause),
            Fault::SidecarOfOtherTenant => self.restart_sidecar(at, "other", None),
            Fault::SidecarWithWrongModel => self.restart_sidecar(at, TENANT, Some("--model=wrong".to_owned())),
            Fault::SidecarWithWrongAddress => {
                self.misaddressed[at] = true;
                self.restart_sidecar(at, TENANT, Some(format!("--address=http://{}", reserve_addr())));
            }
            Fault::EngineKilled => self.engines[at].kill(),
            Fault::EngineFrozen => self.engines[at].pause(),
            Fault::EngineRemoved => [&mut self.engines[at], &mut self.sidecars[at]].into_iter().for_each(Process::kill),
            Fault::EngineOfOtherModel => self.restart_engine(at, OTHER_MODEL).await,
        }
        at
    }

    /// Ends a fault, without waiting until nodes and sidecars have recovered.
    pub async fn end(&mut self, fault: Fault, at: usize) {
        self.engine_fault.take_if(|(_, own)| *own == fault);
        match fault {
            Fault::NodeKilled | Fault::AllNodesKilled => self.cluster.start_all(),
            Fault::NodeFrozen => self.cluster.nodes[at].signal(Signal::CONT),
            Fault::NodeIsolated | Fault::AllNodesIsolated => self.network.heal(),
            Fault::NodeOfOtherTenant | Fault::NodeWithWrongEngines => {
                self.end_node(at).await;
                let node = &mut self.cluster.nodes[at];
                node.flags.pop();
                node.start();
            }
            Fault::AllSidecarsKilled => self.sidecars.iter_mut().for_each(Process::start),
            Fault::AllSidecarsFrozen => self.sidecars.iter().for_each(Process::resume),
            Fault::SidecarKilled
            | Fault::SidecarOfOtherTenant
            | Fault::SidecarWithWrongModel
            | Fault::SidecarWithWrongAddress => self.restart_sidecar(at, TENANT, None),
            Fault::EngineFrozen => self.engines[at].resume(),
            Fault::EngineKilled | Fault::EngineOfOtherModel => self.restart_engine(at, MODEL).await,
            Fault::EngineRemoved => {
                self.restart_engine(at, MODEL).await;
                self.restart_sidecar(at, TENANT, None);
            }
        }
    }

    /// The URLs that a request tries with prefixd, and without.
    pub fn gateways(&self, request: usize) -> [Vec<String>; 2] {
        let nodes = self.cluster.nodes.iter().cycle().skip(request).take(self.cluster.nodes.len());
        let with = match &self.envoy {
            Some(envoy) => vec![envoy.url()],
            None => nodes.map(|node| format!("http://{}:{PROXY_PORT}", node.host)).collect(),
        };
        let without = vec![self.envoy_alone.url(); with.len()];
        [with, without]
    }

    pub fn is_like_istio(&self) -> bool {
        self.endpoints.is_some()
    }

    pub fn has_other_model(&self) -> bool {
        matches!(self.engine_fault, Some((_, Fault::EngineOfOtherModel)))
    }

    pub fn all_engines_work(&self) -> bool {
        self.engine_fault.is_none()
    }

    /// Addresses of the engines that work, and that the nodes have been told of.
    pub fn working_engines(&mut self) -> Vec<String> {
        // Other faults can keep the next sidecar from correcting the address.
        for (is_misaddressed, sidecar) in self.misaddressed.iter_mut().zip(&self.sidecars) {
            let is_right = !sidecar
                .arguments
                .iter()
                .any(|flag| flag.starts_with("--address") || flag.ends_with("=other") || flag.starts_with("--model"));
            *is_misaddressed &= !(is_right && sidecar.has_logged(REGISTERED));
        }
        let has_list = self.cluster.nodes[0].env.iter().any(|(name, _)| name == "PREFIXD_ENGINES");
        let is_told = |at: usize| has_list || !self.misaddressed[at];
        let works = |at: &usize| is_told(*at) && self.engine_fault.is_none_or(|(faulty, _)| faulty != *at);
        (0..ENGINES).filter(works).map(|at| self.addresses[at].to_string()).collect()
    }

    /// The last lines of all logs, for the message of a failure.
    pub fn logs(&self) -> String {
        self.sidecars
            .iter()
            .map(Process::log_tail)
            .chain(self.envoy.iter().map(Envoy::log_tail))
            .chain([self.cluster.logs()])
            .collect()
    }

    async fn end_node(&self, at: usize) {
        let node = &self.cluster.nodes[at];
        if self.is_like_istio() {
            node.stop().await;
        } else {
            node.kill();
        }
    }

    async fn restart_node(&mut self, at: usize, flag: String) {
        self.end_node(at).await;
        let node = &mut self.cluster.nodes[at];
        node.flags.push(flag);
        node.start();
    }

    async fn restart_engine(&mut self, at: usize, model: &str) {
        let (engine, address) = (&mut self.engines[at], self.addresses[at]);
        engine.kill();
        engine.arguments = ["simulated-engine", "--no-sidecar", "--model", model].map(str::to_owned).into();
        engine.arguments.push(format!("--addr={address}"));
        engine.start();
        let is_ready = async || get(format!("http://{address}/health")).await.ok_or_else(|| engine.log_tail());
        self.cluster.wait("an engine", is_ready).await;
    }

    fn restart_sidecar(&mut self, at: usize, tenant: &str, flag: Option<String>) {
        let sidecar = &mut self.sidecars[at];
        sidecar.kill();
        sidecar.arguments = vec![
            "sidecar".to_owned(),
            format!("--engine={}", self.addresses[at]),
            format!("--tenant={tenant}"),
            server_flag(&self.cluster),
        ];
        sidecar.arguments.extend(flag);
        sidecar.start();
    }
}
