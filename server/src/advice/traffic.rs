//! Findings in the [sampled lookups](crate::lookup_samples) of the last minute. They answer three questions:
//!
//! 1. Do most lookups name something that no producer reports?
//! 2. Do matches often end at a block that the index has lost?
//! 3. Do the engines find far more or far less in their caches than the lookups find in the index?

use crate::advice::hit_rates::{self, Disagreement, HitRates};
use crate::advice::lookup::{QUOTA_FIX, REGISTERED_GAP_FIX, UNREGISTERED_GAP_FIX};
use crate::finding_codes as codes;
use crate::lookup_samples::{Evaluation, LookupNames, Observations, Sample, TokenCounts, model_key};
use prefixd_index::delta::CacheCounters;
use prefixd_index::engine::{EngineStatus, Registration, ReplicaId};
use prefixd_index::{Gate, LookupRequest, LookupScratch, MatchRule, View};
use prefixd_proto::finding::{Finding, Severity};
use prefixd_proto::live::ModelLookups;
use prefixd_raft::producer_names::{describe, list, shorten};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

/// Time for which a sample counts.
const WINDOW: Duration = Duration::from_secs(60);
/// A finding needs at least this many samples that show its problem.
const MIN_SAMPLES: usize = 10;
/// Maximum size of [`Traffic::ever_reported`].
const MAX_EVER_REPORTED: usize = 16_384;
/// Gaps are a finding if at least this share of a model's samples with a known block have one.
const MIN_GAP_SHARE: f64 = 0.05;
/// Largest difference between the hit rates of the engines and of the lookups that is normal.
const HIT_RATE_TOLERANCE: f64 = 0.3;
/// Time after a lookup within which an engine usually computes and reports the prompt.
const REPORT_TIME: Duration = Duration::from_secs(10);
/// Gateways and producers compute the same hashes if at least this share of the prompts appear in the index.
const MIN_INDEXED_SHARE: f64 = 0.5;
/// Older stats and heartbeats of engines are ignored.
const MAX_STATS_AGE_US: u64 = 30_000_000;

/// The likely causes of engines that find less than the lookups, with the next step.
const UNFOLLOWED_HINTS_FIX: &str = "the likely causes are that the gateway doesn't name the engines by their replica ids, \
    ignores the lookups or omits the header x-data-parallel-rank, or that overloaded engines evict the prompts of waiting \
    requests: compare the gateway's list of engines with `prefixd ctl replicas`";

/// The recent samples and counts of one node.
#[derive(Default)]
pub(crate) struct Traffic {
    samples: Vec<Sample>,
    /// The counts of each evaluation in the last two windows, and its time.
    counts: Vec<(Instant, HashMap<u64, TokenCounts>)>,
    /// Names that have had a producer since this node started. If such a name has no producer now, its engines are
    /// assumed to be scaled to zero, and its lookups don't count toward the finding `names_unknown`.
    ever_reported: HashSet<LookupNames>,
    /// Number of replicas when the names of all engines were last added to `ever_reported`.
    replica_count: u64,
    scratch: LookupScratch,
}

/// The samples of one tenant and model.
struct ModelSamples<'a> {
    tenant: &'a str,
    model: &'a str,
    samples: Vec<&'a Sample>,
}

impl Traffic {
    /// Adds new observations, forgets old ones, and evaluates the rest. `now_us` is the cluster time.
    pub(crate) fn evaluate(&mut self, new: Observations, view: &View, now_us: u64, now: Instant) -> Evaluation {
        let Observations { mut samples, counts, peer_totals, .. } = new;
        hit_rates::set_weights(&mut samples, &counts);
        self.counts.push((now, counts));
        self.counts.retain(|(at, _)| now < *at + 2 * WINDOW);
        // With a quota of 0, the operator has decided that a tenant's lookups miss.
        self.samples.extend(samples.into_iter().filter(|sample| view.full_quota(&sample.names.tenant) != Some(0)));
        self.samples.retain(|sample| now < sample.at + WINDOW);
        self.update_from_index(view, now_us);
        let moved_models = self.moved_models(view, now_us);

        let mut reported_models = HashSet::new();
        if self.samples.iter().any(Sample::is_without_engine) {
            reported_models.extend(self.ever_reported.iter().map(|names| (&names.tenant, &names.model)));
        }
        let mut unknown = Vec::new();
        let mut models = BTreeMap::new();
        for sample in &self.samples {
            let LookupNames { tenant, model, .. } = &sample.names;
            let has_moved = sample.gate == Some(Gate::UnknownTenant) && moved_models.contains(model);
            if self.ever_reported.contains(&sample.names) && !has_moved {
                let empty = ModelSamples { tenant, model, samples: Vec::new() };
                models.entry((tenant, model)).or_insert(empty).samples.push(sample);
            } else if has_moved || !sample.is_without_engine() || !reported_models.contains(&(tenant, model)) {
                unknown.push(&sample.names);
            }
        }
        let models: Vec<_> = models.into_values().collect();

        let mut findings = Vec::from_iter(majority_unknown(&unknown, self.samples.len(), view));
        findings.extend(missing_blocks(&models));

        let mut totals = Vec::new();
        let mut missed_hits = None;
        for model in &models {
            let key = model_key(model.tenant, model.model);
            let [counts, earlier] = self.sum_counts(key, now);
            let engine_count = view.replica_stats(model.tenant, model.model).len();
            let mut lookups = hit_rates::summarize(key, &model.samples, counts, engine_count);
            lookups.asked_earlier = earlier.asked as f64;
            totals.push(lookups);
            for of_peer in peer_totals.iter().filter(|of_peer| of_peer.key == key) {
                hit_rates::add(&mut lookups, of_peer);
            }
            if missed_hits.is_none() {
                // SGLang counts a request at its end, so an earlier surplus of lookups may be in the engines' counts.
                let late_tokens = (lookups.asked_earlier - earlier.engines.queried_tokens as f64).max(0.0);
                let reported = model.hit_rates(view, now_us);
                let rates = HitRates::of(lookups.asked, lookups.found, counts.engines, &reported);
                let fix = model
                    .disagreement(&lookups, counts, late_tokens, view)
                    .or_else(|| model.unindexed(&reported, view, now).filter(|_| rates.measured > rates.predicted));
                missed_hits = fix.map(|fix| model.missed_hits(rates, fix));
            }
        }
        findings.extend(missed_hits);
        Evaluation { findings, totals }
    }

    /// Returns the counts of a model in the current window, and in the window before.
    fn sum_counts(&self, key: u64, now: Instant) -> [TokenCounts; 2] {
        let mut totals = [TokenCounts::default(); 2];
        for (at, by_model) in &self.counts {
            let Some(counts) = by_model.get(&key) else { continue };
            let total = &mut totals[usize::from(now >= *at + WINDOW)];
            total.asked += counts.asked;
            total.predicted += counts.predicted;
            total.hinted += counts.hinted;
            total.engines.add(counts.engines);
        }
        totals
    }

    /// Returns the models whose engines are busy under a tenant that no lookup names. If the tenant of their lookups
    /// has lost its producers, these were renamed rather than scaled to zero.
    fn moved_models(&self, view: &View, now_us: u64) -> HashSet<String> {
        if self.samples.iter().all(|sample| sample.gate != Some(Gate::UnknownTenant)) {
            return HashSet::new();
        }
        let tenants: HashSet<_> = self.samples.iter().map(|sample| &sample.names.tenant).collect();
        let mut models = HashSet::new();
        for (id, heartbeat) in view.heartbeats() {
            let is_busy = heartbeat.stored_blocks > 0 && now_us.saturating_sub(heartbeat.at_us) < MAX_STATS_AGE_US;
            if is_busy && !tenants.contains(&id.tenant) {
                models.insert(id.model);
            }
        }
        models
    }

    /// Records which of the sampled names and prompts the index has by now.
    fn update_from_index(&mut self, view: &View, now_us: u64) {
        if self.ever_reported.len() >= MAX_EVER_REPORTED {
            self.ever_reported.clear();
        }
        if self.replica_count != view.replica_count() {
            self.replica_count = view.replica_count();
            for summary in view.engines() {
                let Registration { id, info, .. } = summary.engine.registration;
                let adapter = String::new();
                self.ever_reported.insert(LookupNames {
                    tenant: id.tenant,
                    model: id.model,
                    scheme: info.scheme,
                    adapter,
                });
            }
        }
        for sample in &mut self.samples {
            let names = sample.names.request();
            if !self.ever_reported.contains(&sample.names) && view.unknown_name(&names).is_none() {
                self.ever_reported.insert(sample.names.clone());
            }
            let is_in_index = |prefix_hash: &Vec<u8>| {
                let request = LookupRequest { prefix_hash, ..names };
                view.matches(&request, MatchRule::default(), None, now_us, &mut self.scratch, |holders| {
                    holders.iter().next().is_some()
                })
            };
            sample.was_indexed = sample.was_indexed || sample.last_hashes.iter().any(is_in_index);
        }
    }
}

/// Reports the most frequent of the `unknown` names, if these are the majority of all samples.
fn majority_unknown(unknown: &[&LookupNames], all_samples: usize, view: &View) -> Option<Finding> {
    if unknown.len() < MIN_SAMPLES || unknown.len() <= all_samples / 2 {
        return None;
    }
    let names = most_frequent(unknown.iter().copied())?;
    let count = unknown.iter().filter(|other| **other == names).count();
    unknown_name(&format!("{count} of {all_samples} sampled lookups"), &names.request(), view)
}

/// Reports that an extension serves requests as a tenant without producers, while other tenants have producers.
/// `subject` names these requests.
pub fn unknown_tenant(subject: &str, tenant: &str, view: &View) -> Option<Finding> {
    if view.has_tenant(tenant) {
        return None;
    }
    unknown_name(subject, &LookupRequest { tenant, ..LookupRequest::default() }, view)
}

/// Shows the unknown name of a request beside the names that producers report; `None` if they report none.
fn unknown_name(subject: &str, request: &LookupRequest<'_, &[u8]>, view: &View) -> Option<Finding> {
    let gate = view.unknown_name(request)?;
    let known = view.reported_names(request, gate);
    if known.is_empty() {
        return None;
    }
    let (kind, name) = match gate {
        Gate::UnknownTenant => ("tenant", request.tenant),
        Gate::UnknownModel => ("model", request.model),
        Gate::UnknownHashScheme => ("hash scheme", request.scheme),
        _ => ("adapter", request.adapter),
    };
    let known = list(&known, |name| format!("{:?}", shorten(name)));
    let mut problem = format!("{subject} name the {kind} {:?}, but producers report only {known}", shorten(name));
    if gate != Gate::UnknownTenant {
        problem += &format!(" for the tenant {:?}", shorten(request.tenant));
    }
    let mut fix = format!("use the same {kind} in the gateway and in the sidecars, or start the missing engines");
    if view.full_quota(request.tenant).is_some() {
        fix += "; the tenant's full quota may also have evicted their entries";
    }
    Some(Finding::new(Severity::Degraded, codes::NAMES_UNKNOWN, problem, fix))
}

/// Names the replicas whose matches often end at a block that the index has lost.
fn missing_blocks(models: &[ModelSamples<'_>]) -> Option<Finding> {
    let mut affected = Vec::new();
    let mut fix = REGISTERED_GAP_FIX;
    for model in models {
        let gaps: Vec<_> = model.samples.iter().filter_map(|sample| sample.gap.as_ref()).collect();
        let lookups = model.samples.iter().filter(|sample| sample.matched_share > 0.0 || sample.gap.is_some()).count();
        if gaps.len() < MIN_SAMPLES || (gaps.len() as f64) < MIN_GAP_SHARE * lookups as f64 {
            continue;
        }
        let (replica, is_registered) = most_frequent(gaps.iter().map(|gap| (&gap.replica, gap.is_registered)))?;
        let replica = describe(&model.replica_id(replica));
        affected.push(format!("{} of {lookups} sampled lookups, most often for {replica}", gaps.len()));
        if !is_registered {
            fix = UNREGISTERED_GAP_FIX;
        }
    }
    if affected.is_empty() {
        return None;
    }
    let replicas = list(&affected, String::clone);
    let problem = format!("matches end at a missing block, although the index has later blocks: {replicas}");
    Some(Finding::new(Severity::Degraded, codes::BLOCKS_MISSING, problem, fix))
}

impl ModelSamples<'_> {
    fn replica_id(&self, replica: &str) -> ReplicaId {
        ReplicaId { tenant: self.tenant.into(), model: self.model.into(), replica: replica.into() }
    }

    /// Returns the likely causes if the `lookups` on all nodes [disagree](hit_rates) with the engines' counters.
    fn disagreement(
        &self,
        lookups: &ModelLookups,
        counts: TokenCounts,
        late_tokens: f64,
        view: &View,
    ) -> Option<String> {
        Some(match hit_rates::compare(lookups, counts.engines, late_tokens)? {
            Disagreement::EnginesFindMore => likely_causes(&self.samples, view.full_quota(self.tenant).is_some()),
            Disagreement::LookupsFindMore => UNFOLLOWED_HINTS_FIX.to_owned(),
        })
    }

    fn missed_hits(&self, rates: HitRates, fix: String) -> Finding {
        let problem = format!(
            "lookups of tenant {:?} and model {:?} find {:.0}% of their tokens, but the engines have a hit rate of {:.0}%",
            shorten(self.tenant),
            shorten(self.model),
            rates.predicted.unwrap_or(0.0) * 100.0,
            rates.measured.unwrap_or(0.0) * 100.0
        );
        Finding::new(Severity::Degraded, codes::HITS_MISSED, problem, fix)
    }

    /// Returns the likely causes if the `reported` hit rates are far above that of the lookups, and the index evidently
    /// lacks the gateway's own prompts: they don't appear after their lookups, or the quota is full. This needs no
    /// counters, and holds however many clients bypass the gateway.
    fn unindexed(&self, reported: &[f64], view: &View, now: Instant) -> Option<String> {
        let mut samples = self.samples.clone();
        samples.retain(|sample| sample.at + REPORT_TIME <= now && sample.gate != Some(Gate::NoFullBlock));
        let indexed = samples.iter().filter(|sample| sample.was_indexed).count();
        let are_prompts_indexed = indexed as f64 >= MIN_INDEXED_SHARE * samples.len() as f64;
        let is_quota_full = view.full_quota(self.tenant).is_some();
        if samples.len() < MIN_SAMPLES || (are_prompts_indexed && !is_quota_full) {
            return None;
        }

        let tokens: f64 = samples.iter().map(|sample| sample.tokens).sum();
        let matched_tokens: f64 = samples.iter().map(|sample| sample.matched_share * sample.tokens).sum();
        // Producers also report 0 for an idle engine.
        let of_busy_engines: Vec<f64> = reported.iter().copied().filter(|rate| *rate > 0.0).collect();
        let rates = HitRates::of(tokens, matched_tokens, CacheCounters::default(), &of_busy_engines);
        (rates.measured? - rates.predicted? > HIT_RATE_TOLERANCE).then(|| likely_causes(&samples, is_quota_full))
    }

    /// Returns the current hit rate of each active engine, up to 1.
    fn hit_rates(&self, view: &View, now_us: u64) -> Vec<f64> {
        let mut rates = Vec::new();
        for reported in view.replica_stats(self.tenant, self.model) {
            let id = self.replica_id(&reported.replica);
            let is_active = view.engine(&id).is_none_or(|engine| engine.state.status == EngineStatus::Active);
            let is_recent = now_us.saturating_sub(reported.reported_us) < MAX_STATS_AGE_US;
            if is_active && is_recent {
                rates.push(reported.stats.hit_rate.min(1.0).into());
            }
        }
        rates
    }
}

/// Lists the likely causes of lookups that miss cached prompts, with the next step.
fn likely_causes(samples: &[&Sample], is_quota_full: bool) -> String {
    let next_step = "pass such a lookup to `prefixd lookup --explain`";
    let refusal =
        most_frequent(samples.iter().map(|sample| sample.gate.filter(|_| sample.last_hashes.is_empty()))).flatten();
    let windows = "that the model has only sliding windows, and vLLM runs without --disable-sliding-window";
    let lacks_entries = matches!(
        refusal,
        Some(Gate::EmptyIndex | Gate::UnknownTenant | Gate::UnknownModel | Gate::UnknownHashScheme | Gate::NoMatch)
    );
    if is_quota_full {
        format!("the tenant has reached its quota, which is the likely cause: {QUOTA_FIX}")
    } else if lacks_entries {
        format!(
            "the producers report no blocks; the likely causes are that they receive no events, or {windows}: run \
             `prefixd sidecar --check`"
        )
    } else if let Some(gate) = refusal {
        format!("the gate {} refuses most of these lookups: {next_step}", gate.as_str())
    } else {
        format!(
            "the likely causes are that the gateway uses another chat template, tokenizer, cache salt, adapter or \
             block size than the engines, that its lookups lack the images, that the producers lose events, that the \
             TTL is too short, or {windows}: {next_step}"
        )
    }
}

fn most_frequent<T: Ord>(items: impl Iterator<Item = T>) -> Option<T> {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    for item in items {
        *counts.entry(item).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(item, _)| item)
}
