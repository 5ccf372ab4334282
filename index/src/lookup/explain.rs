//! Explains one lookup: what was looked up, which gate (unmet condition) refused it, and for each replica where its
//! match ends and how its score was computed. It runs the ordinary lookup, and then inspects the intermediate results.

use crate::catalog::directory::ReplicaSlots;
use crate::catalog::names::Replica;
use crate::catalog::tables::{NO_PARENT, NameKind, NamedItem, Tables};
use crate::engine::Registration;
use crate::fingerprint;
use crate::lookup::config::LookupRules;
use crate::lookup::explanation::{Explanation, InputKind, LookupInput, ReplicaDepth, ReplicaMatch, RunEnd};
use crate::lookup::match_rule::of_slot;
use crate::lookup::reason::Gate;
use crate::lookup::request::{LookupAnswer, LookupRequest};
use crate::lookup::resolve::{KeySource, LookupKeys, chain_tokens, computed_chain_tokens, key_source};
use crate::lookup::scope_cache::resolve_names;
use crate::lookup::scoring::{self, Freshness};
use crate::lookup::scratch::LookupScratch;
use crate::lookup::search::{PartitionProbe, Query, Search, Trace};
use crate::lookup::weight_rule::WeightRule;
use crate::rows::PartitionName;
use crate::store::chain_lookup::{self, ChainProbe, Match};
use crate::store::reported_tier;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of replicas in an explanation.
const MAX_REPLICAS: usize = 4_096;
/// Maximum length of the other lists in an explanation.
const MAX_LISTED: usize = 20;
/// Largest block size that is tried for token ids without a match.
const MAX_BLOCK_TOKENS: usize = 2_048;
/// After an eviction, a quota stays full down to this share, because engines also remove entries.
const FULL_QUOTA_SHARE: f64 = 0.9;

impl<B: AsRef<[u8]>> Search<'_, '_, B> {
    /// Runs the lookup and explains it.
    pub(crate) fn explain(&self) -> Explanation {
        let rules = LookupRules::of(self.settings.policy(self.request.tenant), self.config);
        let gaps = self.deepest_gaps();
        self.answer_with_trace(&mut LookupScratch::default(), |answer, trace| {
            let mut explanation = self.explain_answer(answer.to_owned(), &rules, gaps);
            if let Some(trace) = trace {
                self.explain_search(trace, &rules, &mut explanation);
            }
            explanation
        })
    }

    /// Implements [`crate::View::unknown_name`].
    pub(crate) fn unknown_name(&self) -> Option<Gate> {
        if let Some(gate) = self.name_without_entries() {
            let LookupRequest { tenant, model, .. } = *self.request;
            let engines = self.tables.engines.load();
            return if !engines.of_scope(self.scope_names()).is_empty() {
                None
            } else if engines.of_model(tenant, model).next().is_some() {
                Some(Gate::UnknownHashScheme)
            } else if gate == Gate::UnknownTenant && engines.of_tenant(tenant).next().is_some() {
                Some(Gate::UnknownModel)
            } else {
                Some(gate)
            };
        }
        let names = resolve_names(self.tables, self.request)?;
        names.partition.is_none().then_some(Gate::UnknownAdapter)
    }

    /// Returns the replicas that hold a block beyond the end of their match, the deepest first.
    fn deepest_gaps(&self) -> Vec<ReplicaDepth> {
        let mut gaps = self.depths().replicas;
        gaps.retain(ReplicaDepth::has_gap);
        gaps.sort_by_key(|gap| std::cmp::Reverse(gap.deepest_block));
        gaps.truncate(MAX_LISTED);
        gaps
    }

    /// Returns the parts of the explanation that exist for every lookup.
    fn explain_answer(&self, answer: LookupAnswer, rules: &LookupRules, gaps: Vec<ReplicaDepth>) -> Explanation {
        let gate = answer.gate;
        let names = resolve_names(self.tables, self.request);
        Explanation {
            answer,
            input: None,
            minimum_prefix_tokens: rules.minimum_prefix_tokens,
            minimum_matched_tokens: Some(rules.minimum_matched_tokens).filter(|&minimum| minimum > 0),
            routing_floor_score: rules.routing_floor_score,
            ttl_us: self.settings.ttl_us(self.request.tenant),
            serving_replicas: 0,
            replicas: Vec::new(),
            known_names: gate.map_or_else(Vec::new, |gate| known_names(self.tables, self.request, gate)),
            known_elsewhere: Vec::new(),
            registered_block_tokens: self.registered_block_size(),
            reported_block_tokens: names.and_then(|names| names.scope.most_common_block_size()),
            matching_block_tokens: None,
            gaps,
            full_quota: full_quota(self.tables, self.request.tenant),
        }
    }

    /// Adds the parts of the explanation that exist only if the index was searched.
    fn explain_search(&self, trace: &Trace<'_, '_, B>, rules: &LookupRules, explanation: &mut Explanation) {
        let keys = &trace.query.resolved.keys;
        let gate = explanation.answer.gate;
        explanation.input = Some(input(keys, self.request));
        explanation.serving_replicas = trace.query.names.map_or(0, |names| names.scope.serving_count.get());
        explanation.replicas = self.replica_matches(trace, rules, gate);
        if matches!(gate, Some(Gate::NoMatch | Gate::UnknownAdapter | Gate::UnknownHashScheme)) {
            if let Some(first) = keys.first() {
                explanation.known_elsewhere = known_elsewhere(self.tables, self.request, first);
            }
            // A listed replica holds the first block, so the block size is right.
            if explanation.replicas.is_empty() {
                explanation.matching_block_tokens = self.matching_block_tokens(trace.query, rules);
            }
        }
    }

    /// Explains the match of each replica. `lookup_gate` applies to the replicas that have no gate of their own.
    fn replica_matches(
        &self,
        trace: &Trace<'_, '_, B>,
        rules: &LookupRules,
        lookup_gate: Option<Gate>,
    ) -> Vec<ReplicaMatch> {
        let Some(names) = trace.query.names else { return Vec::new() };
        let Some(PartitionProbe { probe, freshness }) = trace.query.partition else { return Vec::new() };
        let keys = &trace.query.resolved.keys;
        let slots = trace.query.slots;
        let weights = WeightRule::new(rules, keys, names, trace.ranking);
        let including_expired = ChainProbe { oldest_us: 0, ..*probe };
        let mut holders =
            BlockHolders { tables: self.tables, probe: including_expired, keys, by_block: BTreeMap::new() };

        let matches = holders.with_empty_matches(&trace.ranking.matches);
        let mut replicas = Vec::new();
        for found in &matches {
            let Some(replica) = slots.get_including_hidden(found.slot) else { continue };
            let gate = replica_gate(found, slots, &weights).or(lookup_gate);
            let weight = weights.weight(trace.ranking.count_at_least(found.tokens));
            replicas.push((found.slot, self.replica_match(found, replica, freshness, weight, gate)));
        }
        replicas.sort_by(|(_, a), (_, b)| listing_order(a, b));
        replicas.truncate(MAX_REPLICAS);

        let mut shortest_first: Vec<_> = replicas.iter_mut().collect();
        shortest_first.sort_by_key(|(_, replica)| replica.matched_blocks);
        let mut hybrid = Vec::new();
        probe.exact(&self.tables.store, &fingerprint::to_bytes(fingerprint::HYBRID_MARKER), &mut hybrid);
        for (slot, replica) in shortest_first {
            holders.explain_end(*slot, replica, freshness);
            if replica.end == RunEnd::Stopped && of_slot(&hybrid, *slot).is_some() {
                replica.end = RunEnd::NoResumePoint;
            }
        }
        replicas.into_iter().map(|(_, replica)| replica).collect()
    }

    /// Explains the match of one replica, apart from the fields that [`BlockHolders::explain_end`] sets.
    fn replica_match(
        &self,
        found: &Match,
        replica: &Replica,
        freshness: &Freshness,
        weight: f32,
        gate: Option<Gate>,
    ) -> ReplicaMatch {
        let slo_weight = scoring::slo_weight(self.config, self.request.ttft_ms);
        let match_freshness = freshness.of(found.seen_us);
        let pressure = self.pressure_factor(replica, freshness.ttl_us());
        ReplicaMatch {
            replica: Arc::clone(&replica.name),
            matched_blocks: found.depth,
            matched_tokens: found.tokens,
            reported_tokens: 0,
            end: RunEnd::Complete,
            next_hash: None,
            tier: reported_tier(found.coldness),
            freshness: match_freshness,
            pressure_factor: pressure,
            slo_factor: scoring::slo_factor(slo_weight, match_freshness),
            distinguishing_power: weight,
            score: scoring::match_score(found.tokens, match_freshness, pressure, slo_weight, weight),
            gate,
        }
    }

    /// Returns the smallest block size with which the first block of the request's token ids matches.
    fn matching_block_tokens(&self, query: &Query<'_, '_, B>, rules: &LookupRules) -> Option<u32> {
        let LookupKeys::ComputedChain { .. } = query.resolved.keys else { return None };
        let probe = query.partition?.probe;
        let KeySource::Tokens(tokens) = key_source(self.request, rules) else { return None };
        let root = self.request.salt_root();
        let mut found = Vec::new();
        for size in 1..=tokens.len().min(MAX_BLOCK_TOKENS) {
            let Some(hash) = fingerprint::prompt_chain(root, tokens, self.request.media, size).next() else { continue };
            probe.exact(&self.tables.store, &fingerprint::to_bytes(hash), &mut found);
            if !found.is_empty() {
                return u32::try_from(size).ok();
            }
        }
        None
    }
}

/// Returns the gate that refuses one replica, whatever the other replicas match.
fn replica_gate(found: &Match, slots: &ReplicaSlots, weights: &WeightRule<'_>) -> Option<Gate> {
    if found.depth == 0 {
        Some(Gate::NoMatch)
    } else if slots.is_hidden(found.slot) {
        Some(Gate::InactiveReplica)
    } else if found.tokens <= 0 && weights.is_chain {
        Some(Gate::ZeroTokenCounts)
    } else if !weights.is_long_enough(found.tokens) {
        Some(Gate::MinimumMatchedTokens)
    } else {
        None
    }
}

/// Orders recommended replicas first and empty matches last, and otherwise by descending score and by name.
fn listing_order(a: &ReplicaMatch, b: &ReplicaMatch) -> Ordering {
    let group = |replica: &ReplicaMatch| (replica.gate.is_some(), replica.matched_blocks == 0);
    group(a).cmp(&group(b)).then(b.score.total_cmp(&a.score)).then_with(|| a.replica.cmp(&b.replica))
}

/// Input that the keys were taken from.
fn input<B>(keys: &LookupKeys<'_, B>, request: &LookupRequest<'_, B>) -> LookupInput {
    match *keys {
        LookupKeys::Chain { hashes, counts } => {
            LookupInput { kind: InputKind::BlockHashes, blocks: hashes.len(), tokens: chain_tokens(counts) }
        }
        LookupKeys::ComputedChain { hashes, block_tokens } => {
            let tokens = computed_chain_tokens(hashes.len(), block_tokens);
            LookupInput { kind: InputKind::TokenIds, blocks: hashes.len(), tokens }
        }
        LookupKeys::Exact([]) => {
            LookupInput { kind: InputKind::PrefixHash, blocks: 0, tokens: request.prefix_token_count }
        }
        // Without chain matching, token ids are reduced to the hash of their last block.
        LookupKeys::Exact(_) if request.prefix_hash.is_empty() => {
            let tokens = i32::try_from(request.token_ids.len()).unwrap_or(i32::MAX);
            LookupInput { kind: InputKind::TokenIds, blocks: 1, tokens }
        }
        LookupKeys::Exact(_) => {
            LookupInput { kind: InputKind::PrefixHash, blocks: 1, tokens: request.prefix_token_count }
        }
    }
}

/// Finds and caches the replicas that hold each block of a request, including expired entries.
struct BlockHolders<'i, 'a, B> {
    tables: &'i Tables,
    probe: ChainProbe,
    keys: &'i LookupKeys<'a, B>,
    by_block: BTreeMap<usize, Vec<Match>>,
}

impl<B: AsRef<[u8]>> BlockHolders<'_, '_, B> {
    /// Holders of a block, ascending by replica slot.
    fn of_block(&mut self, block: usize) -> &[Match] {
        self.by_block.entry(block).or_insert_with(|| {
            let mut found = Vec::new();
            if let Some(hash) = self.keys.get(block) {
                self.probe.exact(&self.tables.store, hash, &mut found);
            }
            found
        })
    }

    /// Entry of one replica for a block.
    fn entry(&mut self, block: usize, slot: u32) -> Option<Match> {
        of_slot(self.of_block(block), slot)
    }

    /// Returns `matches`, followed by an empty match for each other replica that holds or held the first block.
    fn with_empty_matches(&mut self, matches: &[Match]) -> Vec<Match> {
        let mut all = matches.to_vec();
        for holder in self.of_block(0) {
            if of_slot(matches, holder.slot).is_none() {
                all.push(Match { depth: 0, tokens: 0, ..*holder });
            }
        }
        all
    }

    /// Sets the `reported_tokens`, `next_hash` and `end` of a replica's match. Call it for the shortest matches first.
    fn explain_end(&mut self, slot: u32, replica: &mut ReplicaMatch, freshness: &Freshness) {
        let next = replica.matched_blocks as usize;
        // Bound the cache: later calls need no earlier blocks.
        self.by_block = self.by_block.split_off(&next.saturating_sub(1));
        let last = next.checked_sub(1).and_then(|last| self.entry(last, slot));
        replica.reported_tokens = last.map_or(0, |last| last.tokens);
        let Some(hash) = self.keys.get(next) else { return };
        replica.next_hash = Some(hash.to_vec());
        replica.end = match self.entry(next, slot) {
            None => RunEnd::Missing,
            Some(entry) => freshness.time_since_expiry_us(entry.seen_us).map_or(RunEnd::Stopped, RunEnd::Expired),
        };
    }
}

/// Implements [`crate::View::full_quota`].
pub(crate) fn full_quota(tables: &Tables, tenant: &str) -> Option<u64> {
    let quota = *tables.settings.load().policies.quotas.get(tenant)?;
    let guard = tables.names.guard();
    let tenant = tables.tenant(tenant, &guard);
    let prefixes = tenant.map_or(0, |tenant| tenant.prefixes.get());
    let has_evictions = tenant.is_some_and(|tenant| tenant.evicted_entries.get() > 0);
    let full_share = if has_evictions { FULL_QUOTA_SHARE } else { 1.0 };
    (prefixes as f64 >= full_share * quota as f64).then_some(quota)
}

/// Implements [`crate::View::reported_names`].
pub(crate) fn reported_names<B>(tables: &Tables, request: &LookupRequest<'_, B>, gate: Gate) -> Vec<Arc<str>> {
    let mut names = BTreeSet::from_iter(known_names(tables, request, gate));
    for shared in tables.engines.load().iter().filter(|shared| shared.is_active()) {
        let Registration { id, info, .. } = &shared.engine.registration;
        let name = match gate {
            Gate::UnknownTenant => &id.tenant,
            Gate::UnknownModel if id.tenant == request.tenant => &id.model,
            Gate::UnknownHashScheme if id.tenant == request.tenant && id.model == request.model => &info.scheme,
            _ => continue,
        };
        names.insert(name.as_str().into());
    }
    names.into_iter().collect()
}

/// Suggests alternatives for the missing or unknown name that `gate` refused: the names that have entries.
fn known_names<B>(tables: &Tables, request: &LookupRequest<'_, B>, gate: Gate) -> Vec<Arc<str>> {
    let guard = tables.names.guard();
    let domain = tables.domain(request.tenant, request.model, &guard);
    let siblings = match gate {
        Gate::EmptyTenant | Gate::UnknownTenant => Some((NameKind::Tenant, NO_PARENT)),
        Gate::EmptyModel | Gate::UnknownModel => {
            tables.tenant(request.tenant, &guard).map(|tenant| (NameKind::Domain, tenant.id))
        }
        Gate::EmptyHashScheme | Gate::UnknownHashScheme => domain.map(|domain| (NameKind::Scope, domain.id)),
        Gate::UnknownAdapter => {
            let scope = domain.and_then(|domain| tables.scope(domain.id, request.scheme, &guard));
            scope.map(|scope| (NameKind::Partition, scope.id))
        }
        _ => None,
    };
    let Some((kind, parent)) = siblings else { return Vec::new() };
    let of_parent = tables.names.iter(&guard).filter(|(key, _)| key.kind == kind && key.parent == parent);
    let suggested = of_parent.filter(|(_, item)| may_be_suggested(item));
    let mut names: Vec<Arc<str>> = suggested.map(|(key, _)| Arc::clone(&key.name)).collect();
    names.sort_unstable();
    names.truncate(MAX_LISTED);
    names
}

/// False for the reserved tenant, and for a tenant, domain or scope without entries.
fn may_be_suggested(item: &NamedItem) -> bool {
    match item {
        NamedItem::Tenant(tenant) => !tenant.is_reserved && tenant.entries.get() > 0,
        NamedItem::Domain(domain, _) => domain.entries.get() > 0,
        NamedItem::Scope(scope) => scope.entries.get() > 0,
        NamedItem::Partition(_) | NamedItem::Model(_) | NamedItem::Replica(_) => true,
    }
}

/// Returns the other hash schemes and adapters of the request's model that contain `hash`.
fn known_elsewhere<B>(tables: &Tables, request: &LookupRequest<'_, B>, hash: &[u8]) -> Vec<PartitionName> {
    let guard = tables.names.guard();
    let Some(domain) = tables.domain(request.tenant, request.model, &guard) else { return Vec::new() };
    let partitions = chain_lookup::partitions_with_hash(&tables.store, domain.id, hash);
    if partitions.is_empty() {
        return Vec::new();
    }
    let mut names = Vec::new();
    for (_, item) in tables.names.iter(&guard) {
        let NamedItem::Partition(partition) = item else { continue };
        let is_requested = *partition.scheme == *request.scheme && *partition.adapter == *request.adapter;
        if partitions.contains(&partition.id) && !is_requested {
            names.push(PartitionName { scheme: partition.scheme.to_string(), adapter: partition.adapter.to_string() });
        }
    }
    names.sort_unstable();
    names.truncate(MAX_LISTED);
    names
}
