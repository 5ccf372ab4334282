//! The traffic and the storage of every node. For an overview, a node asks its peers on the node port, and adds up
//! their answers. A peer that doesn't answer in time is left out.

use crate::metrics::Metrics;
use crate::metrics::traffic::{LastHour, LastMinute};
use crate::overview::tokenizers::NodeTokenizers;
use crate::overview::{IndexSummary, NodeUsage, Rates};
use futures::future::join_all;
use prefixd_net::error_chain;
use prefixd_raft::Node;
use prefixd_tokenizer::LocalModels;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum wait for the answer of a peer.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The answer of one node, which is sent as JSON. Adjacent releases exchange it, so fields are only added.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeActivity {
    applied_index: u64,
    entries: u64,
    /// Limit of the entries; 0 on the wire if there is none. Read it with [`Self::entry_limit`].
    max_entries: u64,
    index_bytes: u64,
    snapshot_age_s: Option<u64>,
    disk_free_bytes: u64,
    has_lookups: bool,
    last_minute: LastMinute,
    last_hour: LastHour,
    tokenizers: Option<NodeTokenizers>,
}

impl NodeActivity {
    /// Reads the activity of this node. Blocking.
    pub(crate) fn read(node: &Node, metrics: &Metrics, models: &LocalModels) -> Self {
        let status = node.status();
        let index = node.view().status();
        Self {
            applied_index: status.applied_index,
            entries: index.totals.entries,
            max_entries: status.max_entries.unwrap_or(0),
            index_bytes: index.bytes,
            snapshot_age_s: status.snapshot_age_seconds,
            disk_free_bytes: status.disk_free_bytes,
            has_lookups: metrics.has_lookups(),
            last_minute: metrics.last_minute(),
            last_hour: metrics.last_hour(),
            tokenizers: Some(NodeTokenizers::of(models)),
        }
    }

    /// Adds the traffic of the node's extension.
    pub(crate) fn add_traffic(&mut self, last_hour: &LastHour, has_gateways: bool) {
        self.last_hour.add(last_hour);
        self.has_lookups |= has_gateways;
    }

    fn entry_limit(&self) -> Option<u64> {
        (self.max_entries > 0).then_some(self.max_entries)
    }
}

/// The activity of the nodes that have answered, by node id.
pub(crate) struct ClusterActivity(BTreeMap<u64, NodeActivity>);

impl ClusterActivity {
    /// Asks all other members at the same time.
    pub(crate) async fn ask_peers(node: &Node) -> Self {
        let peers = node.other_members().map(|others| others.names).unwrap_or_default();
        let calls = peers.into_keys().map(|member| ask_peer(node, member));
        let answers = join_all(calls).await;
        Self(answers.into_iter().flatten().collect())
    }

    /// Adds the activity of a node.
    pub(crate) fn insert(&mut self, node_id: u64, activity: NodeActivity) {
        self.0.insert(node_id, activity);
    }

    /// Returns true if a gateway has called any node.
    pub(crate) fn has_lookups(&self) -> bool {
        self.0.values().any(|node| node.has_lookups)
    }

    /// Returns the sum of the nodes' traffic.
    pub(crate) fn last_hour(&self) -> LastHour {
        let mut total = LastHour::default();
        for node in self.0.values() {
            total.add(&node.last_hour);
        }
        total
    }

    /// Returns the sum of the nodes' rates, and the size of the index on the most current node; `None` without nodes.
    pub(crate) fn index_summary(&self) -> Option<IndexSummary> {
        let most_current = self.0.values().max_by_key(|node| node.applied_index)?;
        let mut total = LastMinute::default();
        for node in self.0.values() {
            total.add(&node.last_minute);
        }
        Some(IndexSummary {
            entries: most_current.entries,
            max_entries: most_current.entry_limit(),
            bytes: most_current.index_bytes,
            rates: rates(&total),
        })
    }

    /// Returns the tokenizers of a node; `None` if the node hasn't named them.
    pub(crate) fn tokenizers(&self, node_id: u64) -> Option<&NodeTokenizers> {
        self.0.get(&node_id)?.tokenizers.as_ref()
    }

    /// Returns the usage of a node; `None` if the node hasn't answered.
    pub(crate) fn usage(&self, node_id: u64) -> Option<NodeUsage> {
        let node = self.0.get(&node_id)?;
        Some(NodeUsage {
            rates: rates(&node.last_minute),
            snapshot_age_s: node.snapshot_age_s,
            disk_free_bytes: node.disk_free_bytes,
        })
    }
}

/// Returns the id of a member with its activity; `None` if it gives no valid answer in time.
async fn ask_peer(node: &Node, member: u64) -> Option<(u64, NodeActivity)> {
    match fetch_activity(node, member).await {
        Ok(activity) => Some((member, activity)),
        Err(error) => {
            tracing::debug!(member, error = error_chain(&*error), "left a peer out of the overview");
            None
        }
    }
}

async fn fetch_activity(node: &Node, member: u64) -> anyhow::Result<NodeActivity> {
    let answer = tokio::time::timeout(PEER_TIMEOUT, node.activity_of(member)).await??;
    Ok(serde_json::from_slice(&answer)?)
}

fn rates(traffic: &LastMinute) -> Rates {
    Rates {
        lookups_per_s: traffic.lookups_per_s,
        reports_per_s: traffic.reports_per_s,
        lookup_p50_us: traffic.latency_quantile_us(0.5),
        lookup_p99_us: traffic.latency_quantile_us(0.99),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::traffic::ReasonCount;
    use prefixd_test_support::fixtures::examples;

    #[test]
    fn adds_the_rates_and_takes_the_size_from_the_most_current_node() {
        let node = |applied_index, entries, lookups_per_s| NodeActivity {
            applied_index,
            entries,
            last_minute: LastMinute { lookups_per_s, ..LastMinute::default() },
            ..NodeActivity::default()
        };
        let cluster = ClusterActivity([(1, node(5, 900, 1.0)), (2, node(9, 700, 2.0)), (3, node(8, 800, 4.0))].into());
        let index = cluster.index_summary().unwrap();
        assert_eq!(index.entries, 700);
        assert_eq!(index.max_entries, None);
        assert_eq!(index.rates.lookups_per_s, 7.0);
        assert_eq!(index.rates.lookup_p99_us, None);
        assert!(cluster.usage(4).is_none());
    }

    #[test]
    fn reads_the_activity_of_released_versions() {
        let last_hour = LastHour {
            interval_s: 30,
            asked: vec![900],
            matched: vec![800],
            estimated: 0,
            without_tokens: 0,
            engines_queried: 700,
            engines_found: 600,
            lookups: 50,
            without_hint: vec![ReasonCount { reason: "no match".into(), count: 10 }],
            reason_codes: vec![ReasonCount { reason: "PREFIX_MATCH".into(), count: 40 }],
            lookups_per_s: vec![None, Some(1.5)],
            reports_per_s: vec![None, Some(2.5)],
        };
        let activity = NodeActivity {
            applied_index: 1,
            entries: 2,
            max_entries: 3,
            index_bytes: 4,
            snapshot_age_s: Some(5),
            disk_free_bytes: 6,
            has_lookups: true,
            last_minute: LastMinute { lookups_per_s: 1.5, reports_per_s: 2.5, latency: vec![1.0, 0.5] },
            last_hour,
            tokenizers: None,
        };
        let current = serde_json::to_string(&activity).unwrap();
        for example in examples("activity.json", current.as_bytes()) {
            let decoded: NodeActivity = serde_json::from_slice(&example).unwrap();
            assert_eq!(serde_json::to_string(&decoded).unwrap(), current);
        }
    }
}
