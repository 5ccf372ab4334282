//! Runs one lookup by combining the steps that [`crate::lookup`] lists. A *gate* is a condition for PREFIX_MATCH.
//! The answer borrows from the index, so it is passed to a callback instead of being returned.
//!
//! A *scope* is a tenant, model and hash scheme, and a *partition* is one adapter in a scope. A *run* is the leading
//! blocks of a chain that one replica holds, and its *depth* is their number. A replica's *slot* is its number in the
//! store, and its *order* is its position among the sorted replica ids.

use crate::catalog::directory::{NO_SLOTS, ReplicaSlots};
use crate::catalog::engines::ScopeNames;
use crate::catalog::names::Replica;
use crate::catalog::pressure_cell::{PressureReading, TimedPressure};
use crate::catalog::settings::LookupSettings;
use crate::catalog::tables::Tables;
use crate::command::EntryAccesses;
use crate::delta::PackedHashes;
use crate::limits::{MAX_ACCESSES, RESERVED_TENANT};
use crate::lookup::block_size::LookupSizes;
use crate::lookup::config::{LookupRules, RankConfig};
use crate::lookup::matches::WARMEST_TIER;
use crate::lookup::ranking::Ranking;
use crate::lookup::reason::{Gate, Reason};
use crate::lookup::request::{LookupRequest, ReplicaScore};
use crate::lookup::resolve::{LookupKeys, ResolvedKeys, needs_block_size, resolve};
use crate::lookup::response::{AnswerRef, RankedMatch, RankedMatches};
use crate::lookup::scope_cache::{ResolvedNames, resolve_names};
use crate::lookup::scoring::Freshness;
use crate::lookup::scratch::{LookupScratch, SHARED_READER_SLOT_HINT};
use crate::lookup::weight_rule::WeightRule;
use crate::lookup::{block_size, resume_points, scoring, thresholds};
use crate::store::chain_lookup::{self, ChainProbe, Match};
use crate::store::span;
use std::cmp::Reverse;

/// A match of a chain counts only if it has at least this many tokens.
const MIN_RUN_TOKENS: i32 = 1;
/// Pressure factor of a replica without recent stats. It leaves the score unchanged.
const NEUTRAL_FACTOR: f32 = 1.0;

/// Result of the search.
enum SearchResult {
    /// The recommended replicas are in the ranking, which used this freshness.
    PrefixMatch(Freshness),
    /// Replicas with a good hit rate, and the gate that refused a prefix match.
    TenantHot(Vec<ReplicaScore>, Gate),
    /// No replica is recommended, unless one is picked by affinity.
    Refused(Gate),
}

/// Searches one partition for unexpired entries, and rates their freshness.
pub(crate) struct PartitionProbe {
    pub(crate) probe: ChainProbe,
    pub(crate) freshness: Freshness,
}

/// A request whose keys and names are resolved.
pub(crate) struct Query<'i, 'a, B> {
    pub(crate) resolved: &'i ResolvedKeys<'a, B>,
    /// `None` if the scope doesn't exist.
    pub(crate) names: Option<&'i ResolvedNames>,
    /// `None` if the partition doesn't exist.
    pub(crate) partition: Option<&'i PartitionProbe>,
    pub(crate) slots: &'i ReplicaSlots,
    rules: &'i LookupRules,
    /// Further block sizes with which the tokens are hashed.
    larger_sizes: &'i [u32],
}

/// Intermediate results of a lookup, for explanations.
pub(crate) struct Trace<'i, 'a, B> {
    pub(crate) query: &'i Query<'i, 'a, B>,
    /// Matches of all replicas. Valid only if the index was searched.
    pub(crate) ranking: &'i Ranking,
}

/// State of a lookup, and everything that it reads.
pub(crate) struct Search<'s, 'a, B> {
    pub(crate) tables: &'s Tables,
    pub(crate) settings: &'s LookupSettings,
    pub(crate) config: &'s RankConfig,
    pub(crate) request: &'s LookupRequest<'a, B>,
    pub(crate) now_us: u64,
    /// Polled periodically during a long lookup, which ends early if it returns true.
    pub(crate) is_interrupted: &'s dyn Fn() -> bool,
}

impl<B: AsRef<[u8]>> Search<'_, '_, B> {
    /// Calls `on_result` with the answer to the lookup.
    pub(crate) fn answer<R>(&self, scratch: &mut LookupScratch, on_result: impl FnOnce(&AnswerRef<'_>) -> R) -> R {
        self.answer_with_trace(scratch, |answer, _| on_result(answer))
    }

    /// Same as [`Search::answer`], but `on_result` also gets the intermediate results, unless the request was refused
    /// before the index was read.
    #[inline]
    pub(crate) fn answer_with_trace<R>(
        &self,
        scratch: &mut LookupScratch,
        on_result: impl FnOnce(&AnswerRef<'_>, Option<&Trace<'_, '_, B>>) -> R,
    ) -> R {
        if self.request.tenant == RESERVED_TENANT {
            return on_result(&AnswerRef::refused_early(Gate::ReservedTenant), None);
        }
        let rules = LookupRules::of(self.settings.policy(self.request.tenant), self.config);
        if !needs_block_size(self.request, &rules) {
            return self.answer_with_sizes(&rules, &[], scratch, on_result);
        }
        let sizes = self.block_sizes(scratch.scope_cache.find(self.tables, self.request));
        if sizes.first_try == sizes.fallback {
            return self.answer_with_sizes(&rules, &sizes.fallback, scratch, on_result);
        }
        self.answer_with_retry(&rules, &sizes, scratch, on_result)
    }

    /// Answers with `sizes.first_try` if that gives a PREFIX_MATCH, and otherwise retries with `sizes.fallback`.
    fn answer_with_retry<R>(
        &self,
        rules: &LookupRules,
        sizes: &LookupSizes,
        scratch: &mut LookupScratch,
        on_result: impl FnOnce(&AnswerRef<'_>, Option<&Trace<'_, '_, B>>) -> R,
    ) -> R {
        // The first answer borrows `scratch`, so the retry runs inside its callback, with other buffers.
        let mut spare = scratch.spare.take().unwrap_or_default();
        let without_affinity = LookupRules { affinity_routing: false, ..*rules };
        let result = self.answer_with_sizes(&without_affinity, &sizes.first_try, scratch, |first, first_trace| {
            if first.reason == Reason::PrefixMatch {
                return on_result(first, first_trace);
            }
            self.answer_with_sizes(rules, &sizes.fallback, &mut spare, |retry, retry_trace| {
                // If the retry matches nothing, the first try explains the refusal better.
                if retry.gate == Some(Gate::NoMatch) && first_trace.is_some() {
                    let answer = AnswerRef {
                        gate: first.gate,
                        refused_tokens: first.refused_tokens,
                        accesses: Vec::new(),
                        ..*retry
                    };
                    return on_result(&answer, first_trace);
                }
                on_result(retry, retry_trace)
            })
        });
        scratch.spare = Some(spare);
        result
    }

    /// Answers the lookup by hashing its tokens with each of the ascending `block_sizes`. The list is empty for a
    /// request that has no tokens to hash.
    #[inline]
    fn answer_with_sizes<R>(
        &self,
        rules: &LookupRules,
        block_sizes: &[u32],
        scratch: &mut LookupScratch,
        on_result: impl FnOnce(&AnswerRef<'_>, Option<&Trace<'_, '_, B>>) -> R,
    ) -> R {
        let LookupScratch { fingerprints, ranking, token_sums, scope_cache, reader_slot_hint, .. } = scratch;
        let names = scope_cache.find(self.tables, self.request);
        let smallest_size = block_sizes.first().copied();
        let larger_sizes = block_sizes.get(1..).unwrap_or_default();
        let resolved = match resolve(self.request, rules, smallest_size, fingerprints) {
            Ok(resolved) => resolved,
            Err(gate) => return on_result(&AnswerRef::refused_early(gate), None),
        };
        let partition = names.and_then(|names| self.partition_probe(names));
        if let Some(partition) = &partition
            && let Some(first) = resolved.keys.first()
        {
            partition.probe.prefetch(&self.tables.store, first);
        }
        // Pin before loading the replica slots: then none of them is reused for another replica during the lookup.
        let _pin = self.tables.store.readers.pin(*reader_slot_hint);
        chain_lookup::prefetch_later_hashes(self.request.block_hashes);
        let slots_guard = names.map(|names| names.directory.slots.load());
        let slots: &ReplicaSlots = slots_guard.as_ref().map_or(&NO_SLOTS, |slots| slots);
        let query = Query { resolved: &resolved, names, partition: partition.as_ref(), slots, rules, larger_sizes };
        let result = self.find_and_rank(&query, &mut Buffers { ranking, token_sums });

        let trace = Trace { query: &query, ranking };
        match result {
            SearchResult::PrefixMatch(freshness) => {
                let gpu_matches = if self.request.count_gpu_tokens { self.gpu_matches(&query) } else { None };
                let ranked = RankedMatches { ranking, slots, freshness, gpu_matches: gpu_matches.as_deref() };
                on_result(&AnswerRef::prefix_match(ranked, self.accesses(&resolved.keys, ranked)), Some(&trace))
            }
            SearchResult::TenantHot(scores, gate) => {
                on_result(&AnswerRef::fallback(Reason::TenantHot, gate, &scores), Some(&trace))
            }
            SearchResult::Refused(gate) => {
                let scope = names.map(|names| &*names.scope);
                let pick = if gate.reason() == Reason::NoHint { self.affinity(&resolved, rules, scope) } else { None };
                let reason = if pick.is_some() { Reason::AffinityHint } else { gate.reason() };
                let mut answer = AnswerRef::fallback(reason, gate, pick.as_slice());
                if matches!(gate, Gate::MinimumMatchedTokens | Gate::RoutingFloor) {
                    answer.refused_tokens = ranking.longest_tokens();
                }
                on_result(&answer, Some(&trace))
            }
        }
    }

    pub(crate) fn scope_names(&self) -> ScopeNames<'_> {
        ScopeNames { tenant: self.request.tenant, model: self.request.model, scheme: self.request.scheme }
    }

    /// Block sizes of the request's scope.
    pub(crate) fn block_sizes(&self, names: Option<&ResolvedNames>) -> LookupSizes {
        let scope = names.map(|names| &*names.scope);
        block_size::lookup_sizes(self.tables, self.config, self.scope_names(), scope)
    }

    /// Tokens of a block that the engines of the scope registered.
    pub(crate) fn registered_block_size(&self) -> Option<u32> {
        self.tables.engines.load().block_tokens(self.scope_names())
    }

    /// True if `replica` holds exactly `hash`. Ignores all thresholds.
    pub(crate) fn has_exact_match(&self, hash: &[u8], replica: &str) -> bool {
        let _pin = self.tables.store.readers.pin(SHARED_READER_SLOT_HINT);
        let Some(names) = resolve_names(self.tables, self.request) else { return false };
        let Some(partition) = self.partition_probe(&names) else { return false };
        let slots = names.directory.slots.load();
        let mut matches = Vec::new();
        partition.probe.exact(&self.tables.store, hash, &mut matches);
        matches.iter().filter_map(|found| slots.get(found.slot)).any(|holder| *holder.name == *replica)
    }

    /// Searches the index, ranks the matches, and checks the best against the tenant's thresholds.
    fn find_and_rank(&self, query: &Query<'_, '_, B>, buffers: &mut Buffers<'_>) -> SearchResult {
        let Query { resolved, rules, slots, .. } = *query;
        if let Some(gate) = thresholds::missing_name_gate(self.request) {
            return SearchResult::Refused(gate);
        }
        let Some(names) = query.names else {
            return SearchResult::Refused(self.empty_scope_gate().unwrap_or(Gate::UnknownAdapter));
        };
        let Some(PartitionProbe { probe, freshness }) = query.partition else {
            return self.without_match(query, names, Gate::UnknownAdapter);
        };

        self.find_in_all_sizes(query, probe, buffers);
        if buffers.ranking.match_count() == 0 {
            let gate = thresholds::no_match_gate(&resolved.keys, &buffers.ranking.matches, slots);
            return self.without_match(query, names, gate);
        }

        let weights = WeightRule::new(rules, &resolved.keys, names, buffers.ranking);
        self.rank(freshness, names, &weights, slots, buffers.ranking);
        // A request that is too short gets here only with affinity routing. Otherwise `resolve` has refused it.
        if resolved.is_too_short {
            return SearchResult::Refused(Gate::MinimumPrefixTokens);
        }
        match buffers.ranking.best_score() {
            None => SearchResult::Refused(Gate::MinimumMatchedTokens),
            Some(best) if thresholds::meets_routing_floor(rules, best) => SearchResult::PrefixMatch(*freshness),
            Some(_) => SearchResult::Refused(Gate::RoutingFloor),
        }
    }

    /// Repeats the search with only the blocks that are on a GPU. The matches are ascending by slot.
    #[cold]
    fn gpu_matches(&self, query: &Query<'_, '_, B>) -> Option<Vec<Match>> {
        let probe = ChainProbe { max_coldness: span::coldness(WARMEST_TIER), ..query.partition?.probe };
        let mut ranking = Ranking::default();
        self.find_in_all_sizes(query, &probe, &mut Buffers { ranking: &mut ranking, token_sums: &mut Vec::new() });
        Some(ranking.matches)
    }

    #[inline]
    fn find_in_all_sizes(&self, query: &Query<'_, '_, B>, probe: &ChainProbe, buffers: &mut Buffers<'_>) {
        buffers.find_matches(self, probe, &query.resolved.keys, query.slots);
        for &block_size in query.larger_sizes {
            self.merge_matches_of_size(query, block_size, probe, buffers.ranking);
        }
    }

    /// Returns the result for a scope that exists, but in which nothing matched because of `gate`. Only a lookup of a
    /// single hash can fall back to TENANT_HOT.
    fn without_match(&self, query: &Query<'_, '_, B>, names: &ResolvedNames, gate: Gate) -> SearchResult {
        let is_too_short = query.resolved.is_too_short;
        let gate = if is_too_short { Gate::MinimumPrefixTokens } else { gate };
        if let LookupKeys::Exact(_) = query.resolved.keys {
            let scores = self.tenant_hot(&names.scope.serving.load());
            if !scores.is_empty() {
                let is_allowed = query.rules.strategy.enable_tenant_hot && !is_too_short;
                return if is_allowed { SearchResult::TenantHot(scores, gate) } else { SearchResult::Refused(gate) };
            }
        }
        SearchResult::Refused(self.empty_scope_gate().unwrap_or(gate))
    }

    /// Adds the matches of the request's tokens in blocks of a larger size to the ranking. Each replica keeps
    /// its longest match.
    #[cold]
    fn merge_matches_of_size(
        &self,
        query: &Query<'_, '_, B>,
        block_size: u32,
        probe: &ChainProbe,
        ranking: &mut Ranking,
    ) {
        let Query { resolved, rules, slots, .. } = *query;
        let mut fingerprints = Vec::new();
        // The prompt may be too short for this size. The matches of the smaller sizes are still valid.
        let Ok(larger) = resolve(self.request, rules, Some(block_size), &mut fingerprints) else { return };
        let earlier = std::mem::take(&mut ranking.matches);
        Buffers { ranking, token_sums: &mut Vec::new() }.find_matches(self, probe, &larger.keys, slots);
        if let LookupKeys::ComputedChain { block_tokens, .. } = resolved.keys {
            // All depths are counted in blocks of the smallest size.
            for found in &mut ranking.matches {
                found.depth = (found.tokens / block_tokens).cast_unsigned();
            }
        }
        ranking.matches.extend(earlier);
        ranking.matches.sort_by_key(|found| (found.slot, Reverse(found.tokens)));
        ranking.matches.dedup_by_key(|found| found.slot);
        ranking.group(slots.orders(), None, |found| found.tokens);
    }

    /// Returns the probe for the request's partition, or `None` if the adapter has no entries.
    pub(crate) fn partition_probe(&self, names: &ResolvedNames) -> Option<PartitionProbe> {
        let partition = names.partition.as_ref()?;
        let ttl_us = self.settings.ttl_us(self.request.tenant);
        let freshness = Freshness::new(self.now_us, ttl_us);
        let probe = ChainProbe {
            domain: names.domain.id,
            partition: partition.id,
            oldest_us: freshness.oldest_us(),
            max_coldness: ChainProbe::ALL_TIERS,
        };
        Some(PartitionProbe { probe, freshness })
    }

    /// Ranks the matches with enough tokens. The others still count as matches in [`WeightRule`].
    fn rank(
        &self,
        freshness: &Freshness,
        names: &ResolvedNames,
        weights: &WeightRule<'_>,
        slots: &ReplicaSlots,
        ranking: &mut Ranking,
    ) {
        let slo_weight = scoring::slo_weight(self.config, self.request.ttft_ms);
        let weight_of = |tokens, at_least| weights.is_long_enough(tokens).then(|| weights.weight(at_least));
        let freshness = *freshness;
        let score_of = move |found: &Match, pressure_factor, weight| {
            let match_freshness = freshness.of_unexpired(found.seen_us);
            scoring::match_score(found.tokens, match_freshness, pressure_factor, slo_weight, weight)
        };
        let ttl_us = freshness.ttl_us();
        let pressure_factor_of =
            |order| slots.by_order(order).map_or(NEUTRAL_FACTOR, |slot| self.pressure_factor(&slot.replica, ttl_us));
        let directory = &names.directory;
        let has_stats = directory.may_have_stats();
        // Branch outside the loop, so that a ranking without stats never reads the replicas.
        if has_stats {
            ranking.rank(weight_of, move |found, order, weight| score_of(found, pressure_factor_of(order), weight));
        } else {
            ranking.rank(weight_of, move |found, _, weight| score_of(found, NEUTRAL_FACTOR, weight));
        }
    }

    /// Factor for a replica's pressure. Stats older than the TTL are ignored.
    pub(crate) fn pressure_factor(&self, replica: &Replica, ttl_us: u64) -> f32 {
        match latest_pressure(replica) {
            Some(latest) if self.now_us.saturating_sub(latest.at_us) < ttl_us => {
                scoring::pressure_factor(self.config.pressure_weight, latest.pressure)
            }
            _ => NEUTRAL_FACTOR,
        }
    }

    /// Returns the accesses to record if the tenant uses LFU: for the best matches, up to [`MAX_ACCESSES`] blocks.
    fn accesses(&self, keys: &LookupKeys<'_, B>, ranked: RankedMatches<'_>) -> Vec<EntryAccesses> {
        if !self.settings.is_lfu(self.request.tenant) {
            return Vec::new();
        }
        let mut blocks = 0;
        let mut accesses = Vec::new();
        for RankedMatch { found, replica, .. } in ranked.iter() {
            let depth = found.depth as usize;
            blocks += depth;
            if blocks > MAX_ACCESSES {
                break;
            }
            accesses.extend(self.accesses_of(keys, replica, depth));
        }
        accesses
    }

    /// Returns one access for each of the first `depth` blocks.
    fn accesses_of(&self, keys: &LookupKeys<'_, B>, replica: &str, depth: usize) -> Option<EntryAccesses> {
        let hashes = match *keys {
            LookupKeys::Chain { hashes, .. } => PackedHashes::pack(hashes.get(..depth)?),
            LookupKeys::ComputedChain { hashes, .. } => PackedHashes::pack(hashes.get(..depth)?),
            LookupKeys::Exact(hash) => PackedHashes::pack(&[hash]),
        }?;
        Some(EntryAccesses {
            tenant: self.request.tenant.to_owned(),
            model: self.request.model.to_owned(),
            scheme: self.request.scheme.to_owned(),
            adapter: self.request.adapter.to_owned(),
            replica: replica.to_owned(),
            counts: vec![1; hashes.len()],
            hashes,
        })
    }

    /// Returns the gate for a scope without entries, or `None` if the scope has entries.
    fn empty_scope_gate(&self) -> Option<Gate> {
        if self.tables.entries.get() == 0 && !self.config.hides_other_tenants {
            return Some(Gate::EmptyIndex);
        }
        let unknown = self.name_without_entries()?;
        // The names of an active engine are known before the engine has cached anything.
        let engines = self.tables.engines.load();
        let has_active_engine = engines.of_scope(self.scope_names()).iter().any(|engine| engine.is_active());
        Some(if has_active_engine { Gate::NoMatch } else { unknown })
    }

    /// Returns the gate for the first of the request's tenant, model and hash scheme that has no entries.
    pub(crate) fn name_without_entries(&self) -> Option<Gate> {
        let guard = &self.tables.names.guard();
        let LookupRequest { tenant, model, scheme, .. } = *self.request;
        if self.tables.tenant(tenant, guard).is_none_or(|tenant| tenant.entries.get() == 0) {
            return Some(Gate::UnknownTenant);
        }
        let domain = self.tables.domain(tenant, model, guard).filter(|domain| domain.entries.get() > 0);
        let Some(domain) = domain else { return Some(Gate::UnknownModel) };
        let scope = self.tables.scope(domain.id, scheme, guard).filter(|scope| scope.entries.get() > 0);
        scope.is_none().then_some(Gate::UnknownHashScheme)
    }
}

/// Returns the pressure from a replica's heartbeat, or else from its logged stats.
#[inline]
fn latest_pressure(replica: &Replica) -> Option<TimedPressure> {
    if let Some(live) = replica.live_stats.pressure() {
        return Some(live);
    }
    match replica.logged_pressure.read() {
        PressureReading::None => None,
        PressureReading::Reported(reported) => Some(reported),
        // The writer is updating the cell, so read the same value from the full stats.
        PressureReading::Changing => {
            let logged = replica.timed_logged_stats()?;
            Some(TimedPressure { pressure: logged.stats.pressure, at_us: logged.at_us })
        }
    }
}

/// Reusable buffers of one lookup.
struct Buffers<'b> {
    ranking: &'b mut Ranking,
    token_sums: &'b mut Vec<i32>,
}

impl Buffers<'_> {
    /// Finds all matches and groups them for the ranking. The run of a hybrid model is cut to what its engine can use,
    /// see [`resume_points`].
    fn find_matches<B: AsRef<[u8]>>(
        &mut self,
        search: &Search<'_, '_, B>,
        probe: &ChainProbe,
        keys: &LookupKeys<'_, B>,
        slots: &ReplicaSlots,
    ) {
        let store = &search.tables.store;
        let matches = &mut self.ranking.matches;
        let rule = search.config.match_rule;
        match *keys {
            LookupKeys::Chain { hashes, counts } => {
                let max_depth = rule.find(probe, store, hashes, matches, search.is_interrupted);
                resume_points::shorten(probe, store, hashes, matches);
                self.group_runs(counts.get(..max_depth as usize).unwrap_or(counts), slots);
            }
            LookupKeys::ComputedChain { hashes, block_tokens } => {
                rule.find(probe, store, hashes, matches, search.is_interrupted);
                resume_points::shorten(probe, store, hashes, matches);
                self.group_runs_of_equal_blocks(block_tokens, hashes.len(), slots);
            }
            LookupKeys::Exact(hash) => {
                probe.exact(store, hash, matches);
                self.ranking.group(slots.orders(), None, |found| found.tokens);
            }
        }
    }

    /// Groups the runs that have any tokens. The tokens of a run are the saturating sum of its blocks' token counts.
    fn group_runs(&mut self, counts: &[i32], slots: &ReplicaSlots) {
        let first_count = counts.first().copied().unwrap_or(0);
        // Fast path: usually all counts are equal, and then the list equals itself shifted by one.
        if counts.is_empty() || counts[1..] == counts[..counts.len() - 1] {
            return self.group_runs_of_equal_blocks(first_count, counts.len(), slots);
        }
        let sums = &mut *self.token_sums;
        sums.clear();
        let mut sum = 0i32;
        sums.extend(counts.iter().map(|&count| {
            sum = sum.saturating_add(count);
            sum
        }));
        self.ranking.group(slots.orders(), Some(MIN_RUN_TOKENS), |found| {
            let Some(last_block) = (found.depth as usize).checked_sub(1) else { return 0 };
            sums.get(last_block).copied().unwrap_or(0)
        });
    }

    /// Same as `group_runs`, if the runs have up to `blocks` blocks of `block_tokens` tokens each.
    fn group_runs_of_equal_blocks(&mut self, block_tokens: i32, blocks: usize, slots: &ReplicaSlots) {
        // The casts are exact: a chain is far shorter than 2^31 blocks.
        // A plain multiplication is faster, so saturate only if the longest run would overflow.
        if block_tokens.checked_mul(blocks as i32).is_some() {
            self.ranking.group(slots.orders(), Some(MIN_RUN_TOKENS), |found| block_tokens * found.depth as i32);
        } else {
            let tokens_of = |found: &Match| block_tokens.saturating_mul(found.depth as i32);
            self.ranking.group(slots.orders(), Some(MIN_RUN_TOKENS), tokens_of);
        }
    }
}
