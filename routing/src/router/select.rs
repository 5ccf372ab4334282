//! Matches a prompt in the index, and describes the candidates for the ledger.

mod pulls;

use crate::engines::filter::{self, Confidence, Filters, Replicas, Serving};
use crate::engines::health::{Caller, Condition};
use crate::engines::inventory::Pools;
use crate::engines::large_pool::{LARGE, LargePool, PoolKey};
use crate::engines::matches::Scope;
use crate::engines::pool::{RegisteredModel, Replica};
use crate::engines::service::Service;
use crate::engines::tenant::Tenant;
use crate::identify::blocks::BlockScheme;
use crate::identify::{PreviousTurn, PromptBlocks, SentPrefix};
use crate::live::Chosen;
use crate::pick::{Candidate, HOST_LOAD_SHARE, HashedPrefix, Order, PrefixKind, Request, Role, Slots};
use crate::request::prompt::{Checkpoint, Digests, MAX_PROMPTS, Prompt};
use crate::router::members::engines_of;
use crate::router::plan::Plan;
use crate::router::selection::Selection;
use crate::tokenize::Target;
use crate::{IndexView, Reason};
use prefixd_index::fingerprint;
use prefixd_routing_protocols::live::Sighting;
use std::sync::Arc;

/// Assumed block size of an engine that doesn't report it, in tokens.
const USUAL_BLOCK_TOKENS: u32 = 16;
/// Share of a previously routed prefix that the index must confirm in order to override session affinity.
const CONFIRMED_SHARE: f64 = 0.8;
/// Maximum number of replicas of a large pool that are considered because they received a prefix of the prompt.
const MAX_PLACED: usize = 12;
/// Time after a turn for which its model is considered loaded, although the last probe may not show that.
const JUST_LOADED_US: u64 = 30_000_000;
/// Maximum number of checkpoints of a prompt without blocks that become hashed prefixes.
const MAX_DIGEST_PREFIXES: usize = 1_024;

/// The replicas that may receive a request, and where their caches are in the index.
pub(super) struct Candidates {
    pub(super) tenant: Arc<Tenant>,
    pub(super) model: Option<Arc<RegisteredModel>>,
    pub(super) scheme: BlockScheme,
    /// Replicas that generate the answer; never empty.
    pub(super) decode: Replicas,
    /// Prefill-only replicas, if any other candidate is decode-only.
    pub(super) prefill: Replicas,
    /// Replicas that serve only their existing conversations.
    draining: Replicas,
    /// Replicas of the pool with a tier for pulls, whether or not they are candidates.
    peers: Replicas,
    /// Where the previous turn went. It is only looked up if a replica is draining or has slots.
    previous_turn: Option<PreviousTurn>,
    filters: Filters,
    /// The whole pool, if the candidates are a sample.
    large: Option<Arc<LargePool>>,
}

/// Who has one sequence of a prompt.
pub(super) struct Matches {
    pub(super) known: PromptBlocks,
    /// Each candidate's match in the index.
    runs: Vec<InIndex>,
    /// The most blocks that any replica of the model has.
    best_blocks: u32,
    /// Hashed prefixes from the digests of its text, if it has no blocks.
    digest_prefixes: Arc<[HashedPrefix]>,
    /// The prefixes of the sequence that replicas have received, unless the index rules them out.
    placements: Vec<SentPrefix>,
}

impl Matches {
    /// A sequence that no engine finds in its cache.
    pub(super) fn none(known: PromptBlocks) -> Self {
        Self::new(PromptBlocks { blocks: Arc::default(), ..known }, Vec::new(), 0, Vec::new())
    }

    fn new(known: PromptBlocks, runs: Vec<InIndex>, best_blocks: u32, placements: Vec<SentPrefix>) -> Self {
        Self { known, runs, best_blocks, digest_prefixes: Arc::default(), placements }
    }

    /// Lets parallel requests find each other by these digests, if the sequence has no blocks.
    pub(super) fn with_digests(mut self, digests: &Digests) -> Self {
        if self.known.blocks.is_empty() {
            let tokens_per_byte = f64::from(self.known.tokens) / digests.end.bytes.max(1) as f64;
            let prefixes = digests.chain.iter().take(MAX_DIGEST_PREFIXES);
            let prefix = |at: &Checkpoint| HashedPrefix {
                tokens: (at.bytes as f64 * tokens_per_byte) as u32,
                hash: at.digest as u64,
            };
            self.digest_prefixes = prefixes.map(prefix).collect();
        }
        self
    }

    /// Leading tokens that a replica got before, in whole blocks and without the last token.
    fn sent_tokens(&self, replica: &Replica, block_tokens: u32) -> u32 {
        let Some(prefix) = self.placements.iter().find(|prefix| prefix.replica == replica.key) else { return 0 };
        let sent = (f64::from(self.known.tokens) * prefix.share) as u32;
        let usable = sent.min(self.known.tokens.saturating_sub(1));
        let block_tokens = if block_tokens == 0 { USUAL_BLOCK_TOKENS } else { block_tokens };
        usable - usable % block_tokens
    }

    fn prefixes(&self, block_tokens: u32) -> (Arc<[HashedPrefix]>, PrefixKind) {
        match &*self.known.blocks {
            [] => (Arc::clone(&self.digest_prefixes), PrefixKind::Digests),
            blocks if self.known.is_complete => (HashedPrefix::of_blocks(blocks, block_tokens), PrefixKind::AllBlocks),
            blocks => (HashedPrefix::of_blocks(blocks, block_tokens), PrefixKind::FirstBlocks),
        }
    }
}

/// Leading blocks of a sequence that the index has for a replica.
#[derive(Copy, Clone, Default)]
struct InIndex {
    blocks: u32,
    /// See [`Scope::load_blocks`].
    load_blocks: f64,
}

/// Tokens of a sequence that a replica has.
#[derive(Copy, Clone, Default)]
struct Cached {
    tokens: u32,
    /// Time to load them, as tokens.
    load_tokens: u32,
    /// False if only the placements say so.
    is_in_index: bool,
    /// True if the placements stand in for blocks that the replica's reports may lack.
    fills_gap: bool,
}

impl Candidates {
    /// Applies the filters for role, health and queue length. `name` is the model or adapter of the request.
    pub(super) fn new(tenant: Arc<Tenant>, serving: Serving, name: &str, filters: Filters) -> Result<Self, Reason> {
        let (decode, prefill) = by_phase(&serving.replicas, filters)?;
        let mut adapter = String::new();
        if serving.is_adapter {
            adapter =
                decode.iter().find_map(|replica| replica.engine.listed_name(name)).unwrap_or_else(|| name.to_owned());
        }
        let scheme = BlockScheme::new(Arc::clone(&tenant.name), serving.model.as_deref(), &adapter);
        let draining = draining(&serving.replicas);
        Ok(Self {
            tenant,
            model: serving.model,
            scheme,
            decode,
            prefill,
            draining,
            peers: pulls::peers(&serving.replicas),
            previous_turn: None,
            filters,
            large: None,
        })
    }

    /// Those of some replicas that are most likely to work, however unlikely that is.
    pub(super) fn last_resort(
        tenant: Arc<Tenant>,
        replicas: &[Arc<Replica>],
        filters: Filters,
    ) -> Result<Self, Reason> {
        let decode = filters.best_for_whole_request(replicas, Confidence::Broken);
        if decode.is_empty() {
            return Err(Reason::NoHealthyEngine);
        }
        let scheme = BlockScheme::new(Arc::clone(&tenant.name), None, "");
        Ok(Self {
            tenant,
            model: None,
            scheme,
            decode,
            prefill: Replicas::new(),
            draining: Replicas::new(),
            peers: Replicas::new(),
            previous_turn: None,
            filters,
            large: None,
        })
    }

    /// A sample of a large pool; `None` if the key is of no such pool, or none of the sample passes the filters.
    pub(super) fn sample(
        tenant: &Arc<Tenant>,
        pools: &Pools,
        key: &PoolKey,
        conversation: u64,
        filters: Filters,
    ) -> Option<Self> {
        let large = pools.large.get(key)?;
        let name = if key.adapter.is_empty() { &key.model } else { &key.adapter };
        let sample = Self::new(Arc::clone(tenant), large.sample(conversation), name, filters).ok()?;
        Some(Self { large: Some(large), ..sample })
    }

    /// If the candidates are many, keeps them for later requests and returns a sample. Otherwise returns all.
    pub(super) fn or_sample(self, pools: &Pools, key: &PoolKey, conversation: u64) -> Self {
        if self.all().count() <= LARGE {
            return self;
        }
        let model = self.model.clone();
        let is_adapter = !self.scheme.adapter.is_empty();
        let replicas = self.all().chain(&self.draining).cloned().collect();
        let large = LargePool::new(Serving { replicas, model, is_adapter });
        pools.large.insert(key.clone(), Arc::new(large));
        Self::sample(&self.tenant, pools, key, conversation, self.filters).unwrap_or(self)
    }

    /// Adds the replicas to a sample that have most of a sequence, and those that `placements` names.
    pub(super) fn add_holders(
        &mut self,
        index: &IndexView,
        known: &PromptBlocks,
        placements: impl FnOnce() -> Vec<SentPrefix>,
    ) {
        let Some(large) = &self.large else { return };
        let hashes: Vec<[u8; 8]> = known.blocks.iter().copied().map(fingerprint::to_bytes).collect();
        let best = self.scope().map(|scope| scope.holders(index, &hashes, |holders| large.best(holders)));
        let mut all = best.unwrap_or_default();
        all.extend(placements().iter().filter_map(|prefix| large.by_key(&prefix.replica)).take(MAX_PLACED));
        all.extend(self.all().cloned());
        self.draining = draining(&all);
        self.peers = pulls::peers(&all);
        if let Ok(phases) = by_phase(&large.serving(all).replicas, self.filters) {
            (self.decode, self.prefill) = phases;
        }
    }

    /// Looks up the previous turn of a prompt, if the choice depends on it.
    pub(super) fn find_previous_turn(&mut self, digests: &Digests, find: impl FnOnce() -> Option<PreviousTurn>) {
        if !self.draining.is_empty() || self.all().any(|replica| replica.slots > 0) {
            self.previous_turn = find();
            self.add_draining_home(digests);
        }
    }

    /// The slot state of a replica, for a request for `model`.
    pub(super) fn slots(&self, replica: &Replica, model: &str) -> Slots {
        if replica.slots == 0 {
            return Slots::default();
        }
        let previous = self.previous_turn.as_ref().filter(|previous| previous.replica == replica.key);
        let is_just_loaded = previous.is_some_and(|previous| self.filters.now_us < previous.sent_us + JUST_LOADED_US);
        let must_load_model = !is_just_loaded && replica.engine.must_load(model);
        Slots { count: replica.slots, has_previous_turn: previous.is_some(), must_load_model }
    }

    /// Adds the draining replica that received the previous turn of a prompt, unless the conversation is due to move.
    fn add_draining_home(&mut self, digests: &Digests) {
        let Some(previous) = &self.previous_turn else { return };
        let is_partner = |one: &Replica| one.role != Role::Both && previous.partner.as_ref() == Some(&one.key);
        let Some(home) = self.draining.iter().find(|one| one.key == previous.replica || is_partner(one)) else {
            return;
        };
        let Service::Draining(drain) = home.engine.service() else { return };
        // A request that is routed again must draw the same number.
        let draw = digests.whole as u64 as f64 / u64::MAX as f64;
        let stays = draw < drain.stay_probability(previous.sent_us, self.filters.now_us);
        if !stays || self.all().any(|replica| replica.key == home.key) {
            return;
        }
        let replicas: Replicas = self.all().chain([home]).cloned().collect();
        if let Ok(phases) = by_phase(&replicas, Filters { ignores_drains: true, ..self.filters }) {
            (self.decode, self.prefill) = phases;
        }
    }

    /// Removes the candidates whose context is shorter than a number of tokens, unless all are.
    pub(super) fn keep_long_enough(&mut self, tokens: u64) {
        filter::keep_long_enough(&mut self.decode, tokens);
        if !self.prefill.is_empty() {
            // A decode engine computes the prompts that are too long for all prefill engines.
            let context = |replica: &Arc<Replica>| replica.engine.context_tokens().unwrap_or(u64::MAX);
            let needed = self.decode.iter().map(context).fold(tokens, u64::min);
            self.prefill.retain(|replica| context(replica) >= needed);
        }
    }

    /// The scheme by which a prompt is recognized. An engine that keeps the billing header in the prompt can't reuse a
    /// turn that had another one.
    pub(super) fn scheme_for(&self, prompt: &Prompt) -> BlockScheme {
        let billing_hash = prompt.conversation().map_or(0, |chat| chat.billing_hash);
        let keeps_header = |replica: &Arc<Replica>| {
            replica.engine.kind().profile().tokenizer.is_some_and(|tokenizer| !tokenizer.prepares_chats_like_node())
        };
        if billing_hash != 0 && self.all().all(keeps_header) {
            return self.scheme.after_omitted_text(billing_hash);
        }
        self.scheme.clone()
    }

    /// The engines that may tokenize a prompt: only engines that could receive the request itself.
    pub(super) fn tokenizers(&self, prompt: &Prompt, pool: Option<&str>, client_key: Option<&Arc<str>>) -> Target {
        let model = match &self.model {
            Some(model) => Arc::clone(&model.name),
            None => prompt.model.as_str().into(),
        };
        Target {
            tenant: Arc::clone(&self.tenant.name),
            pool: pool.unwrap_or_default().to_owned(),
            model,
            version: self.decode.first().map(|replica| replica.version.clone()).unwrap_or_default(),
            engines: engines_of(&self.decode),
            client: self.tenant.client.clone(),
            authorization: client_key.cloned(),
        }
    }

    /// Number of the candidates, or the least size of a large pool if they are a sample.
    pub(super) fn pool_size(&self) -> usize {
        if self.large.is_some() { LARGE } else { self.decode.len() }
    }

    /// All candidates.
    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Replica>> {
        self.decode.iter().chain(&self.prefill)
    }

    /// True if all requests go to the same replica, whatever their prompts.
    pub(super) fn is_choice_fixed(&self) -> bool {
        self.all().count() == 1 && self.draining.is_empty() && self.large.is_none() && !self.has_peers()
    }

    /// True if the index lacks at least half of a sequence's blocks, or its last block while a replica's reports are
    /// incomplete. Tokenizing the sequence lets the ledger follow its prefill, and lets a subscriber that has missed
    /// events find the ancestors of its new blocks.
    pub(super) fn is_missing(&self, index: &IndexView, known: &PromptBlocks) -> bool {
        if !known.is_exact || self.all().any(|replica| !self.is_reported(replica)) {
            return false;
        }
        let has_gap = self.all().any(|replica| replica.incomplete_since_us.is_some());
        let block = if has_gap { known.blocks.last() } else { known.blocks.get(known.blocks.len() / 2) };
        let Some(block) = block else { return false };
        self.scope().is_some_and(|scope| !scope.is_cached(index, fingerprint::to_bytes(*block)))
    }

    /// True if a replica may hold more of a sequence with exact blocks than the index shows.
    fn may_hold(&self, index: &IndexView, known: &PromptBlocks, prefix: &SentPrefix) -> bool {
        let Some(replica) = self.all().chain(&self.peers).find(|replica| replica.key == prefix.replica) else {
            return false;
        };
        if !self.is_reported(replica) || replica.may_hold_unreported(prefix.sent_us) {
            return true;
        }
        // The skipped turns are of no use to a replica that has evicted the blocks before them.
        known.has_skipped_turns && known.blocks.last().is_none_or(|last| self.holds(index, replica, *last))
    }

    /// True if the index shows a block for a replica, whether or not the replica could resume a prompt there.
    fn holds(&self, index: &IndexView, replica: &Replica, block: u64) -> bool {
        self.scope().is_some_and(|scope| scope.tier(index, &replica.id, fingerprint::to_bytes(block)).is_some())
    }

    /// Matches a sequence against the candidates. `placements` is only called if the index doesn't cover every
    /// candidate, or if the node's tokens `may_differ` from the engines'.
    pub(super) fn matches(
        &self,
        index: &IndexView,
        known: PromptBlocks,
        may_differ: bool,
        placements: impl FnOnce() -> Vec<SentPrefix>,
    ) -> Matches {
        // An engine always computes the last token.
        let usable = known.tokens.saturating_sub(1).checked_div(self.scheme.block_tokens).unwrap_or(0);
        let hashes: Vec<[u8; 8]> =
            known.blocks.iter().take(usable as usize).copied().map(fingerprint::to_bytes).collect();
        let is_complete = |replica: &Arc<Replica>| self.is_reported(replica) && replica.incomplete_since_us.is_none();
        let needs_placements = !known.is_covered_by_index() || !self.all().chain(&self.peers).all(is_complete);
        let mut placements = if needs_placements || may_differ { placements() } else { Vec::new() };
        let (runs, best_blocks) = self.runs_in_index(index, &hashes);
        if known.is_exact {
            let is_unseen = placements.first().is_some_and(|longest| longest.sighting == Sighting::Unseen);
            // A match of the whole sequence proves that its tokens are right.
            if may_differ && is_unseen && best_blocks < usable {
                // The engine has other tokens for this conversation, so only its placements can locate it.
                let known = PromptBlocks { blocks: Arc::default(), is_exact: false, ..known };
                return Matches::new(known, Vec::new(), 0, placements);
            }
            placements.retain(|prefix| self.may_hold(index, &known, prefix));
        }
        Matches::new(known, runs, best_blocks, placements)
    }

    /// Finds who has a prefix of which only the hash and the number of tokens are known.
    pub(super) fn matches_of_hash(&mut self, index: &IndexView, hash: u64, tokens: u32) -> Matches {
        self.scheme.block_tokens = tokens;
        let known =
            PromptBlocks { blocks: [hash].into(), tokens, is_complete: true, is_exact: true, has_skipped_turns: false };
        self.add_holders(index, &known, Vec::new);
        let (runs, best_blocks) = self.runs_in_index(index, &[fingerprint::to_bytes(hash)]);
        Matches::new(known, runs, best_blocks, Vec::new())
    }

    /// Describes the sequences of a prompt and the candidates for a ledger. `wanted` has the other fields of the
    /// request.
    pub(super) fn describe(&self, model: &str, sequences: &[Matches], wanted: Request) -> (Request, Vec<Candidate>) {
        let (prefixes, prefix_kind) =
            sequences.first().map(|first| first.prefixes(self.scheme.block_tokens)).unwrap_or_default();
        let tokens = sequences.iter().fold(0, |sum: u32, one| sum.saturating_add(one.known.tokens)).max(1);
        let request = Request { tokens, prefixes, prefix_kind, adapter: Arc::clone(&self.scheme.adapter), ..wanted };
        let mut candidates = Vec::with_capacity(self.decode.len() + self.prefill.len());
        for (at, replica) in self.all().enumerate() {
            let cached = self.cached_in_all(sequences, at, replica);
            candidates.push(Candidate {
                replica: Arc::clone(&replica.key),
                role: replica.role,
                capacity_tokens: replica.capacity_tokens(),
                reports_cache: replica.is_cache_known,
                cached_tokens: cached.tokens,
                load_tokens: cached.load_tokens,
                pull: Default::default(),
                slots: self.slots(replica, model),
                order: Order::Unchanged,
            });
        }
        (request, candidates)
    }

    /// Tells the health of the candidates about prompts that never appeared in their caches. `authorization` is the
    /// header of the current client, for a canary.
    pub(super) fn report_lost_requests(&self, authorization: Option<&Arc<str>>) {
        if self.model.is_none() {
            return;
        }
        let mut ledger = self.tenant.ledger.lock();
        let lost: Vec<_> = self.all().filter(|replica| ledger.take_lost(&replica.key)).collect();
        drop(ledger);
        for replica in lost {
            replica.engine.health().record_lost_request(&Caller { authorization: authorization.cloned(), model: None });
        }
    }

    /// Converts the ledger's choice to replicas. `request` and `described` are the results of [`Candidates::describe`].
    pub(super) fn selection(
        &self,
        sequences: &[Matches],
        request: Request,
        described: &[Candidate],
        chosen: Option<Chosen>,
    ) -> Result<Selection, Reason> {
        let first = sequences.first().ok_or(Reason::NoPrompt)?;
        let Chosen { mut choice, estimates, assigned } = chosen.ok_or(Reason::NoEngine)?;
        let at = |position: usize| self.all().nth(position).cloned();
        let replica = at(choice.replica).ok_or(Reason::NoEngine)?;
        if choice.prefill.is_none() && replica.requires_two_steps() {
            // The prompt is too short for the choice to matter.
            let position = (request.conversation as usize).checked_rem(self.prefill.len());
            choice.prefill = position.map(|position| self.decode.len() + position);
        }
        let prefill = choice.prefill.and_then(at);
        let computing = prefill.as_ref().unwrap_or(&replica);
        let position = choice.prefill.unwrap_or(choice.replica);
        let mut cached = self.cached_in_all(sequences, position, computing);
        if assigned.is_repeat {
            // The placements already have the prompt of the first call.
            let blocks = sequences.iter().filter_map(|one| one.runs.get(position)).map(|run| run.blocks);
            let tokens = blocks.fold(0, u32::saturating_add).saturating_mul(self.scheme.block_tokens);
            cached = Cached { tokens: tokens.min(cached.tokens), is_in_index: true, ..cached };
        }
        let in_index = first.best_blocks.saturating_mul(self.scheme.block_tokens);
        let is_estimate =
            cached.fills_gap || !self.is_reported(computing) || !sequences.iter().all(|one| one.known.is_exact);
        let plan = match prefill {
            Some(prefill) if replica.requires_two_steps() => Plan::PrefillWithDecode(prefill),
            Some(prefill) => Plan::PrefillThenDecode(prefill),
            None => Plan::Direct,
        };
        let reason = match cached.tokens {
            0 => Reason::Load,
            _ if cached.is_in_index => Reason::CachedPrefix,
            _ => Reason::Conversation,
        };
        let has_all_tokens = sequences.iter().all(|one| one.known.is_exact && one.known.is_complete);
        Ok(Selection {
            replica,
            plan,
            reason,
            prompt_tokens: request.tokens,
            cached_tokens: cached.tokens,
            best_cached_tokens: in_index.max(cached.tokens),
            is_estimate,
            has_exact_length: sequences.len() < MAX_PROMPTS && has_all_tokens,
            estimates,
            assigned,
            best_candidate_tokens: described.iter().map(|candidate| candidate.cached_tokens).max().unwrap_or(0),
            claim: request.claim,
        })
    }

    /// The cached tokens of candidate `at`, over all sequences. The first sequence determines whether the index
    /// confirms the match.
    fn cached_in_all(&self, sequences: &[Matches], at: usize, replica: &Replica) -> Cached {
        // Its own cache saves no prefill.
        if replica.role == Role::Decode && replica.requires_two_steps() {
            return Cached::default();
        }
        let Some((first, others)) = sequences.split_first() else { return Cached::default() };
        let mut sum = self.cached(first, at, replica);
        for sequence in others {
            let cached = self.cached(sequence, at, replica);
            sum.tokens = sum.tokens.saturating_add(cached.tokens);
            sum.load_tokens = sum.load_tokens.saturating_add(cached.load_tokens);
        }
        sum
    }

    /// The cached tokens of candidate `at` for one sequence.
    fn cached(&self, sequence: &Matches, at: usize, replica: &Replica) -> Cached {
        let size = self.scheme.block_tokens;
        let run = sequence.runs.get(at).copied().unwrap_or_default();
        let in_index = run.blocks.saturating_mul(size);
        let load_tokens = (run.load_blocks * f64::from(size)) as u32;
        let sent = sequence.sent_tokens(replica, size);
        if sequence.known.is_exact && self.is_reported(replica) {
            // These tokens are in skipped turns, or in blocks whose events were lost.
            let unseen = sent.saturating_sub(in_index);
            // The end of a prompt is in no warmer tier than its beginning.
            let unseen_load = if load_tokens > 0 { (HOST_LOAD_SHARE * f64::from(unseen)) as u32 } else { 0 };
            return Cached {
                tokens: in_index + unseen,
                load_tokens: load_tokens.saturating_add(unseen_load),
                is_in_index: in_index > 0 || unseen == 0,
                fills_gap: unseen > 0 && replica.incomplete_since_us.is_some(),
            };
        }
        let confirmed_share = if replica.incomplete_since_us.is_some() { 1.0 } else { CONFIRMED_SHARE };
        let is_in_index = f64::from(in_index) >= confirmed_share * f64::from(sent);
        Cached { tokens: if is_in_index { in_index } else { sent }, load_tokens, is_in_index, fills_gap: false }
    }

    /// True if the index contains the replica's cached blocks.
    fn is_reported(&self, replica: &Replica) -> bool {
        replica.is_cache_known && self.is_of_model(replica)
    }

    /// True if a replica is registered for the model.
    fn is_of_model(&self, replica: &Replica) -> bool {
        replica.model.as_ref().zip(self.model.as_ref()).is_some_and(|(own, model)| Arc::ptr_eq(own, model))
    }

    fn scope(&self) -> Option<Scope<'_>> {
        Some(Scope::new(self.model.as_deref()?, &self.scheme.adapter))
    }

    /// Each candidate's match for a chain, and the longest match of any replica in blocks.
    fn runs_in_index(&self, index: &IndexView, hashes: &[[u8; 8]]) -> (Vec<InIndex>, u32) {
        let Some(scope) = self.scope() else { return (Vec::new(), 0) };
        let mut cached = Vec::new();
        let best_blocks = scope.holders(index, hashes, |holders| {
            for replica in self.all() {
                cached.push(holders.get(&replica.id).filter(|_| self.is_of_model(replica)).unwrap_or_default());
            }
            holders.iter().map(|(_, run)| run.blocks).max().unwrap_or(0)
        });
        let mut runs = Vec::with_capacity(cached.len());
        for (replica, run) in self.all().zip(cached) {
            runs.push(InIndex { blocks: run.blocks, load_blocks: scope.load_blocks(index, &replica.id, hashes, run) });
        }
        (runs, best_blocks)
    }
}

/// Splits the replicas into decode candidates and prefill candidates.
fn by_phase(replicas: &[Arc<Replica>], filters: Filters) -> Result<(Replicas, Replicas), Reason> {
    let decode = filters.candidates(replicas, Role::Decode)?;
    let mut prefill = match decode.iter().any(|replica| replica.role == Role::Decode) {
        true => {
            Filters { worst: Confidence::NoProgress, ..filters }.candidates(replicas, Role::Prefill).unwrap_or_default()
        }
        false => Replicas::new(),
    };
    // The decode engine is a better last resort than a prefill engine that fails.
    prefill.retain(|replica| {
        replica.role == Role::Prefill
            && replica.url.is_some()
            && !matches!(replica.engine.condition(), Condition::Ejected | Condition::NoProgress)
    });
    Ok((decode, prefill))
}

fn draining(replicas: &[Arc<Replica>]) -> Replicas {
    replicas.iter().filter(|replica| matches!(replica.engine.service(), Service::Draining(_))).cloned().collect()
}
