//! Samples the lookups of a node, for the [findings about its traffic](crate::advice::traffic). Each node evaluates its
//! own samples, and shares the findings with its peers.
//!
//! A lookup has a *gap* if a match ends at a block that the index lacks, although the replica holds a later block. An
//! engine extends only a prefix that it holds, so a gap is direct evidence of a lost entry.

use parking_lot::Mutex;
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_index::{Gate, LookupRequest, PromptDepths, ReplicaDepth};
use prefixd_proto::finding::Finding;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// A node samples one lookup in this time, on average. This also bounds the memory of the samples.
const SAMPLE_INTERVAL_US: u64 = 50_000;
/// Number of consecutive lookups that are sampled after a pause, so that a single burst suffices for a finding.
const BURST: u64 = 10;
/// Maximum number of samples that wait for the next evaluation.
const QUEUE_LENGTH: usize = 64;
/// Time for which a finding is valid. Nodes repeat their evaluations every second.
const FINDING_TTL: Duration = Duration::from_secs(5);

/// The names in a lookup.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LookupNames {
    pub(crate) tenant: String,
    pub(crate) model: String,
    pub(crate) scheme: String,
    pub(crate) adapter: String,
}

impl LookupNames {
    /// Returns a lookup with these names and no prompt.
    pub(crate) fn request(&self) -> LookupRequest<'_, &[u8]> {
        let Self { tenant, model, scheme, adapter } = self;
        LookupRequest { tenant, model, scheme, adapter, ..LookupRequest::default() }
    }
}

/// A sampled lookup.
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) names: LookupNames,
    /// The gate that refused a PREFIX_MATCH.
    pub(crate) gate: Option<Gate>,
    /// Length of the prompt; 1 if it is unknown.
    pub(crate) tokens: f64,
    /// Share of the prompt in the longest match, even if that match gave no hint.
    pub(crate) matched_share: f64,
    /// The replica whose gap costs the most blocks; `None` if no replica has a gap.
    pub(crate) gap: Option<ReplicaDepth>,
    /// Hash of the prompt's last block, for each block size.
    pub(crate) last_hashes: Vec<Vec<u8>>,
    /// True once an evaluation has found one of `last_hashes` in the index.
    pub(crate) was_indexed: bool,
}

impl Sample {
    pub(crate) fn new<B>(
        request: &LookupRequest<'_, B>,
        tokens: i32,
        gate: Option<Gate>,
        depths: PromptDepths,
    ) -> Self {
        let bounded = |name: &str| name[..name.floor_char_boundary(MAX_ID_BYTES)].to_owned();
        let [tenant, model, scheme, adapter] =
            [request.tenant, request.model, request.scheme, request.adapter].map(bounded);
        let gaps = depths.replicas.into_iter().filter(ReplicaDepth::has_gap);
        Self {
            at: Instant::now(),
            names: LookupNames { tenant, model, scheme, adapter },
            gate,
            tokens: tokens.max(1).into(),
            matched_share: depths.matched_share,
            gap: gaps.max_by_key(|gap| gap.deepest_block - gap.matched_blocks),
            last_hashes: depths.last_hashes,
            was_indexed: false,
        }
    }
}

/// The new samples of this node, and the findings in the samples of all nodes.
pub(crate) struct LookupSamples {
    /// Cluster time from which the next lookup is sampled.
    due_us: AtomicU64,
    sender: mpsc::SyncSender<Sample>,
    queue: Mutex<mpsc::Receiver<Sample>>,
    /// The latest finding with each code, and its time.
    findings: Mutex<BTreeMap<String, (Finding, Instant)>>,
}

impl Default for LookupSamples {
    fn default() -> Self {
        let (sender, queue) = mpsc::sync_channel(QUEUE_LENGTH);
        Self { due_us: AtomicU64::new(0), sender, queue: Mutex::new(queue), findings: Mutex::default() }
    }
}

impl LookupSamples {
    /// Claims the next sample. Returns false if none is due.
    pub(crate) fn try_claim(&self, now_us: u64) -> bool {
        let earliest_us = now_us.saturating_sub(BURST * SAMPLE_INTERVAL_US);
        let claim = |due_us: u64| (due_us <= now_us).then(|| due_us.max(earliest_us) + SAMPLE_INTERVAL_US);
        self.due_us.fetch_update(Ordering::Relaxed, Ordering::Relaxed, claim).is_ok()
    }

    /// Queues a sample, without a lock. The sample is dropped if the queue is full.
    pub(crate) fn record(&self, sample: Sample) {
        _ = self.sender.try_send(sample);
    }

    /// Removes and returns the queued samples.
    pub(crate) fn take(&self) -> Vec<Sample> {
        self.queue.lock().try_iter().collect()
    }

    /// Adds a finding of this node or of a peer.
    pub(crate) fn add_finding(&self, finding: Finding) {
        self.findings.lock().insert(finding.code.name.to_string(), (finding, Instant::now()));
    }

    /// Returns the findings that are still valid.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = self.findings.lock();
        findings.retain(|_, (_, added_at)| added_at.elapsed() < FINDING_TTL);
        findings.values().map(|(finding, _)| finding.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_the_queue_and_the_names_of_samples_are_bounded() {
        let samples = LookupSamples::default();
        let claims = |now_us: u64| (0..100).filter(|_| samples.try_claim(now_us)).count();
        assert_eq!([60_000_000, 60_049_999, 60_050_000].map(claims), [11, 0, 1]);

        let names = |name: &str| LookupNames {
            tenant: name.into(),
            model: name.into(),
            scheme: name.into(),
            adapter: name.into(),
        };
        let kept = "x".repeat(MAX_ID_BYTES - 1);
        let long = names(&format!("{kept}é"));
        for _ in 0..100 {
            samples.record(Sample::new(&long.request(), 1, None, PromptDepths::default()));
        }
        let queued = samples.take();
        assert_eq!(queued.len(), 64);
        assert_eq!(queued[0].names, names(&kept));
    }
}
