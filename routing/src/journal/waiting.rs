//! The numbers of the requests that currently wait. Each node counts its own requests every second, and publishes the
//! counts, because a request has no record until it ends.

use crate::WaitCause;
use crate::metrics::gauges;
use prometheus_client::encoding::DescriptorEncoder;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use strum::VariantArray;
use tokio::time::Instant;

/// A wait is long from this time on.
pub(super) const LONG_WAIT_US: u64 = 10_000_000;
/// Clients choose the names of models, so the requests beyond this number of groups count without their model.
const MAX_GROUPS: usize = 64;
/// Time for which the counts of another node are valid.
const VALIDITY: Duration = Duration::from_secs(3);

/// The waiting requests with one model and cause.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Group {
    pub(super) model: Option<Arc<str>>,
    pub(super) cause: WaitCause,
    pub(super) requests: u64,
    /// The requests among them that have waited for [`LONG_WAIT_US`].
    pub(super) long_waits: u64,
    /// The longest wait so far.
    pub(super) longest_us: u64,
}

/// The waiting requests of one process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WaitingCounts {
    /// The name of the node, and when its process started. A node has two processes during an upgrade.
    pub(super) node: Arc<str>,
    pub(super) started_us: u64,
    pub(super) groups: Vec<Group>,
}

impl WaitingCounts {
    /// Counts a request that has waited for `waited_us` so far, and currently waits for `cause`.
    pub(super) fn add(&mut self, model: Option<&Arc<str>>, cause: WaitCause, waited_us: u64) {
        let group = self.group(model, cause);
        group.requests += 1;
        group.long_waits += u64::from(waited_us >= LONG_WAIT_US);
        group.longest_us = group.longest_us.max(waited_us);
    }

    fn group(&mut self, model: Option<&Arc<str>>, cause: WaitCause) -> &mut Group {
        if let Some(at) = self.groups.iter().position(|group| group.cause == cause && group.model.as_ref() == model) {
            return &mut self.groups[at];
        }
        if model.is_some() && self.groups.len() >= MAX_GROUPS {
            return self.group(None, cause);
        }
        let at = self.groups.len();
        self.groups.push(Group { model: model.cloned(), cause, ..Group::default() });
        &mut self.groups[at]
    }
}

/// The waiting requests of all nodes.
#[derive(Default)]
pub(super) struct WaitingOnNodes {
    own: WaitingCounts,
    /// The groups of the other processes with their time of arrival, by node and start.
    heard: BTreeMap<(Arc<str>, u64), (Vec<Group>, Instant)>,
}

impl WaitingOnNodes {
    /// Replaces the counts of this node, and forgets outdated counts. Returns a message for the other nodes, unless no
    /// request has waited now or at the previous count.
    pub(super) fn set_own(&mut self, counts: WaitingCounts) -> Option<Vec<u8>> {
        self.heard.retain(|_, (_, heard_at)| heard_at.elapsed() < VALIDITY);
        let is_news = !counts.groups.is_empty() || !self.own.groups.is_empty();
        self.own = counts;
        if is_news { serde_json::to_vec(&self.own).ok() } else { None }
    }

    /// Replaces the counts of another process. Returns `None` if the message is invalid.
    pub(super) fn hear(&mut self, json: &[u8]) -> Option<()> {
        let WaitingCounts { node, started_us, groups } = serde_json::from_slice(json).ok()?;
        self.heard.insert((node, started_us), (groups, Instant::now()));
        Some(())
    }

    /// The groups of all nodes. Several groups may have the same model and cause.
    pub(super) fn groups(&self) -> Vec<Group> {
        let heard = self.heard.values().flat_map(|(groups, _)| groups);
        self.own.groups.iter().chain(heard).cloned().collect()
    }

    /// Encodes the metric of this node's waiting requests.
    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut samples = Vec::new();
        for cause in WaitCause::VARIANTS {
            let groups = self.own.groups.iter().filter(|group| group.cause == *cause);
            let requests: u64 = groups.map(|group| group.requests).sum();
            samples.push(([("cause", cause.as_str())], requests as f64));
        }
        let help = "Requests of this node that are waiting, by cause. Updated every second";
        gauges(encoder, "prefixd_waiting_requests", help, samples)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_test_support::fixtures::examples;

    #[tokio::test(start_paused = true)]
    async fn the_counts_of_another_node_last_until_it_has_none_or_is_silent() {
        let mut counts = WaitingCounts::default();
        for model in 0..1_000 {
            let name: Arc<str> = model.to_string().into();
            counts.add(Some(&name), WaitCause::Backlog, LONG_WAIT_US);
        }
        assert_eq!(counts.groups.len(), MAX_GROUPS + 1);
        let long_waits = |node: &WaitingOnNodes| node.groups().iter().map(|group| group.long_waits).sum::<u64>();
        let mut origin = WaitingOnNodes::default();
        let mut peer = WaitingOnNodes::default();
        let backlog = origin.set_own(counts).unwrap();
        peer.hear(&backlog).unwrap();
        assert_eq!(long_waits(&peer), 1_000);
        peer.hear(&origin.set_own(WaitingCounts::default()).unwrap()).unwrap();
        assert_eq!(long_waits(&peer), 0);
        assert_eq!(origin.set_own(WaitingCounts::default()), None);

        peer.hear(&backlog).unwrap();
        tokio::time::advance(VALIDITY).await;
        peer.set_own(WaitingCounts::default());
        assert_eq!(long_waits(&peer), 0);
    }

    #[test]
    fn reads_the_counts_of_released_versions() {
        let model: Arc<str> = "llama".into();
        let mut counts = WaitingCounts { node: "n0".into(), started_us: 1, groups: Vec::new() };
        counts.add(Some(&model), WaitCause::Backlog, LONG_WAIT_US);
        let current = serde_json::to_string(&counts).unwrap();
        for example in examples("waiting.json", current.as_bytes()) {
            let decoded: WaitingCounts = serde_json::from_slice(&example).unwrap();
            assert_eq!(serde_json::to_string(&decoded).unwrap(), current);
        }
    }
}
