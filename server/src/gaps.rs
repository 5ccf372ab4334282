//! Samples lookups for *gaps*: a match ends at a block that the index lacks, although the replica holds a later block.
//! An engine extends only a prefix that it holds, so a gap is direct evidence of a lost entry.
//!
//! The gaps of a model are *notable* if they are frequent enough for a finding. Each node evaluates its own samples,
//! and shares the notable gaps with its peers.

use parking_lot::Mutex;
use prefixd_index::ReplicaDepth;
use prefixd_proto::live::ModelGaps;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// A node samples the first lookup in each interval of this length. This also bounds the memory of the samples.
const SAMPLE_INTERVAL_US: u64 = 50_000;
/// Maximum number of samples that wait for the next evaluation.
const QUEUE_LENGTH: usize = 64;
/// Time for which a sample counts.
const WINDOW: Duration = Duration::from_secs(60);
/// Gaps are notable only if at least this many of a model's samples have one.
const MIN_GAPS: u32 = 10;
/// Gaps are notable only if at least this share of a model's samples have one.
const MIN_SHARE: f64 = 0.05;
/// Time for which an evaluation is valid. Nodes repeat their evaluations every second.
const EVALUATION_TTL: Duration = Duration::from_secs(5);

/// A sampled lookup. Some replica holds at least one block of its prompt.
struct Sample {
    at: Instant,
    tenant: String,
    model: String,
    /// The replica whose gap costs the most blocks; `None` if no replica has a gap.
    gap: Option<ReplicaDepth>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ModelKey {
    tenant: String,
    model: String,
}

/// Notable gaps that some node has found.
struct Evaluation {
    gaps: ModelGaps,
    received_at: Instant,
}

/// The samples of the last [`WINDOW`].
struct Window {
    queue: mpsc::Receiver<Sample>,
    samples: VecDeque<Sample>,
}

/// The sampled lookups of this node, and the notable gaps of all nodes.
pub(crate) struct Gaps {
    /// Number of the interval of the latest sample.
    sampled_interval: AtomicU64,
    sender: mpsc::SyncSender<Sample>,
    window: Mutex<Window>,
    /// The latest evaluation of each model.
    notable: Mutex<BTreeMap<ModelKey, Evaluation>>,
}

impl Default for Gaps {
    fn default() -> Self {
        let (sender, queue) = mpsc::sync_channel(QUEUE_LENGTH);
        let window = Mutex::new(Window { queue, samples: VecDeque::new() });
        Self { sampled_interval: AtomicU64::new(0), sender, window, notable: Mutex::default() }
    }
}

impl Gaps {
    /// Claims the sample of the current interval. Returns false if another lookup has claimed it.
    pub(crate) fn try_claim_sample(&self, now_us: u64) -> bool {
        let interval = now_us / SAMPLE_INTERVAL_US;
        // The load keeps most lookups from writing to the shared cache line.
        self.sampled_interval.load(Ordering::Relaxed) != interval
            && self.sampled_interval.swap(interval, Ordering::Relaxed) != interval
    }

    /// Records a sampled lookup, without a lock. The sample is dropped if the queue is full.
    pub(crate) fn record(&self, tenant: &str, model: &str, depths: Vec<ReplicaDepth>, now: Instant) {
        let gaps = depths.into_iter().filter(ReplicaDepth::has_gap);
        let gap = gaps.max_by_key(|gap| gap.deepest_block - gap.matched_blocks);
        _ = self.sender.try_send(Sample { at: now, tenant: tenant.into(), model: model.into(), gap });
    }

    /// Forgets old samples and evaluations. Returns the notable gaps in this node's remaining samples.
    pub(crate) fn evaluate(&self, now: Instant) -> Vec<ModelGaps> {
        self.notable.lock().retain(|_, evaluation| now < evaluation.received_at + EVALUATION_TTL);
        let Window { queue, samples } = &mut *self.window.lock();
        samples.extend(queue.try_iter());
        samples.retain(|sample| now < sample.at + WINDOW);
        let mut by_model: BTreeMap<(&str, &str), Vec<&Sample>> = BTreeMap::new();
        for sample in samples.iter() {
            by_model.entry((&sample.tenant, &sample.model)).or_default().push(sample);
        }
        by_model.values().filter_map(|samples| summarize(samples)).filter(is_notable).collect()
    }

    /// Adds a result of [`Gaps::evaluate`], from this node or a peer, to [`Gaps::notable`].
    pub(crate) fn add_notable(&self, gaps: ModelGaps, now: Instant) {
        let key = ModelKey { tenant: gaps.tenant_id.clone(), model: gaps.model_id.clone() };
        self.notable.lock().insert(key, Evaluation { gaps, received_at: now });
    }

    /// The models in whose lookups any node finds notable gaps.
    pub(crate) fn notable(&self) -> Vec<ModelGaps> {
        self.notable.lock().values().map(|evaluation| evaluation.gaps.clone()).collect()
    }
}

/// Counts the samples of one model, and names the replica with the most gaps; `None` if no sample has a gap.
fn summarize(samples: &[&Sample]) -> Option<ModelGaps> {
    let Sample { tenant, model, .. } = samples.first()?;
    let mut gaps: Vec<&ReplicaDepth> = samples.iter().filter_map(|sample| sample.gap.as_ref()).collect();
    gaps.sort_by_key(|gap| &gap.replica);
    let by_replica = gaps.chunk_by(|a, b| a.replica == b.replica);
    let worst = by_replica.max_by_key(|gaps| gaps.len())?.first()?;
    Some(ModelGaps {
        tenant_id: tenant.clone(),
        model_id: model.clone(),
        lookups: samples.len() as u32,
        lookups_with_gap: gaps.len() as u32,
        replica_id: worst.replica.to_string(),
        is_registered: worst.is_registered,
    })
}

fn is_notable(gaps: &ModelGaps) -> bool {
    gaps.lookups_with_gap >= MIN_GAPS && f64::from(gaps.lookups_with_gap) >= MIN_SHARE * f64::from(gaps.lookups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_notable_while_they_are_frequent_and_recent() {
        for (with_gap, without_gap, notable_models) in [(0, 50, 0), (9, 0, 0), (10, 100, 1), (10, 200, 0)] {
            let gaps = Gaps::default();
            let now = Instant::now();
            let mut notable = Vec::new();
            for sample in 0..with_gap + without_gap {
                let matched_blocks = if sample < with_gap { 0 } else { 5 };
                let depth =
                    ReplicaDepth { replica: "r".into(), is_registered: false, matched_blocks, deepest_block: 5 };
                gaps.record("t", "m", vec![depth], now);
                notable = gaps.evaluate(now);
            }
            assert_eq!(notable.len(), notable_models, "{with_gap} with a gap, {without_gap} without");
            assert_eq!(gaps.evaluate(now + WINDOW), []);
        }
    }
}
