//! Samples and counts the lookups of a node, for the [findings about its traffic](crate::advice::traffic). Each node
//! evaluates its own samples, and shares the findings and its totals with its peers.
//!
//! A lookup has a *gap* if a match ends at a block that the index lacks, although the replica holds a later block. An
//! engine extends only a prefix that it holds, so a gap is direct evidence of a lost entry.

use crate::engine_counters::Increase;
use parking_lot::Mutex;
use prefixd_index::delta::CacheCounters;
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_index::{Gate, LookupRequest, PromptDepths, ReplicaDepth};
use prefixd_proto::finding::Finding;
use prefixd_proto::live::ModelLookups;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Number of lookups that are sampled after each evaluation. They are consecutive, so that the samples show the prompts
/// that arrive together.
const SAMPLES_PER_EVALUATION: usize = 20;
/// Maximum number of models whose lookups are counted at a time.
const MAX_COUNTED_MODELS: usize = 4_096;
/// Time for which the findings and totals of a node are valid. Nodes repeat their evaluations every second.
const EVALUATION_TTL: Duration = Duration::from_secs(5);

/// Returns the key of a tenant and model, which is the same on all nodes.
pub(crate) fn model_key(tenant: &str, model: &str) -> u64 {
    xxh3_64_with_seed(model.as_bytes(), xxh3_64(tenant.as_bytes()))
}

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
    /// Number of lookups that the sample stands for. Its evaluation sets it.
    pub(crate) weight: f64,
    /// Share of the prompt in the longest match, even if that match gave no hint.
    pub(crate) matched_share: f64,
    /// Hash of the last block of that match; empty without a match.
    pub(crate) last_matched_hash: Vec<u8>,
    /// Hash of the block after that match; empty if there is none.
    pub(crate) first_missing_hash: Vec<u8>,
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
            weight: 1.0,
            matched_share: depths.matched_share,
            last_matched_hash: depths.last_matched_hash,
            first_missing_hash: depths.first_missing_hash,
            gap: gaps.max_by_key(|gap| gap.deepest_block - gap.matched_blocks),
            last_hashes: depths.last_hashes,
            was_indexed: false,
        }
    }

    /// True for a call of Choose that has found no engine, and therefore no hash scheme.
    pub(crate) fn is_without_engine(&self) -> bool {
        self.names.scheme.is_empty() && matches!(self.gate, Some(Gate::UnknownTenant | Gate::UnknownModel))
    }
}

/// Prompt tokens of one model in some time.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct TokenCounts {
    /// The tokens that were looked up on this node.
    pub(crate) asked: u64,
    /// The part of `asked` that an engine has cached according to the index.
    pub(crate) predicted: u64,
    /// The part of `predicted` for which an engine was recommended.
    pub(crate) hinted: u64,
    /// The counts of all engines.
    pub(crate) engines: CacheCounters,
}

/// The tokens of one lookup or choice. See [`TokenCounts`].
#[derive(Copy, Clone, Debug)]
pub(crate) struct Prediction {
    pub(crate) asked: u64,
    pub(crate) predicted: u64,
    hinted: u64,
}

impl Prediction {
    /// `refused` is the longest match that a threshold kept from being a hint. A negative count is taken as 0, and no
    /// match exceeds the prompt.
    pub(crate) fn new(asked: i32, hinted: i32, refused: i32) -> Self {
        let within_prompt = |tokens: i32| u64::try_from(tokens.min(asked)).unwrap_or(0);
        Self {
            asked: within_prompt(asked),
            predicted: within_prompt(hinted.max(refused)),
            hinted: within_prompt(hinted),
        }
    }
}

/// The counters of the lookups in [`TokenCounts`].
#[derive(Default)]
struct LookupTokens {
    asked: AtomicU64,
    predicted: AtomicU64,
    hinted: AtomicU64,
}

/// The input of an evaluation.
#[derive(Default)]
pub(crate) struct Observations {
    /// The samples since the previous evaluation.
    pub(crate) samples: Vec<Sample>,
    /// The counts since the previous evaluation, by [`model_key`].
    pub(crate) counts: HashMap<u64, TokenCounts>,
    /// The latest totals of the peers.
    pub(crate) peer_totals: Vec<ModelLookups>,
    /// True if the engines' counts may lack tokens.
    pub(crate) is_incomplete: bool,
}

/// The result of an evaluation, which a node shares with its peers.
pub(crate) struct Evaluation {
    pub(crate) findings: Vec<Finding>,
    pub(crate) totals: Vec<ModelLookups>,
}

/// What this node has observed since its last evaluation, and the results of all nodes.
pub(crate) struct LookupSamples {
    /// Number of lookups that are still to be sampled.
    open_samples: AtomicU64,
    sender: mpsc::SyncSender<Sample>,
    queue: Mutex<mpsc::Receiver<Sample>>,
    /// Prompt tokens of the lookups, by [`model_key`].
    lookup_tokens: papaya::HashMap<u64, LookupTokens>,
    /// Increases of the engines' counters, by [`model_key`].
    engine_tokens: Mutex<HashMap<u64, CacheCounters>>,
    /// True if one of these increases is incomplete.
    is_incomplete: AtomicBool,
    /// The latest totals of each peer, and their time.
    peer_totals: Mutex<BTreeMap<u64, (Vec<ModelLookups>, Instant)>>,
    /// The latest finding with each code, and its time.
    findings: Mutex<BTreeMap<String, (Finding, Instant)>>,
}

impl Default for LookupSamples {
    fn default() -> Self {
        let (sender, queue) = mpsc::sync_channel(SAMPLES_PER_EVALUATION);
        Self {
            open_samples: AtomicU64::new(SAMPLES_PER_EVALUATION as u64),
            sender,
            queue: Mutex::new(queue),
            lookup_tokens: papaya::HashMap::new(),
            engine_tokens: Mutex::default(),
            is_incomplete: AtomicBool::new(false),
            peer_totals: Mutex::default(),
            findings: Mutex::default(),
        }
    }
}

impl LookupSamples {
    /// Counts the tokens of a lookup, without a lock.
    pub(crate) fn count_lookup(&self, tenant: &str, model: &str, prediction: Prediction) {
        let key = model_key(tenant, model);
        let models = self.lookup_tokens.pin();
        let counters = match models.get(&key) {
            Some(counters) => counters,
            None if models.len() < MAX_COUNTED_MODELS => models.get_or_insert_with(key, LookupTokens::default),
            None => return,
        };
        counters.asked.fetch_add(prediction.asked, Relaxed);
        counters.predicted.fetch_add(prediction.predicted, Relaxed);
        counters.hinted.fetch_add(prediction.hinted, Relaxed);
    }

    /// Adds an increase of the counters of a registered engine.
    pub(crate) fn count_engine_tokens(&self, tenant: &str, model: &str, increase: Increase) {
        self.is_incomplete.fetch_or(increase.is_incomplete, Relaxed);
        self.engine_tokens.lock().entry(model_key(tenant, model)).or_default().add(increase.tokens);
    }

    /// Claims the next sample. Returns false if none is due.
    pub(crate) fn try_claim(&self) -> bool {
        self.open_samples.try_update(Relaxed, Relaxed, |open| open.checked_sub(1)).is_ok()
    }

    /// Queues a sample, without a lock. The sample is dropped if the queue is full.
    pub(crate) fn record(&self, sample: Sample) {
        _ = self.sender.try_send(sample);
    }

    /// Removes and returns the input of the next evaluation.
    pub(crate) fn take(&self) -> Observations {
        let samples = self.queue.lock().try_iter().collect();
        self.open_samples.store(SAMPLES_PER_EVALUATION as u64, Relaxed);

        let mut counts: HashMap<u64, TokenCounts> = HashMap::new();
        for (key, engines) in self.engine_tokens.lock().drain() {
            counts.entry(key).or_default().engines = engines;
        }
        let models = self.lookup_tokens.pin();
        for (key, counters) in &models {
            let asked = counters.asked.swap(0, Relaxed);
            if asked == 0 {
                models.remove(key);
                continue;
            }
            let counts = counts.entry(*key).or_default();
            counts.asked = asked;
            counts.predicted = counters.predicted.swap(0, Relaxed);
            counts.hinted = counters.hinted.swap(0, Relaxed);
        }

        let mut peers = self.peer_totals.lock();
        peers.retain(|_, (_, added_at)| added_at.elapsed() < EVALUATION_TTL);
        let peer_totals = peers.values().flat_map(|(totals, _)| totals).copied().collect();
        Observations { samples, counts, peer_totals, is_incomplete: self.is_incomplete.swap(false, Relaxed) }
    }

    /// Replaces the totals of a peer.
    pub(crate) fn set_peer_totals(&self, member: u64, totals: Vec<ModelLookups>) {
        self.peer_totals.lock().insert(member, (totals, Instant::now()));
    }

    /// Adds a finding of this node or of a peer.
    pub(crate) fn add_finding(&self, finding: Finding) {
        self.findings.lock().insert(finding.code.name.to_string(), (finding, Instant::now()));
    }

    /// Returns the findings that are still valid.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = self.findings.lock();
        findings.retain(|_, (_, added_at)| added_at.elapsed() < EVALUATION_TTL);
        findings.values().map(|(finding, _)| finding.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_the_queue_and_the_names_of_samples_are_bounded() {
        let samples = LookupSamples::default();
        for _ in 0..2 {
            assert_eq!((0..100).filter(|_| samples.try_claim()).count(), 20);
            samples.take();
        }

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
        let queued = samples.take().samples;
        assert_eq!(queued.len(), 20);
        assert_eq!(queued[0].names, names(&kept));
    }

    #[test]
    fn each_token_is_counted_once_and_idle_models_make_room() {
        let samples = LookupSamples::default();
        for tenant in 0..2 * MAX_COUNTED_MODELS {
            samples.count_lookup(&tenant.to_string(), "m", Prediction::new(1, 0, 0));
        }
        assert_eq!(samples.take().counts.len(), MAX_COUNTED_MODELS);
        assert!(samples.take().counts.is_empty());
        samples.count_lookup("new", "m", Prediction::new(3, 0, 9));
        samples.count_lookup("new", "m", Prediction::new(4, 2, 0));
        let counts = samples.take().counts[&model_key("new", "m")];
        assert_eq!((counts.asked, counts.predicted, counts.hinted), (7, 5, 2));
    }
}
