//! Index of a running cluster, in place of the simulated one. It gets all changes of the engines' caches, in simulated time: a lookup
//! waits until the cluster has acknowledged the changes that the index has by then.

use crate::sidecar::{self, Scope, Sidecars};
use prefixd_client::Client;
use prefixd_simulator::model::CacheChange;
use serde::Serialize;
use std::collections::HashSet;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// A running cluster, and where its data belongs.
#[derive(Clone)]
pub struct Cluster {
    /// Connections to the nodes.
    pub client: Client,
    /// Tenant, model and hash scheme; nobody else uses them.
    pub scope: Scope,
    /// Cancelled if the user wants to stop.
    pub stop: CancellationToken,
}

/// A cluster with the caches of one simulation. Its methods block, so they must run where that is allowed.
pub struct Nodes {
    cluster: Cluster,
    engines: usize,
    block_tokens: u64,
    sidecars: Sidecars,
    /// Blocks that each engine has ever reported.
    ever_reported: Vec<HashSet<u64>>,
    lookups: Lookups,
}

/// Totals of the lookups.
#[derive(Debug, Default, Clone, Copy, PartialEq, Serialize)]
pub struct Lookups {
    /// Number of lookups.
    pub total: u64,
    /// Lookups that failed. The request was then sent as if nothing was cached.
    pub failed: u64,
    /// Hints that differ from what the engine has by now, because the node was behind the one that acknowledged the
    /// report.
    pub stale_hints: u64,
    /// Hints for blocks that the engine never had; must be 0.
    pub wrong_hints: u64,
    /// Reports and events that failed after all retries.
    pub report_errors: u64,
}

impl Nodes {
    /// Starts to report the caches of the engines, which are empty.
    pub fn new(cluster: &Cluster, engines: usize, block_tokens: u64) -> Self {
        let sidecars = Sidecars::start(&cluster.client, &cluster.scope, engines);
        let ever_reported = vec![HashSet::new(); engines];
        Self { cluster: cluster.clone(), engines, block_tokens, sidecars, ever_reported, lookups: Lookups::default() }
    }

    /// True if the user wants to stop.
    pub fn is_stopped(&self) -> bool {
        self.cluster.stop.is_cancelled()
    }

    /// Reports a change of an engine's cache.
    pub fn report(&mut self, engine: usize, change: CacheChange) {
        for stored in &change.stored {
            self.ever_reported[engine].extend(&stored.prompt[stored.new.clone()]);
        }
        let evicted = sidecar::CacheChange { evicted: change.evicted, ..Default::default() };
        let block_tokens = self.block_tokens as i32;
        let stored = change.stored.into_iter().map(|stored| sidecar::CacheChange {
            chain: stored.prompt[..stored.new.end].to_vec(),
            token_counts: vec![block_tokens; stored.new.end],
            hit_blocks: stored.new.start,
            evicted: Vec::new(),
        });
        Handle::current().block_on(async {
            for change in std::iter::once(evicted).chain(stored) {
                self.sidecars.submit(engine, change).await;
            }
        });
    }

    /// Asks how many leading blocks of a prompt each engine has. `reported` has the right answer.
    pub fn cached_blocks(&mut self, prompt: &[u64], reported: &[u32]) -> Vec<u32> {
        let request = self.cluster.scope.lookup(prompt, vec![self.block_tokens as i32; prompt.len()]);
        let response = Handle::current().block_on(async {
            self.sidecars.wait_for_blocks(prompt).await;
            self.cluster.client.lookup(request).await
        });
        self.lookups.total += 1;
        let mut cached = vec![0; self.engines];
        let Ok(response) = response else {
            self.lookups.failed += 1;
            return cached;
        };
        for score in response.message.replica_scores.iter().filter(|score| score.matched_tokens > 0) {
            let blocks = (score.matched_tokens as u32).div_ceil(self.block_tokens as u32);
            let engine = sidecar::engine_of(&score.replica_id).filter(|engine| *engine < self.engines);
            let had_blocks = |engine: &usize| {
                let matched = prompt.get(..blocks as usize);
                matched.is_some_and(|matched| matched.iter().all(|block| self.ever_reported[*engine].contains(block)))
            };
            let Some(engine) = engine.filter(had_blocks) else {
                self.lookups.wrong_hints += 1;
                continue;
            };
            self.lookups.stale_hints += u64::from(reported[engine] != blocks);
            cached[engine] = blocks;
        }
        cached
    }

    /// Removes the data from the cluster. Returns the totals.
    pub fn finish(self) -> Lookups {
        Handle::current().block_on(async {
            let report_errors = self.sidecars.finish().await;
            sidecar::clear(&self.cluster.client, &self.cluster.scope, self.engines).await;
            Lookups { report_errors, ..self.lookups }
        })
    }
}

#[cfg(test)]
mod fake_index;

#[cfg(test)]
mod tests {
    use super::fake_index::{Fault, Index, serve};
    use super::*;
    use crate::policies::PREFIXD;
    use crate::simulation::tests::{conversations, setup};
    use crate::simulation::{Outcome, simulate_with_nodes};
    use prefixd_simulator::model::StoredBlocks;

    async fn start(fault: Fault) -> (Index, Cluster) {
        let (index, client) = serve(fault).await;
        let scope = Scope { tenant_id: "t".into(), model_id: "m".into(), hash_scheme: "s".into() };
        (index, Cluster { client, scope, stop: CancellationToken::new() })
    }

    async fn run(fault: Fault) -> (Vec<Outcome>, Lookups) {
        let (index, cluster) = start(fault).await;
        let mut requests = conversations();
        // Only the index then links the turns: they are far apart, and have neither a conversation nor a fixed order.
        for (number, request) in requests.iter_mut().enumerate() {
            request.conversation = number;
            request.arrival_s += 3_000.0 * (number / 20) as f64 + (number * number % 17) as f64;
        }
        let result = tokio::task::block_in_place(|| {
            let mut nodes = Nodes::new(&cluster, 3, 512);
            (simulate_with_nodes(setup(&requests, 3), PREFIXD, 10.0, &mut nodes), nodes.finish())
        });
        assert!(index.is_empty(), "cleared at the end");
        result
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cluster_knows_what_was_reported() {
        let (outcomes, lookups) = run(Fault::None).await;
        assert_eq!(lookups, Lookups { total: 100, failed: 0, stale_hints: 0, wrong_hints: 0, report_errors: 0 });
        let cached = |outcomes: &[Outcome]| outcomes.iter().map(|outcome| outcome.cached_tokens).sum::<u64>();
        let (unknown, lookups) = run(Fault::FailsLookups).await;
        assert_eq!(lookups.failed, 100);
        assert!(cached(&outcomes) > cached(&unknown), "matches help");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn invented_matches_are_wrong_hints() {
        let (_, lookups) = run(Fault::InventsMatches).await;
        assert_eq!((lookups.wrong_hints, lookups.stale_hints), (100, 0));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ignored_evictions_cause_stale_hints() {
        let (_, cluster) = start(Fault::IgnoresEvictions).await;
        let lookups = tokio::task::block_in_place(|| {
            let mut nodes = Nodes::new(&cluster, 2, 512);
            let stored =
                |prompt: &[u64]| vec![StoredBlocks { request: 0, prompt: prompt.into(), new: 0..prompt.len() }];
            nodes.report(0, CacheChange { evicted: vec![], stored: stored(&[1, 2]) });
            nodes.report(1, CacheChange { evicted: vec![], stored: stored(&[7]) });
            nodes.report(0, CacheChange { evicted: vec![2], stored: vec![] });
            assert_eq!(nodes.cached_blocks(&[1, 2], &[1, 0]), [2, 0]);
            nodes.finish()
        });
        assert_eq!((lookups.stale_hints, lookups.wrong_hints), (1, 0));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stopped_replay_removes_its_data() {
        let (index, cluster) = start(Fault::None).await;
        let lookups = tokio::task::block_in_place(|| {
            let mut nodes = Nodes::new(&cluster, 3, 512);
            let stored = vec![StoredBlocks { request: 0, prompt: [1].into(), new: 0..1 }];
            nodes.report(0, CacheChange { evicted: vec![], stored });
            cluster.stop.cancel();
            simulate_with_nodes(setup(&conversations(), 3), PREFIXD, 10.0, &mut nodes);
            nodes.finish()
        });
        assert_eq!(lookups.total, 0);
        assert!(index.is_empty());
    }
}
