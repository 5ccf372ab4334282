//! Attributes the computed tokens of a request to causes, by comparing its prompt with earlier prompts.
//!
//! A prompt consists of these consecutive ranges, each of which may be empty: cached; cached on another engine;
//! evicted; rendered differently by the template; sent before, but after a change by the client; new.

#[cfg(test)]
mod tests;

use crate::journal::cache_model::CacheModel;
use crate::journal::changes::{self, EarlierPrompts};
use crate::journal::evidence::{Evidence, Outline};
use crate::journal::record::{Cause, Computed, Pattern, RequestRecord, format_us};
use crate::journal::round_robin::RoundRobin;
use crate::request::prompt::Section;
use lru::LruCache;
use serde::{Deserialize, Serialize};
use std::hash::Hash;
use xxhash_rust::xxh3::xxh3_64;

/// Memory of a prefix in its table, and of a copy in [`RoundRobin`].
const PREFIX_BYTES: usize = 104;
const COPY_BYTES: usize = 72;
/// Maximum number of replicas with a model of their cache.
const MAX_REPLICAS: usize = 4_096;
/// Tokens at the end of a prompt that open the answer, and that its next turn may lack.
const VOLATILE_TOKENS: u32 = 32;
/// Upper bound for the block size of an engine that doesn't report it, in tokens.
const UNKNOWN_BLOCK_TOKENS: u32 = 128;
/// A token position estimated from a byte offset may be off by the position divided by this value.
const ESTIMATE_ERROR: u32 = 5;
/// Factor by which the tokens for each byte may differ between the parts of a prompt.
const MAX_DENSITY_RATIO: u32 = 3;
/// Time after a first token in which the index may lack the blocks of its prompt.
const EVENT_DELAY_US: u64 = 2_000_000;

/// The prompts that all nodes have recently sent to engines.
pub(super) struct PromptHistory {
    prefixes: LruCache<u64, Prefix>,
    max_prefixes: usize,
    earlier: EarlierPrompts,
    /// By the hash of the replica's key.
    caches: LruCache<u32, CacheModel>,
    /// Its pools are given by [`Outline::scope`] and model.
    round_robin: RoundRobin,
}

/// A prefix of an earlier prompt.
#[derive(Copy, Clone)]
struct Prefix {
    /// When its first request got its first token, and when its latest request ended.
    first_us: u64,
    used_us: u64,
    /// Hash of the key of the replica that received it last.
    replica: u32,
    /// Its tokens if a prompt has ended here, and else 0.
    tokens: u32,
    /// The part of `tokens` that is estimated, because the turn was neither tokenized nor counted by its engine.
    estimated_tokens: u32,
    /// A bit for each replica that would have it under round-robin.
    round_robin: u64,
}

/// Estimated cache hits of a prompt under other setups, and its unconfirmed hits, in tokens.
#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Estimates {
    pub(super) round_robin: u32,
    /// Evicted tokens that twice the cache would have kept.
    pub(super) saved_by_twice_the_cache: u32,
    /// Tokens that count as cached, although neither the response nor KV events confirm it.
    pub(super) unconfirmed: u32,
    /// True if the turn has added a system message, which some templates move to the front.
    pub(super) has_late_system_message: bool,
}

/// The longest prefix that a prompt shares with an earlier prompt.
struct SharedPrefix {
    prefixes: Vec<Prefix>,
    bytes: u32,
    tokens: u32,
    /// True if an earlier prompt ended there, so that `tokens` is no estimate.
    is_whole_prompt: bool,
    prompt_bytes: u32,
    prompt_tokens: u32,
}

impl SharedPrefix {
    /// The largest likely error of `tokens`.
    fn uncertain_tokens(&self) -> u32 {
        match self.prefixes.last() {
            Some(last) if self.is_whole_prompt => last.estimated_tokens,
            _ => self.tokens / ESTIMATE_ERROR,
        }
    }

    /// Converts a position in the prompt's text to one in its tokens.
    fn tokens_at(&self, bytes: u32) -> u32 {
        if bytes <= self.bytes {
            return scale(self.tokens, bytes, self.bytes);
        }
        self.tokens
            + scale(self.prompt_tokens - self.tokens, bytes - self.bytes, self.prompt_bytes.saturating_sub(self.bytes))
    }
}

/// Assigns consecutive ranges of a prompt to causes.
struct Ranges {
    position: u32,
    computed: Vec<Computed>,
}

impl Ranges {
    fn extend_to(&mut self, end: u32, cause: Cause, pattern: Option<Pattern>, detail: String) {
        self.computed.push(Computed { cause, tokens: end.saturating_sub(self.position), pattern, detail });
        self.position = self.position.max(end);
    }

    /// True if a position is further away than rounding explains.
    fn is_before(&self, end: u32, tolerance: u32) -> bool {
        end.saturating_sub(self.position) > tolerance
    }
}

impl PromptHistory {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self {
            prefixes: LruCache::unbounded(),
            max_prefixes: max_bytes * 5 / 8 / PREFIX_BYTES,
            earlier: EarlierPrompts::new(max_bytes / 4),
            caches: LruCache::unbounded(),
            round_robin: RoundRobin::new(max_bytes / 8 / COPY_BYTES),
        }
    }

    /// Sets the causes of a request of this node that an engine has answered, and remembers its prompt.
    pub(super) fn explain(&mut self, record: &mut RequestRecord, evidence: &Evidence) -> Estimates {
        let known = self.known(record, evidence);
        let sections = &evidence.outline.sections;
        let unchanged = evidence.tokenized.get().and_then(|tokenized| tokenized.unchanged_tokens).unwrap_or(u32::MAX);
        let predicted = predicted_tokens(record, evidence, &known);
        let cached = record.cached_tokens.unwrap_or(predicted.min(unchanged)).min(known.prompt_tokens);
        let block_tokens = if evidence.block_tokens == 0 { UNKNOWN_BLOCK_TOKENS } else { evidence.block_tokens };
        let rounding = block_tokens.saturating_add(VOLATILE_TOKENS);
        let tolerance = rounding.saturating_add(known.uncertain_tokens());
        let mut ranges = Ranges { position: cached, computed: Vec::new() };
        let mut estimates = Estimates {
            unconfirmed: unconfirmed_tokens(record, evidence, cached),
            has_late_system_message: changes::late_system_message(sections, known.bytes).is_some(),
            ..Estimates::default()
        };

        let offered = record.predicted_tokens.filter(|_| record.pull_source.is_some()).unwrap_or(0);
        let elsewhere = tokens_elsewhere(evidence, &known).max(offered).min(known.prompt_tokens);
        if ranges.is_before(elsewhere, if evidence.is_exact { 0 } else { tolerance }) {
            if let Some(policy) = record.routing.filter(|policy| policy.is_simple()) {
                ranges.extend_to(elsewhere, Cause::OtherEngine, None, format!("the pool used {}", policy.as_str()));
            } else {
                let (pattern, detail) = detour(record, evidence);
                ranges.extend_to(elsewhere, Cause::OtherEngine, Some(pattern), detail);
            }
        }
        let lost = known.tokens.min(unchanged);
        // The tokens of a shared prefix are far fewer than estimated if denser text follows, such as numbers.
        let is_loss_certain = known.is_whole_prompt || ranges.position < known.tokens / MAX_DENSITY_RATIO;
        let lacks_hashed_blocks = evidence.is_exact
            && evidence.hashed_tokens.is_some_and(|hashed| ranges.is_before(hashed.min(lost), rounding));
        if lacks_hashed_blocks || is_loss_certain && ranges.is_before(lost, tolerance) {
            // Tokens that arrive after the choice still rule out a change by the template.
            if evidence.is_exact || evidence.tokenized.get().is_some() && record.cached_tokens.is_some() {
                estimates.saved_by_twice_the_cache =
                    self.saved_by_twice_the_cache(&evidence.outline, &known, ranges.position, lost);
                let mut detail = self.eviction_time(record, &known);
                if record.is_prediction_estimated {
                    detail.push_str("; inferred from the usage, not from KV events");
                }
                ranges.extend_to(lost, Cause::Evicted, None, detail);
            } else if estimates.has_late_system_message && record.cached_tokens.is_some() {
                let (pattern, detail) = changes::template_change(sections, 0, known.bytes);
                ranges.extend_to(lost, Cause::TemplateChange, pattern, format!("probably {detail}"));
            } else {
                ranges.extend_to(
                    lost,
                    Cause::Unknown,
                    None,
                    "KV events and exact token ids are needed to determine the cause".to_owned(),
                );
            }
        }
        if unchanged < known.tokens && ranges.is_before(known.tokens, rounding) {
            let unchanged_bytes = scale(known.bytes, unchanged.saturating_add(block_tokens / 2), known.tokens);
            let (pattern, detail) = changes::template_change(sections, unchanged_bytes, known.bytes);
            ranges.extend_to(known.tokens, Cause::TemplateChange, pattern, detail);
        }
        if let Some(change) = self.earlier.change(evidence, known.bytes).filter(|_| !evidence.is_irregular) {
            let resent = known.tokens_at(change.resent_bytes);
            if ranges.is_before(resent, rounding) {
                ranges.extend_to(resent, Cause::ClientChange, None, format!("{} differed first", change.place));
            }
        }
        ranges.extend_to(known.prompt_tokens, Cause::New, None, String::new());
        record.computed = ranges.computed;
        estimates.round_robin = self.remember(record, evidence, &known);
        estimates
    }

    /// Remembers the prompt of a request that another node has explained.
    pub(super) fn hear(&mut self, record: &RequestRecord, evidence: &Evidence) {
        let known = self.known(record, evidence);
        self.remember(record, evidence, &known);
    }

    fn known(&self, record: &RequestRecord, evidence: &Evidence) -> SharedPrefix {
        let outline = &evidence.outline;
        let sent_us = (record.start_us + record.wait_us()).saturating_sub(record.engine_us);
        let mut prefixes = Vec::new();
        let mut bytes = 0;
        for (hash, size) in outline.prefixes.iter().filter(|_| !evidence.is_irregular) {
            let Some(prefix) = self.prefixes.peek(hash).filter(|prefix| prefix.first_us <= sent_us) else { break };
            prefixes.push(*prefix);
            bytes = *size;
        }
        let prompt_bytes = outline.text_bytes();
        let prompt_tokens = record.prompt_tokens.unwrap_or(0);
        let counted = prefixes.last().map(|last| last.tokens).filter(|tokens| (1..=prompt_tokens).contains(tokens));
        let tokens = counted.unwrap_or_else(|| scale(prompt_tokens, bytes, prompt_bytes));
        SharedPrefix { prefixes, bytes, tokens, is_whole_prompt: counted.is_some(), prompt_bytes, prompt_tokens }
    }

    /// Records a prompt, and returns the tokens of it that round-robin would have found cached.
    ///
    /// The estimate favors round-robin: caches of unknown size evict only what all real replicas have evicted, a
    /// pool has at most 64 replicas, and a replica with all known text is credited with the best real cache hit.
    fn remember(&mut self, record: &RequestRecord, evidence: &Evidence, known: &SharedPrefix) -> u32 {
        let outline = &evidence.outline;
        let cached = known.prompt_tokens.saturating_sub(record.computed_tokens());
        let tokens_of = |cause| record.computed.iter().find(|one| one.cause == cause).map_or(0, |one| one.tokens);
        let available = cached.saturating_add(tokens_of(Cause::OtherEngine));
        if evidence.is_irregular {
            return available;
        }
        let has_lost_tokens = [Cause::Evicted, Cause::TemplateChange].into_iter().any(|cause| tokens_of(cause) > 0);
        let replicas = evidence.replicas.clamp(1, 64) as u64;
        let pool = outline.scope ^ outline.sections.first().map_or(0, |model| model.hash);
        let round_robin_replica = self.round_robin.next_replica(pool, replicas);
        let replica = replica_hash(evidence);
        let first_us = record.start_us + record.wait_us();
        let used_us = record.start_us + record.duration_us;
        let cache = self.caches.get_or_insert_mut(replica, CacheModel::default);
        let mut used_tokens = record.output_tokens.unwrap_or(0);
        let mut round_robin = available;
        let mut earlier_holders = EarlierHolders { sections: &outline.sections, replicas, holders: 0 };
        // From the end, so that the table forgets the end of a prompt before its beginning.
        for (at, (hash, bytes)) in outline.prefixes.iter().enumerate().rev() {
            let start = outline.prefixes[..at].last().map_or(0, |(_, bytes)| known.tokens_at(*bytes));
            let end = known.tokens_at(*bytes);
            let tokens = end.saturating_sub(start);
            let holders = match known.prefixes.last() {
                _ if at < known.prefixes.len() => 0,
                // Cached text after an earlier prompt is its answer, which the replicas with that prompt have
                // generated.
                Some(previous) if known.is_whole_prompt && start < available => previous.round_robin,
                _ if end <= available => earlier_holders.of(*bytes),
                _ => 0,
            };
            let prefix = self.prefixes.get_or_insert_mut(*hash, || Prefix {
                first_us,
                used_us: 0,
                replica,
                tokens: 0,
                estimated_tokens: 0,
                round_robin: holders,
            });
            prefix.round_robin |= earlier_holders.holders;
            let is_known = at < known.prefixes.len() || prefix.round_robin != 0;
            if is_known && prefix.round_robin & round_robin_replica == 0 {
                round_robin = round_robin.min(start);
            }
            if has_lost_tokens && start >= available {
                prefix.round_robin = 0;
            }
            if prefix.replica == replica {
                cache.remove(prefix.used_us, tokens);
            }
            if prefix.replica == replica || end > cached {
                used_tokens = used_tokens.saturating_add(tokens);
            }
            prefix.round_robin |= round_robin_replica;
            if evidence.capacity_tokens > 0 {
                self.round_robin.touch((*hash, round_robin_replica), tokens);
            }
            prefix.first_us = prefix.first_us.min(first_us);
            prefix.used_us = used_us;
            prefix.replica = replica;
            if at + 1 == outline.prefixes.len() {
                prefix.tokens = known.prompt_tokens;
                prefix.estimated_tokens =
                    if record.is_prompt_estimated { evidence.unhashed_part(prefix.tokens) } else { 0 };
            }
        }
        cache.add(used_us, used_tokens, evidence.capacity_tokens);
        if evidence.capacity_tokens > 0 {
            self.evict_from_round_robin(replicas * u64::from(evidence.capacity_tokens));
        }
        self.earlier.record(evidence);
        truncate(&mut self.prefixes, self.max_prefixes);
        truncate(&mut self.caches, MAX_REPLICAS);
        round_robin
    }

    fn evict_from_round_robin(&mut self, capacity_tokens: u64) {
        for (hash, replica) in self.round_robin.evict(capacity_tokens) {
            if let Some(prefix) = self.prefixes.peek_mut(&hash) {
                prefix.round_robin &= !replica;
            }
        }
    }

    /// The tokens from `start` to `end` that their replica would still have with twice its cache.
    fn saved_by_twice_the_cache(&self, outline: &Outline, known: &SharedPrefix, start: u32, end: u32) -> u32 {
        let mut kept = start;
        for (prefix, (_, bytes)) in known.prefixes.iter().zip(&outline.prefixes) {
            let position = known.tokens_at(*bytes).min(end);
            if position > kept
                && self.caches.peek(&prefix.replica).is_some_and(|cache| cache.fits_twice(prefix.used_us))
            {
                kept = position;
            }
        }
        kept - start
    }

    fn eviction_time(&self, record: &RequestRecord, known: &SharedPrefix) -> String {
        let Some(last) = known.prefixes.last() else { return String::new() };
        let before = |time_us| format_us(record.start_us.saturating_sub(time_us));
        match self.caches.peek(&last.replica).and_then(|cache| cache.evicted_us(last.used_us)) {
            Some(evicted_us) => {
                format!("evicted about {} before, last used {} before", before(evicted_us), before(last.used_us))
            }
            None => format!("last used {} before", before(last.used_us)),
        }
    }
}

/// Guesses which replicas round-robin would have given a conversation that began before this node started: one for each
/// of its answers.
struct EarlierHolders<'a> {
    sections: &'a [Section],
    replicas: u64,
    holders: u64,
}

impl EarlierHolders<'_> {
    /// The replicas with a prefix of this size. The sizes must not grow from call to call.
    fn of(&mut self, bytes: u32) -> u64 {
        while let Some((last, rest)) = self.sections.split_last()
            && last.end_bytes >= bytes
        {
            if changes::is_answer(last.kind) {
                self.holders |= 1 << ((last.hash ^ rest.last().map_or(0, |question| question.hash)) % self.replicas);
            }
            self.sections = rest;
        }
        if self.holders == 0 { u64::MAX } else { self.holders }
    }
}

/// Leading tokens of a prompt that count as cached if the response doesn't state them.
fn predicted_tokens(record: &RequestRecord, evidence: &Evidence, known: &SharedPrefix) -> u32 {
    let predicted = record.predicted_tokens.unwrap_or(0);
    // The router has only estimated the length of a previous turn that wasn't tokenized.
    let has_previous_turn = evidence.unhashed_part(predicted) > 0
        && evidence.chosen_tokens >= evidence.best_tokens
        && !has_moved(evidence, known);
    // An estimated length of that turn doesn't fit a counted length of this turn.
    let is_comparable = record.is_prompt_estimated || known.uncertain_tokens() == 0;
    if has_previous_turn && known.is_whole_prompt && is_comparable {
        return known.tokens;
    }
    predicted.max(unreported_tokens(record, evidence, known))
}

/// The part of the `cached` tokens that neither the response nor KV events confirm.
fn unconfirmed_tokens(record: &RequestRecord, evidence: &Evidence, cached: u32) -> u32 {
    match record.cached_tokens {
        Some(_) => 0,
        None if evidence.is_exact => evidence.unhashed_part(cached.min(evidence.chosen_tokens)),
        None => cached,
    }
}

/// True if the previous turn went to another replica.
fn has_moved(evidence: &Evidence, known: &SharedPrefix) -> bool {
    known.is_whole_prompt && known.prefixes.last().is_some_and(|last| last.replica != replica_hash(evidence))
}

/// Leading tokens of a prompt that its replica has computed so recently that their events may be on the way.
fn unreported_tokens(record: &RequestRecord, evidence: &Evidence, known: &SharedPrefix) -> u32 {
    let Some(last) = known.prefixes.last() else { return 0 };
    let is_recent = record.start_us + record.queue_us < last.first_us + EVENT_DELAY_US;
    if evidence.is_exact && is_recent && last.replica == replica_hash(evidence) { known.tokens } else { 0 }
}

/// Leading tokens of a prompt that another replica had, if the chosen one was expected to have fewer.
fn tokens_elsewhere(evidence: &Evidence, known: &SharedPrefix) -> u32 {
    if evidence.is_exact && evidence.unhashed_part(evidence.best_tokens) == 0 {
        return if evidence.best_tokens > evidence.chosen_tokens { evidence.best_tokens } else { 0 };
    }
    // Without exact tokens, the router's figures are estimates from the size of the text.
    if evidence.best_tokens > evidence.chosen_tokens {
        let in_blocks = evidence.best_tokens.min(evidence.hashed_tokens.unwrap_or(0));
        return known.tokens.max(in_blocks);
    }
    if has_moved(evidence, known) { known.tokens } else { 0 }
}

/// Why a request didn't go to the replica with its longest match.
fn detour(record: &RequestRecord, evidence: &Evidence) -> (Pattern, String) {
    if let Some(source) = &record.failed_pull_source {
        return (Pattern::FailedPull, format!("the pull from {source} failed"));
    }
    if let Some(source) = &record.pull_source {
        return (
            Pattern::FailedPull,
            format!("the pull from {source} transferred only {} tokens", record.pulled_tokens),
        );
    }
    if let Some(failure) = record.failures.first() {
        return (Pattern::Unavailable, format!("{} failed the request", failure.engine));
    }
    let best = evidence.best_candidate_tokens;
    if best <= evidence.chosen_tokens || best < evidence.best_tokens {
        return (
            Pattern::Unavailable,
            "the engine with the prefix was drained, unhealthy, full, or outside the pool".to_owned(),
        );
    }
    match record.candidates.iter().find(|candidate| candidate.cached_tokens == best) {
        Some(holder) => {
            (Pattern::Busy, format!("{} had more work, with {} tokens queued", holder.replica, holder.queued_tokens))
        }
        None => (Pattern::NoRoom, "that engine had no cache capacity for the conversation".to_owned()),
    }
}

fn replica_hash(evidence: &Evidence) -> u32 {
    xxh3_64(evidence.replica.as_bytes()) as u32
}

/// `value × part / whole`, at most `value`.
fn scale(value: u32, part: u32, whole: u32) -> u32 {
    (u64::from(value) * u64::from(part.min(whole)) / u64::from(whole.max(1))) as u32
}

fn truncate<K: Eq + Hash, V>(table: &mut LruCache<K, V>, max_entries: usize) {
    while table.len() > max_entries {
        table.pop_lru();
    }
}
