//! Explains one lookup: what was looked up, which gate refused it, and for each replica where its run of blocks ends
//! and what its score is made of. The lookup itself runs, with the same functions as always, and `explain` reads what
//! it found.

use crate::catalog::names::{NamedItem, Replica};
use crate::catalog::tables::{NameKind, Tables};
use crate::fingerprint;
use crate::lookup::config::LookupRules;
use crate::lookup::explanation::{Explanation, InputKind, LookupInput, ReplicaDepth, ReplicaMatch, RunEnd};
use crate::lookup::match_rule::of_slot;
use crate::lookup::reason::Gate;
use crate::lookup::request::{LookupRequest, Prompt};
use crate::lookup::resolve::{LookupKeys, salt_root};
use crate::lookup::scope_cache::resolve_names;
use crate::lookup::scoring::{self, Freshness};
use crate::lookup::scratch::LookupScratch;
use crate::lookup::search::{Search, Steps};
use crate::lookup::weight_rule::WeightRule;
use crate::store::chain_lookup::{self, ChainProbe, Match};
use crate::store::reported_tier;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of replicas in an explanation.
const MAX_REPLICAS: usize = 4_096;
/// Maximum number of names in a list of known ones.
const MAX_NAMES: usize = 20;
/// Largest block size that is tried for token ids without a match.
const MAX_BLOCK_TOKENS: usize = 2_048;

impl<B: AsRef<[u8]>> Search<'_, '_, B> {
    /// Runs the lookup and explains it.
    pub(crate) fn explain(&self) -> Explanation {
        let rules = LookupRules::of(self.settings.policies.policies.get(self.request.tenant), self.config);
        let mut gaps = self.depths();
        gaps.retain(ReplicaDepth::has_gap);
        gaps.sort_by_key(|gap| std::cmp::Reverse(gap.deepest_block));
        gaps.truncate(MAX_NAMES);
        self.answer_with_steps(&mut LookupScratch::default(), |answer, steps| {
            let answer = answer.to_owned();
            let keys = steps.map(|steps| &steps.resolved.keys);
            let is_unmatched =
                matches!(answer.gate, Some(Gate::NoMatch | Gate::UnknownAdapter | Gate::UnknownHashScheme));
            Explanation {
                input: keys.map(|keys| input(keys, self.request)),
                minimum_prefix_tokens: rules.minimum_prefix_tokens.unwrap_or(0),
                minimum_matched_tokens: rules.minimum_matched_tokens.max(0),
                routing_floor_score: rules.routing_floor_score,
                ttl_us: self.settings.ttl_us(self.request.tenant),
                serving_replicas: steps
                    .and_then(|steps| steps.names)
                    .map_or(0, |names| names.scope.serving_count.get()),
                replicas: steps.map_or_else(Vec::new, |steps| self.replica_matches(steps, &rules, answer.gate)),
                known_names: answer.gate.map_or_else(Vec::new, |gate| known_names(self.tables, self.request, gate)),
                known_elsewhere: match keys.and_then(LookupKeys::first) {
                    Some(first) if is_unmatched => known_elsewhere(self.tables, self.request, first),
                    _ => Vec::new(),
                },
                registered_block_tokens: self.registered_block_size(),
                reported_block_tokens: resolve_names(self.tables, self.request)
                    .and_then(|names| names.scope.reported_block_tokens()),
                matching_block_tokens: steps
                    .filter(|_| is_unmatched)
                    .and_then(|steps| self.matching_block_tokens(steps)),
                gaps,
                answer,
            }
        })
    }

    /// Explains the match of each replica. `gate` is the one that refused the whole lookup.
    fn replica_matches(&self, steps: &Steps<'_, '_, B>, rules: &LookupRules, gate: Option<Gate>) -> Vec<ReplicaMatch> {
        let (Some(names), Some((probe, freshness))) = (steps.names, steps.probe) else { return Vec::new() };
        let (keys, slots) = (&steps.resolved.keys, steps.slots);
        let weights = WeightRule::new(rules, keys, names, steps.ranking);
        let mut holders = BlockHolders {
            tables: self.tables,
            probe: ChainProbe { oldest_us: 0, ..*probe },
            keys,
            read: BTreeMap::new(),
        };
        let expired = holders.of_block(0).iter().filter(|found| freshness.expired_us(found.seen_us).is_some());
        let expired = expired.filter(|found| of_slot(&steps.ranking.matches, found.slot).is_none());
        let expired: Vec<Match> = expired.map(|found| Match { depth: 0, tokens: 0, ..*found }).collect();
        let found = steps.ranking.matches.iter().chain(&expired).filter_map(|found| {
            let replica = slots.get_any(found.slot)?;
            let tokens = found.tokens;
            let gate = match found.depth {
                0 => Some(Gate::NoMatch),
                _ if slots.is_hidden(found.slot) => Some(Gate::InactiveReplica),
                _ if tokens <= 0 && weights.is_chain => Some(Gate::ZeroTokenCounts),
                _ if !weights.admits(tokens) => Some(Gate::MinimumMatchedTokens),
                _ => gate,
            };
            let power = weights.power(steps.ranking.count_at_least(tokens));
            Some((found.slot, self.replica_match(found, replica, tokens, freshness, power, gate)))
        });
        let mut replicas: Vec<(u32, ReplicaMatch)> = found.collect();
        replicas.sort_by(|(_, a), (_, b)| {
            let rank = |found: &ReplicaMatch| (found.gate.is_some(), found.matched_blocks == 0);
            rank(a).cmp(&rank(b)).then(b.score.total_cmp(&a.score)).then_with(|| a.replica.cmp(&b.replica))
        });
        replicas.truncate(MAX_REPLICAS);
        let mut by_end: Vec<&mut (u32, ReplicaMatch)> = replicas.iter_mut().collect();
        by_end.sort_by_key(|(_, found)| found.matched_blocks);
        by_end.into_iter().for_each(|(slot, found)| holders.explain_end(*slot, found, freshness));
        replicas.into_iter().map(|(_, found)| found).collect()
    }

    /// Explains the match of one replica, apart from its end.
    fn replica_match(
        &self,
        found: &Match,
        replica: &Replica,
        tokens: i32,
        freshness: &Freshness,
        power: f32,
        gate: Option<Gate>,
    ) -> ReplicaMatch {
        let slo_weight = scoring::slo_weight(self.config, self.request.ttft_ms);
        let fresh = freshness.of(found.seen_us);
        let pressure = self.pressure(replica, freshness.ttl_us());
        ReplicaMatch {
            replica: Arc::clone(&replica.name),
            matched_blocks: found.depth,
            matched_tokens: tokens,
            reported_tokens: 0,
            end: RunEnd::Complete,
            next_hash: Vec::new(),
            tier: reported_tier(found.coldness),
            freshness: fresh,
            pressure_factor: pressure,
            slo_factor: scoring::slo_factor(slo_weight, fresh),
            distinguishing_power: power,
            score: scoring::match_score(tokens, fresh, pressure, slo_weight, power),
            gate,
        }
    }

    /// Tokens per block with which the first block of the request's token ids matches.
    fn matching_block_tokens(&self, steps: &Steps<'_, '_, B>) -> Option<u32> {
        let (LookupKeys::Blocks { .. }, Some((probe, _))) = (&steps.resolved.keys, steps.probe) else { return None };
        let tokens = match (self.request.token_ids, self.request.prompt) {
            ([], Prompt::Tokens(tokens)) => tokens,
            (tokens, _) => tokens,
        };
        let (root, mut found) = (salt_root(self.request), Vec::new());
        let size = (1..=tokens.len().min(MAX_BLOCK_TOKENS)).find(|&size| {
            let Some(hash) = fingerprint::chain_from(root, tokens, size).next() else { return false };
            probe.exact(&self.tables.store, &fingerprint::to_bytes(hash), &mut found);
            !found.is_empty()
        })?;
        u32::try_from(size).ok()
    }
}

/// Input that the keys were taken from.
fn input<B>(keys: &LookupKeys<'_, B>, request: &LookupRequest<'_, B>) -> LookupInput {
    let (kind, blocks, tokens) = match *keys {
        LookupKeys::Chain { hashes, counts } => {
            let tokens = counts.iter().fold(0i32, |sum, &count| sum.saturating_add(count));
            (InputKind::BlockHashes, hashes.len(), tokens)
        }
        LookupKeys::Blocks { hashes, block_tokens } => {
            let blocks = i32::try_from(hashes.len()).unwrap_or(i32::MAX);
            (InputKind::TokenIds, hashes.len(), blocks.saturating_mul(block_tokens))
        }
        LookupKeys::Exact(hash) => {
            let is_given = hash.is_empty() || !request.prefix_hash.is_empty();
            let (kind, tokens) = match is_given {
                true => (InputKind::PrefixHash, request.prefix_token_count),
                false => (InputKind::TokenIds, i32::try_from(request.token_ids.len()).unwrap_or(i32::MAX)),
            };
            (kind, usize::from(!hash.is_empty()), tokens)
        }
    };
    LookupInput { kind, blocks, tokens }
}

/// Replicas that hold the blocks of a request, expired entries included. Remembers those of the blocks that were read
/// last.
struct BlockHolders<'i, 'a, B> {
    tables: &'i Tables,
    probe: ChainProbe,
    keys: &'i LookupKeys<'a, B>,
    read: BTreeMap<usize, Vec<Match>>,
}

impl<B: AsRef<[u8]>> BlockHolders<'_, '_, B> {
    /// Holders of a block, ascending by replica slot.
    fn of_block(&mut self, block: usize) -> &[Match] {
        self.read.entry(block).or_insert_with(|| {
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

    /// Adds why the run of a replica ends. Call it for the shortest runs first.
    fn explain_end(&mut self, slot: u32, found: &mut ReplicaMatch, freshness: &Freshness) {
        let next = found.matched_blocks as usize;
        self.read = self.read.split_off(&next.saturating_sub(1));
        let last = next.checked_sub(1).and_then(|last| self.entry(last, slot));
        found.reported_tokens = last.map_or(0, |last| last.tokens);
        let Some(hash) = self.keys.get(next) else { return };
        found.next_hash = hash.to_vec();
        found.end = match self.entry(next, slot) {
            None => RunEnd::Missing,
            Some(entry) => freshness.expired_us(entry.seen_us).map_or(RunEnd::Stopped, RunEnd::Expired),
        };
    }
}

/// Names with entries that a request could have instead of the missing or unknown one that `gate` refused.
fn known_names<B>(tables: &Tables, request: &LookupRequest<'_, B>, gate: Gate) -> Vec<Arc<str>> {
    let guard = tables.names.guard();
    let domain = tables.domain(request.tenant, request.model, &guard);
    let place = match gate {
        Gate::EmptyTenant | Gate::UnknownTenant => Some((NameKind::Tenant, 0)),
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
    let Some((kind, parent)) = place else { return Vec::new() };
    let of_parent = tables.names.iter(&guard).filter(|(key, _)| key.kind == kind && key.parent == parent);
    let in_use = of_parent.filter(|(_, item)| match item {
        NamedItem::Tenant(tenant) => !tenant.is_reserved && tenant.entries.get() > 0,
        NamedItem::Domain(domain, _) => domain.entries.get() > 0,
        NamedItem::Scope(scope) => scope.entries.get() > 0,
        _ => true,
    });
    let mut names: Vec<Arc<str>> = in_use.map(|(key, _)| Arc::clone(&key.name)).collect();
    names.sort_unstable();
    names.truncate(MAX_NAMES);
    names
}

/// Hash schemes and adapters of the request's model that have a hash.
fn known_elsewhere<B>(tables: &Tables, request: &LookupRequest<'_, B>, hash: &[u8]) -> Vec<(Arc<str>, Arc<str>)> {
    let guard = tables.names.guard();
    let Some(domain) = tables.domain(request.tenant, request.model, &guard) else { return Vec::new() };
    let partitions = chain_lookup::partitions_with_hash(&tables.store, domain.id, hash);
    if partitions.is_empty() {
        return Vec::new();
    }
    let items = tables.names.iter(&guard).filter_map(|(_, item)| match item {
        NamedItem::Partition(partition) if partitions.contains(&partition.id) => Some(partition),
        _ => None,
    });
    let other = items.filter(|found| (&*found.scheme, &*found.adapter) != (request.scheme, request.adapter));
    let mut names: Vec<_> = other.map(|found| (Arc::clone(&found.scheme), Arc::clone(&found.adapter))).collect();
    names.sort_unstable();
    names.truncate(MAX_NAMES);
    names
}
