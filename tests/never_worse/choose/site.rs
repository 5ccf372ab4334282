//! The nodes and the sidecars of a round, and the operation that changes them and the fleets.

use super::gateway::Service;
use super::script::{OWNER, Operation, Owner, Script};
use super::sidecar::Sidecar;
use crate::fleet::{self, Engine};
use crate::plan::EnginePlan;
use crate::setup::ENGINES;
use axum::http::StatusCode;
use futures::future::join_all;
use prefixd_harness::cluster::Cluster;
use prefixd_proto::inferencecache::GetCacheStateRequest;
use prefixd_proto::inferencecache::registered_replica::State;
use prefixd_test_simulation::engine::Fault;
use rustix::process::Signal;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

/// Time from a change in the index of all nodes until their choices must follow it. A node reads the registrations
/// every 100 ms, and the rest is for a busy machine.
const NOTICE_TIME: Duration = Duration::from_secs(1);
/// Shortest time in which the default readiness probe of Kubernetes fails three times.
const READINESS_TIME: Duration = Duration::from_secs(20);
/// Time from the end of an engine until another engine has its address.
const REUSE_DELAY: Duration = Duration::from_secs(5);

/// Addresses that must get no more requests.
pub struct Withdrawal {
    pub addrs: Vec<SocketAddr>,
    pub since: Instant,
    /// What is at the addresses, for the output.
    pub reason: &'static str,
}

/// The processes of prefixd in a round, and both fleets.
pub struct Site<'r> {
    script: &'r Script,
    pub cluster: Cluster,
    routed_fleet: &'r [Engine],
    plain_fleet: &'r [Engine],
    /// One for each of the first engines, then one for all added engines, and then that of the successor.
    sidecars: Vec<Sidecar>,
    /// The engine that has got a reused address.
    successor: Option<Engine>,
    pub withdrawals: Vec<Withdrawal>,
}

impl<'r> Site<'r> {
    /// Starts nodes without any flag and the sidecars, and waits until all engines are registered.
    pub async fn start(script: &'r Script, routed_fleet: &'r [Engine], plain_fleet: &'r [Engine]) -> Self {
        let mut cluster = Cluster::new(script.nodes, &[]);
        cluster.start().await;
        let addrs = addrs(routed_fleet);
        let groups = addrs[..ENGINES].chunks(1).chain([&addrs[ENGINES..]]).filter(|group| !group.is_empty());
        let sidecars = groups.map(|group| Sidecar::start(&cluster, OWNER.tenant, group)).collect();
        let site =
            Self { script, cluster, routed_fleet, plain_fleet, sidecars, successor: None, withdrawals: Vec::new() };
        site.wait_for_state(OWNER, &addrs, State::Active).await;
        site
    }

    /// Carries out the operation of the script at its time. `service` lists the engines for round-robin.
    pub async fn operate(&mut self, service: &Service) {
        let Some(operation) = &self.script.operation else { return };
        sleep(self.script.operation_delay).await;
        match operation {
            Operation::StopSidecars(engines) => self.stop_sidecars(engines.clone()).await,
            Operation::RestartSidecars(pause) => {
                self.stop_sidecars(0..self.sidecars.len()).await;
                sleep(*pause).await;
                self.sidecars.iter_mut().for_each(Sidecar::restart);
            }
            Operation::ScaleDown => self.scale_down(service, READINESS_TIME).await,
            Operation::ReuseAddress(owner) => {
                // Kubernetes frees the address of a pod only when no Service lists the pod.
                self.scale_down(service, REUSE_DELAY).await;
                self.start_successor(*owner).await;
            }
        }
    }

    /// Returns the last lines that the nodes have printed, and the log of the sidecars.
    pub fn logs(&self) -> String {
        format!("{}--- sidecars\n{}", self.cluster.logs(), self.sidecars[0].log())
    }

    pub fn assert_no_panic(&self) {
        self.cluster.assert_no_panic();
        assert!(!self.sidecars[0].log().contains("panicked at"), "a sidecar panicked:\n{}", self.logs());
    }

    async fn stop_sidecars(&mut self, numbers: Range<usize>) {
        let signal = if self.script.kills_sidecars { Signal::KILL } else { Signal::TERM };
        join_all(self.sidecars[numbers].iter_mut().map(|sidecar| sidecar.stop(signal))).await;
    }

    /// Stops the added engines of both fleets, and returns when they have been gone for `absence`. The Service learns of
    /// a clean shutdown before it begins, and of any other only then.
    async fn scale_down(&mut self, service: &Service, absence: Duration) {
        let (routed, plain) = (&self.routed_fleet[ENGINES..], &self.plain_fleet[ENGINES..]);
        if self.script.kills_sidecars {
            self.stop_sidecars(ENGINES..ENGINES + 1).await;
        } else {
            service.truncate(ENGINES);
            self.stop_sidecars(ENGINES..ENGINES + 1).await;
            self.wait_for_state(OWNER, &addrs(routed), State::Leaving).await;
            self.withdraw(addrs(routed), "an engine that has announced its shutdown").await;
        }
        routed.iter().chain(plain).for_each(Engine::stop);
        for engine in routed.iter().chain(plain) {
            let is_gone = async || TcpStream::connect(engine.addr).await.err().ok_or("it still listens");
            self.cluster.wait("the end of an engine", is_gone).await;
        }
        sleep(absence).await;
        service.truncate(ENGINES);
    }

    /// Starts an engine of another owner and its sidecar, at the address of the added engine.
    async fn start_successor(&mut self, owner: Owner) {
        let addr = self.routed_fleet[ENGINES].addr;
        let engine = fleet::start_at(addr, owner.model, EnginePlan::new(None)).await;
        // Nobody can know of the engine before it has registered. A gateway retries after this status, so that the 404
        // of another model fails no request until then.
        engine.control.set_fault(Some(Fault::Status(StatusCode::SERVICE_UNAVAILABLE)));
        self.sidecars.push(Sidecar::start(&self.cluster, owner.tenant, &[addr]));
        self.wait_for_state(owner, &[addr], State::Active).await;
        self.withdraw(vec![addr], "the engine of another tenant or model").await;
        engine.control.set_fault(None);
        self.successor = Some(engine);
    }

    /// Gives the nodes their time to notice a change, and forbids further requests to some addresses.
    async fn withdraw(&mut self, addrs: Vec<SocketAddr>, reason: &'static str) {
        sleep(NOTICE_TIME).await;
        self.withdrawals.push(Withdrawal { addrs, since: Instant::now(), reason });
    }

    /// Waits until every node has the registrations of some engines in this state.
    async fn wait_for_state(&self, owner: Owner, addrs: &[SocketAddr], state: State) {
        let request = GetCacheStateRequest { tenant_id: owner.tenant.to_owned(), model_id: owner.model.to_owned() };
        for node in &self.cluster.nodes {
            let client = node.client();
            let attempt = async || {
                let response = client.clone().get_cache_state(request.clone()).await;
                let mut replicas = response.map_err(|status| status.to_string())?.into_inner().registered_replicas;
                replicas.retain(|replica| replica.state() == state);
                let is_listed = |addr: &SocketAddr| replicas.iter().any(|one| one.replica_id == addr.to_string());
                if addrs.iter().all(is_listed) { Ok(()) } else { Err(format!("only {replicas:?}")) }
            };
            self.cluster.wait(&format!("{addrs:?} of {owner:?} to be {state:?}"), attempt).await;
        }
    }
}

pub fn addrs(fleet: &[Engine]) -> Vec<SocketAddr> {
    fleet.iter().map(|engine| engine.addr).collect()
}
