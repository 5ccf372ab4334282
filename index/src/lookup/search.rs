//! Runs one lookup: combines the steps that [`crate::lookup`] lists.

use crate::catalog::names::{NO_SLOTS, Replica, ReplicaSlots};
use crate::catalog::pressure_cell::PressureReading;
use crate::catalog::settings::LookupSettings;
use crate::catalog::tables::Tables;
use crate::command::EntryAccesses;
use crate::delta::PackedHashes;
use crate::limits::{MAX_ACCESSES, RESERVED_TENANT};
use crate::lookup::block_size::LookupSizes;
use crate::lookup::config::LookupRules;
use crate::lookup::config::RankConfig;
use crate::lookup::ranking::Ranking;
use crate::lookup::reason::{Gate, Reason};
use crate::lookup::request::{LookupRequest, ReplicaScore};
use crate::lookup::resolve::{LookupKeys, ResolvedKeys, hashes_tokens, resolve};
use crate::lookup::response::{AnswerRef, RankedMatches, Scores};
use crate::lookup::scope_cache::{ResolvedNames, resolve_names};
use crate::lookup::scoring::Freshness;
use crate::lookup::scratch::LookupScratch;
use crate::lookup::weight_rule::WeightRule;
use crate::lookup::{block_size, resume_points, scoring, thresholds};
use crate::store::chain_lookup::{self, ChainProbe, Match};
use std::cmp::Reverse;
use std::sync::atomic::Ordering;

/// Result of the search, before the fallback to an affinity pick.
enum SearchResult {
    /// The recommended replicas are in the ranking, which used this freshness.
    PrefixMatch(Freshness),
    /// Replicas with a good hit rate, and the gate that refused a prefix match.
    TenantHot(Vec<ReplicaScore>, Gate),
    Refused(Gate),
}

/// Intermediate results of a lookup, for explanations.
pub(crate) struct Steps<'i, 'a, B> {
    pub(crate) resolved: &'i ResolvedKeys<'a, B>,
    /// Names of the request in the catalog; `None` if the scope doesn't exist.
    pub(crate) names: Option<&'i ResolvedNames>,
    pub(crate) probe: Option<&'i (ChainProbe, Freshness)>,
    pub(crate) slots: &'i ReplicaSlots,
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
    /// Asked now and then during a long lookup; if it returns true, the lookup ends early.
    pub(crate) is_interrupted: &'s dyn Fn() -> bool,
}

impl<B: AsRef<[u8]>> Search<'_, '_, B> {
    /// Answers the lookup. `on_result` gets the answer.
    pub(crate) fn answer<R>(&self, scratch: &mut LookupScratch, on_result: impl FnOnce(&AnswerRef<'_>) -> R) -> R {
        self.answer_with_steps(scratch, |answer, _| on_result(answer))
    }

    /// Same as [`Search::answer`], but `on_result` also gets the intermediate results, unless the request was refused
    /// before the index was read.
    #[inline]
    pub(crate) fn answer_with_steps<R>(
        &self,
        scratch: &mut LookupScratch,
        on_result: impl FnOnce(&AnswerRef<'_>, Option<&Steps<'_, '_, B>>) -> R,
    ) -> R {
        if self.request.tenant == RESERVED_TENANT {
            return on_result(&AnswerRef::early(Gate::ReservedTenant), None);
        }
        let rules = LookupRules::of(self.settings.policies.policies.get(self.request.tenant), self.config);
        if !hashes_tokens(self.request, &rules) {
            return self.answer_with_sizes(&rules, &[], scratch, on_result);
        }
        let sizes = self.block_sizes(scratch.scope_cache.find(self.tables, self.request));
        if sizes.guessed == sizes.stated {
            return self.answer_with_sizes(&rules, &sizes.stated, scratch, on_result);
        }
        self.guess_first(&rules, &sizes, scratch, on_result)
    }

    /// Answers with the guessed block sizes if they give a match, and otherwise with the stated sizes.
    fn guess_first<R>(
        &self,
        rules: &LookupRules,
        sizes: &LookupSizes,
        scratch: &mut LookupScratch,
        on_result: impl FnOnce(&AnswerRef<'_>, Option<&Steps<'_, '_, B>>) -> R,
    ) -> R {
        let mut spare = scratch.spare.take().unwrap_or_default();
        let without_affinity = LookupRules { affinity_routing: false, ..*rules };
        let result = self.answer_with_sizes(&without_affinity, &sizes.guessed, scratch, |guess, guess_steps| {
            if guess.reason == Reason::PrefixMatch {
                return on_result(guess, guess_steps);
            }
            self.answer_with_sizes(rules, &sizes.stated, &mut spare, |answer, steps| {
                // If the stated sizes find nothing at all, the guess has the better explanation.
                if answer.gate == Some(Gate::NoMatch) && guess_steps.is_some() {
                    return on_result(&AnswerRef { gate: guess.gate, accesses: Vec::new(), ..*answer }, guess_steps);
                }
                on_result(answer, steps)
            })
        });
        scratch.spare = Some(spare);
        result
    }

    /// Answers the lookup with some block sizes, in ascending order. A request with hashes needs none.
    #[inline]
    fn answer_with_sizes<R>(
        &self,
        rules: &LookupRules,
        block_sizes: &[u32],
        scratch: &mut LookupScratch,
        on_result: impl FnOnce(&AnswerRef<'_>, Option<&Steps<'_, '_, B>>) -> R,
    ) -> R {
        let LookupScratch { fingerprints, ranking, tokens, scope_cache, reader_slot_hint, .. } = scratch;
        let names = scope_cache.find(self.tables, self.request);
        let (block_size, larger_sizes) = block_sizes.split_first().unwrap_or((&0, &[]));
        let resolved = match resolve(self.request, rules, *block_size, fingerprints) {
            Ok(resolved) => resolved,
            Err(gate) => return on_result(&AnswerRef::early(gate), None),
        };
        let probe = names.and_then(|names| self.chain_probe(names));
        if let (Some((probe, _)), Some(first)) = (&probe, resolved.keys.first()) {
            probe.prefetch(&self.tables.store, first);
        }
        // Pin before loading the replica slots: then none of them is reused for another replica during the lookup.
        let _pin = self.tables.store.readers.pin(*reader_slot_hint);
        chain_lookup::prefetch_later_hashes(self.request.block_hashes);
        let held = names.map(|names| names.directory.slots.load());
        let slots: &ReplicaSlots = held.as_ref().map_or(&NO_SLOTS, |held| held);
        let mut buffers = Buffers { ranking, tokens };
        let found = match thresholds::missing_name(self.request) {
            None => self.find(
                &resolved,
                larger_sizes,
                rules,
                names.map(|names| (names, probe.as_ref())),
                slots,
                &mut buffers,
            ),
            Some(gate) => SearchResult::Refused(gate),
        };
        let Buffers { ranking, .. } = &buffers;
        let steps = Steps { resolved: &resolved, names, probe: probe.as_ref(), slots, ranking };
        let (reason, gate, scores) = match found {
            SearchResult::PrefixMatch(freshness) => {
                let ranked = RankedMatches { ranking, slots, freshness };
                let (accesses, scores) = (self.accesses(&resolved.keys, ranked), Scores::Ranked(ranked));
                let reason = Reason::PrefixMatch;
                return on_result(
                    &AnswerRef { reason, gate: None, adapter_echo: true, accesses, scores },
                    Some(&steps),
                );
            }
            SearchResult::TenantHot(scores, gate) => (Reason::TenantHot, gate, scores),
            SearchResult::Refused(gate) => match gate.reason() {
                Reason::NoHint => match self.affinity(&resolved, rules, names.map(|names| &*names.scope)) {
                    Some(pick) => (Reason::AffinityHint, gate, vec![pick]),
                    None => (Reason::NoHint, gate, Vec::new()),
                },
                reason => (reason, gate, Vec::new()),
            },
        };
        let (accesses, scores) = (Vec::new(), Scores::Listed(&scores));
        on_result(&AnswerRef { reason, gate: Some(gate), adapter_echo: true, accesses, scores }, Some(&steps))
    }

    /// Block sizes of the request's scope.
    pub(crate) fn block_sizes(&self, names: Option<&ResolvedNames>) -> LookupSizes {
        let LookupRequest { tenant, model, scheme, .. } = *self.request;
        let scope = names.map(|names| &*names.scope);
        block_size::of_lookup(self.tables, self.config, (tenant, model, scheme), scope)
    }

    /// Tokens of a block that the engines of the scope registered.
    pub(crate) fn registered_block_size(&self) -> Option<u32> {
        let LookupRequest { tenant, model, scheme, .. } = *self.request;
        self.tables.engines.load().block_tokens(tenant, model, scheme)
    }

    /// True if `replica` holds exactly `hash`. Ignores all thresholds.
    pub(crate) fn has_exact_match(&self, hash: &[u8], replica: &str) -> bool {
        let _pin = self.tables.store.readers.pin(0);
        let names = resolve_names(self.tables, self.request);
        let probe = names.as_ref().and_then(|names| Some((names, self.chain_probe(names)?)));
        let mut matches = Vec::new();
        probe.is_some_and(|(names, (probe, _))| {
            let slots = names.directory.slots.load();
            probe.exact(&self.tables.store, hash, &mut matches);
            matches.iter().any(|found| slots.get(found.slot).is_some_and(|held| *held.name == *replica))
        })
    }

    /// Searches the index. Requires a tenant, a model and a hash scheme.
    fn find(
        &self,
        resolved: &ResolvedKeys<'_, B>,
        larger_sizes: &[u32],
        rules: &LookupRules,
        names: Option<(&ResolvedNames, Option<&(ChainProbe, Freshness)>)>,
        slots: &ReplicaSlots,
        buffers: &mut Buffers<'_>,
    ) -> SearchResult {
        let mut gate = Gate::UnknownAdapter;
        if let Some((names, probe)) = names {
            let scope = &names.scope;
            if let Some((probe, freshness)) = probe {
                buffers.find_matches(self, probe, &resolved.keys, slots);
                for block_size in larger_sizes {
                    self.add_matches(*block_size, &resolved.keys, rules, probe, slots, buffers.ranking);
                }
                if buffers.ranking.match_count() > 0 {
                    let weights = WeightRule::new(rules, &resolved.keys, names, buffers.ranking);
                    self.rank(freshness, names, &weights, slots, buffers.ranking);
                    return match buffers.ranking.best() {
                        _ if resolved.is_too_short => SearchResult::Refused(Gate::MinimumPrefixTokens),
                        None => SearchResult::Refused(Gate::MinimumMatchedTokens),
                        Some(best) if thresholds::meets_routing_floor(rules, best) => {
                            SearchResult::PrefixMatch(*freshness)
                        }
                        Some(_) => SearchResult::Refused(Gate::RoutingFloor),
                    };
                }
                gate = thresholds::no_match(&resolved.keys, &buffers.ranking.matches, slots);
            }
            if resolved.is_too_short {
                gate = Gate::MinimumPrefixTokens;
            }
            if let LookupKeys::Exact(_) = resolved.keys
                && let scores = self.tenant_hot(&scope.serving.load())
                && !scores.is_empty()
            {
                let offered = rules.strategy.enable_tenant_hot && !resolved.is_too_short;
                return if offered { SearchResult::TenantHot(scores, gate) } else { SearchResult::Refused(gate) };
            }
        }
        SearchResult::Refused(self.unknown_name().unwrap_or(gate))
    }

    /// Adds the matches of the request's tokens in blocks of a larger size to the matches of `keys`. Each replica keeps
    /// its longest match.
    #[cold]
    fn add_matches(
        &self,
        block_size: u32,
        keys: &LookupKeys<'_, B>,
        rules: &LookupRules,
        probe: &ChainProbe,
        slots: &ReplicaSlots,
        ranking: &mut Ranking,
    ) {
        let mut fingerprints = Vec::new();
        let Ok(larger) = resolve(self.request, rules, block_size, &mut fingerprints) else { return };
        let earlier = std::mem::take(&mut ranking.matches);
        Buffers { ranking, tokens: &mut Vec::new() }.find_matches(self, probe, &larger.keys, slots);
        if let LookupKeys::Blocks { block_tokens, .. } = keys {
            for found in &mut ranking.matches {
                found.depth = (found.tokens / block_tokens).cast_unsigned();
            }
        }
        ranking.matches.extend(earlier);
        ranking.matches.sort_by_key(|found| (found.slot, Reverse(found.tokens)));
        ranking.matches.dedup_by_key(|found| found.slot);
        ranking.group(slots.orders(), i32::MIN, |found| found.tokens);
    }

    /// Scope for the store, and the freshness of its entries.
    pub(crate) fn chain_probe(&self, names: &ResolvedNames) -> Option<(ChainProbe, Freshness)> {
        let partition = names.partition.as_ref()?;
        let ttl_us = self.settings.ttl_us(self.request.tenant);
        let freshness = Freshness::new(self.now_us, ttl_us);
        Some((
            ChainProbe { domain: names.domain.id, partition: partition.id, oldest_us: freshness.oldest_us() },
            freshness,
        ))
    }

    /// Ranks the matches with enough tokens. The others still count for the distinguishing power.
    fn rank(
        &self,
        freshness: &Freshness,
        names: &ResolvedNames,
        weights: &WeightRule<'_>,
        slots: &ReplicaSlots,
        ranking: &mut Ranking,
    ) {
        let bias = scoring::slo_weight(self.config, self.request.ttft_ms);
        let weight = |tokens, at_least| weights.admits(tokens).then(|| weights.power(at_least));
        let freshness = *freshness;
        let score = move |found: &Match, pressure, power| {
            scoring::match_score(found.tokens, freshness.of_unexpired(found.seen_us), pressure, bias, power)
        };
        let pressure =
            |order| slots.by_order(order).map_or(1.0, |slot| self.pressure(&slot.replica, freshness.ttl_us()));
        match names.directory.reporting_count.get() {
            0 if !names.directory.has_live_stats.load(Ordering::Relaxed) => {
                ranking.rank(weight, move |found, _, power| score(found, 1.0, power))
            }
            _ => ranking.rank(weight, move |found, order, power| score(found, pressure(order), power)),
        }
    }

    /// Factor for a replica's pressure. Stats older than the TTL are ignored.
    pub(crate) fn pressure(&self, replica: &Replica, ttl_us: u64) -> f32 {
        let reported = |(pressure, at_us)| PressureReading::Reported(pressure, at_us);
        let (pressure, payload_us) = match replica.live.pressure().map_or_else(|| replica.pressure.read(), reported) {
            PressureReading::None => return 1.0,
            PressureReading::Reported(pressure, payload_us) => (pressure, payload_us),
            PressureReading::Changing => match &*replica.stats.load() {
                Some(report) => (report.stats.pressure, report.payload_us),
                None => return 1.0,
            },
        };
        match self.now_us.saturating_sub(payload_us) < ttl_us {
            true => scoring::pressure_factor(self.config.pressure_weight, pressure),
            false => 1.0,
        }
    }

    /// Accesses to record for the ranked matches, if the tenant's eviction policy is LFU. Beyond [`MAX_ACCESSES`]
    /// blocks, worse replicas get none.
    fn accesses(&self, keys: &LookupKeys<'_, B>, ranked: RankedMatches<'_>) -> Vec<EntryAccesses> {
        if !self.settings.is_lfu(self.request.tenant) {
            return Vec::new();
        }
        let mut blocks = 0;
        let ranked = ranked.iter().take_while(|(found, _, _)| {
            blocks += found.depth as usize;
            blocks <= MAX_ACCESSES
        });
        ranked.filter_map(|(found, slot, _)| self.accesses_of(keys, &slot.name, found.depth as usize)).collect()
    }

    /// Counts an access for each of the first `depth` blocks.
    fn accesses_of(&self, keys: &LookupKeys<'_, B>, replica: &str, depth: usize) -> Option<EntryAccesses> {
        let hashes = match *keys {
            LookupKeys::Chain { hashes, .. } => PackedHashes::pack(hashes.get(..depth)?),
            LookupKeys::Blocks { hashes, .. } => PackedHashes::pack(hashes.get(..depth)?),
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

    /// Gate that refuses a scope without entries: the first of tenant, model and hash scheme that has none, or the
    /// empty index if it may be seen to be empty, or no match if an engine is active in the scope. `None` if the scope
    /// has entries.
    fn unknown_name(&self) -> Option<Gate> {
        if self.tables.entries.get() == 0 && !self.config.hides_other_tenants {
            return Some(Gate::EmptyIndex);
        }
        let unknown = self.name_without_entries()?;
        // The names of an active engine are known before the engine has cached anything.
        let LookupRequest { tenant, model, scheme, .. } = *self.request;
        let engines = self.tables.engines.load();
        let has_active_engine = engines.of_scope(tenant, model, scheme).iter().any(|engine| !engine.is_hidden());
        Some(if has_active_engine { Gate::NoMatch } else { unknown })
    }

    /// Returns the gate for the first of the request's tenant, model and hash scheme that has no entries.
    fn name_without_entries(&self) -> Option<Gate> {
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

/// Reusable buffers of one lookup.
struct Buffers<'b> {
    ranking: &'b mut Ranking,
    tokens: &'b mut Vec<i32>,
}

impl Buffers<'_> {
    /// Finds all matches and groups them for the ranking.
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
                let reached = rule.find(probe, store, hashes, matches, search.is_interrupted);
                resume_points::shorten(probe, store, hashes, matches);
                self.group_runs(counts.get(..reached as usize).unwrap_or(counts), slots);
            }
            LookupKeys::Blocks { hashes, block_tokens } => {
                rule.find(probe, store, hashes, matches, search.is_interrupted);
                resume_points::shorten(probe, store, hashes, matches);
                self.group_runs_of_equal_blocks(block_tokens, hashes.len(), slots);
            }
            LookupKeys::Exact(hash) => {
                probe.exact(store, hash, matches);
                self.ranking.group(slots.orders(), i32::MIN, |found| found.tokens);
            }
        }
    }

    /// Groups the runs that have any tokens. The tokens of a run are the saturating sum of its blocks' token counts.
    fn group_runs(&mut self, counts: &[i32], slots: &ReplicaSlots) {
        let first = counts.first().copied().unwrap_or(0);
        // Fast path: usually all blocks have the same number of tokens.
        if counts.is_empty() || counts[1..] == counts[..counts.len() - 1] {
            return self.group_runs_of_equal_blocks(first, counts.len(), slots);
        }
        let sums = &mut *self.tokens;
        sums.clear();
        let mut sum = 0i32;
        sums.extend(counts.iter().map(|&count| {
            sum = sum.saturating_add(count);
            sum
        }));
        self.ranking.group(slots.orders(), 1, |found| {
            (found.depth as usize).checked_sub(1).and_then(|last| sums.get(last)).copied().unwrap_or(0)
        });
    }

    /// Same as `group_runs`, if the runs have up to `blocks` blocks of `block_tokens` tokens each.
    fn group_runs_of_equal_blocks(&mut self, block_tokens: i32, blocks: usize, slots: &ReplicaSlots) {
        // The casts are exact: a chain is far shorter than 2^31 blocks.
        match block_tokens.checked_mul(blocks as i32) {
            Some(_) => self.ranking.group(slots.orders(), 1, |found| block_tokens * found.depth as i32),
            None => self.ranking.group(slots.orders(), 1, |found| block_tokens.saturating_mul(found.depth as i32)),
        }
    }
}
