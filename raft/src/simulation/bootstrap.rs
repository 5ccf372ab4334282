//! Disk and peers of a node that creates or joins a cluster, for the loops of [`crate::membership`].

use crate::config::Peer;
use crate::membership::bootstrap_decision::DiskState;
use crate::membership::bootstrap_state::{self, DiskFailure};
use crate::membership::peers::{AskError, JoinAnswer, JoinRequest, PeerAnswer, Peers, PromiseAnswer};
use crate::membership::promise::Promise;
use crate::simulation::disk::Disk;
use crate::simulation::executor;
use crate::simulation::hosts;
use crate::simulation::network::{LateCalls, call_host};
use crate::simulation::process::Process;
use crate::simulation::world::{Invariant, World};
use std::future::{Future, ready};
use std::sync::Arc;
use std::time::Duration;

/// The identity file and the promise file of a simulated disk.
pub(super) struct SimFiles {
    pub(super) disk: Arc<Disk>,
    pub(super) world: Arc<World>,
}

impl SimFiles {
    /// Makes a change that is durable at once. The process may die just before or just after.
    fn write(&self, change: impl FnOnce(&mut DiskState)) -> Result<(), DiskFailure> {
        let dies = executor::random_bool(self.world.conditions().deaths_at_writes);
        if !dies || executor::random_bool(0.5) {
            change(&mut self.disk.membership.lock().unwrap());
        }
        if dies { Err(DiskFailure::new(std::io::Error::other("the process dies at this write"))) } else { Ok(()) }
    }
}

impl bootstrap_state::Disk for SimFiles {
    fn read(&self) -> Result<DiskState, DiskFailure> {
        Ok(self.disk.membership.lock().unwrap().clone())
    }

    fn make_promise(&self, promise: &Promise) -> Result<(), DiskFailure> {
        self.write(|disk| {
            assert_eq!(disk.promise, None, "a promise replaces another");
            assert_eq!(disk.cluster_id, None, "a member makes a promise");
            disk.promise = Some(promise.clone());
        })
    }

    fn clear_promise(&self) -> Result<(), DiskFailure> {
        self.write(|disk| disk.promise = None)
    }

    fn adopt(&self, cluster_id: u128) -> Result<(), DiskFailure> {
        let written = self.write(|disk| {
            assert_eq!(disk.cluster_id, None, "a member adopts a cluster");
            disk.cluster_id = Some(cluster_id);
        });
        let recovered = self.world.recovered.lock().unwrap().clone();
        if self.disk.cluster_id().is_some() && !recovered.contains_key(&cluster_id) {
            self.world.count("cluster adopted", self.disk.node, (0, 0));
            let mut clusters = self.world.clusters();
            clusters.retain(|id| !recovered.contains_key(id));
            self.world.check(Invariant::OneCluster, clusters.len() <= 1, || {
                format!("node {} adopts cluster {cluster_id:032x}, now there are {clusters:x?}", self.disk.node)
            });
            let promise = self.disk.membership.lock().unwrap().promise.clone();
            self.world.checker.lock().unwrap().adopted(cluster_id, promise.as_ref());
        }
        written
    }
}

/// Calls of one host to its peers.
pub(super) struct SimPeers {
    pub(super) host: u64,
    pub(super) world: Arc<World>,
}

impl SimPeers {
    async fn call<T, F>(
        &self,
        peer: &Peer,
        handle: impl FnOnce(Arc<Process>) -> Option<F> + Send + 'static,
    ) -> Result<T, AskError>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let conditions = self.world.conditions();
        let late =
            LateCalls { probability: conditions.late_bootstrap_calls, longest: conditions.latest_bootstrap_call };
        let ends = (self.host, hosts::by_name(&peer.name));
        call_host(&self.world, ends, late, conditions.bootstrap_call_timeout, handle)
            .await
            .map_err(AskError::unreachable)
    }
}

impl Peers for SimPeers {
    async fn status(&self, peer: &Peer) -> Result<PeerAnswer, AskError> {
        self.call(peer, |process| (!process.has_untrusted_disk).then(|| ready(process.status()))).await
    }

    async fn promise(&self, peer: &Peer, promise: &Promise) -> Result<PromiseAnswer, AskError> {
        let promise = promise.clone();
        self.call(peer, move |process| Some(ready(process.bootstrap.answer_promise(&process.identity, &promise)))).await
    }

    async fn join(&self, peer: &Peer, ask: &JoinRequest) -> Result<JoinAnswer, AskError> {
        let ask = ask.clone();
        self.call(peer, move |process| {
            Some(async move {
                match process.node() {
                    Some(node) => node.answer_join(ask).await,
                    None => JoinAnswer::NotLeader { leader: None },
                }
            })
        })
        .await
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send {
        executor::sleep(duration)
    }
}
