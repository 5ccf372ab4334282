//! The candidates for a request: the replicas that pass the filters, or a sample of them.

mod ledger;
mod matches;
mod pulls;

pub(super) use matches::Matches;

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
use crate::pick::{Ledger, Role, Slots};
use crate::request::prompt::{Digests, Prompt};
use crate::router::exclusions::Exclusions;
use crate::router::members::engines_of;
use crate::tokenize::Target;
use crate::{IndexView, Reason};
use parking_lot::MutexGuard;
use prefixd_index::fingerprint;
use prefixd_net::environment;
use rand::seq::IndexedRandom;
use std::sync::Arc;

/// Maximum number of replicas of a large pool that are considered because they received a prefix of the prompt.
const MAX_PLACED: usize = 12;
/// Time after a turn for which its model is considered loaded, although the last probe may not show that.
const JUST_LOADED_US: u64 = 30_000_000;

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
    pub(super) filters: Filters,
    /// The whole pool and what the request excludes from it, if the candidates are a sample.
    large: Option<(Arc<LargePool>, Arc<Exclusions>)>,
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
        exclusions: &Arc<Exclusions>,
    ) -> Option<Self> {
        let large = pools.large.get(key)?;
        let name = if key.adapter.is_empty() { &key.model } else { &key.adapter };
        let mut serving = large.sample(conversation);
        serving.replicas.retain(|replica| exclusions.permit(replica));
        let sample = Self::new(Arc::clone(tenant), serving, name, filters).ok()?;
        Some(Self { large: Some((large, Arc::clone(exclusions))), ..sample })
    }

    /// Keeps the candidates for [`Candidates::sample`] if they are many. Returns false otherwise.
    pub(super) fn keep_if_large(&self, pools: &Pools, key: &PoolKey) -> bool {
        let is_large = key.is_large(self.all().count());
        if is_large {
            let is_adapter = !self.scheme.adapter.is_empty();
            let replicas = self.all().chain(&self.draining).cloned().collect();
            let large = LargePool::new(Serving { replicas, model: self.model.clone(), is_adapter });
            pools.large.insert(key.clone(), Arc::new(large));
        }
        is_large
    }

    /// Adds the replicas to a sample that have most of a sequence, and those that `placements` names.
    pub(super) fn add_holders(
        &mut self,
        index: &IndexView,
        known: &PromptBlocks,
        placements: impl FnOnce() -> Vec<SentPrefix>,
    ) {
        let Some((large, exclusions)) = &self.large else { return };
        let permits = |replica: &Replica| exclusions.permit(replica);
        let hashes: Vec<[u8; 8]> = known.blocks.iter().copied().map(fingerprint::to_bytes).collect();
        let best = self.scope().map(|scope| scope.holders(index, &hashes, |holders| large.best(holders, permits)));
        let mut all = best.unwrap_or_default();
        let placed = placements().into_iter().filter_map(|prefix| large.by_key(&prefix.replica));
        all.extend(placed.filter(|replica| permits(replica)).take(MAX_PLACED));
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

    /// Adds replicas with a context for a number of tokens to a sample that has none.
    fn add_long_enough(&mut self, tokens: u64) {
        let Some((large, exclusions)) = &self.large else { return };
        let fits = |replica: &Replica| replica.engine.context_tokens().is_none_or(|context| context >= tokens);
        if self.decode.iter().any(|replica| fits(replica)) {
            return;
        }
        let mut all = large.sample_among(|replica| fits(replica) && exclusions.permit(replica));
        if all.is_empty() {
            return;
        }
        all.extend(self.all().cloned());
        if let Ok(phases) = by_phase(&large.serving(all).replicas, self.filters) {
            (self.decode, self.prefill) = phases;
        }
    }

    /// Removes the candidates whose context is shorter than a number of tokens, unless all are.
    pub(super) fn keep_long_enough(&mut self, tokens: u64) {
        self.add_long_enough(tokens);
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

    /// The name of the registered model, or else the name in a prompt.
    pub(super) fn base_model(&self, prompt: &Prompt) -> Arc<str> {
        self.model.as_ref().map_or_else(|| prompt.model.as_str().into(), |model| Arc::clone(&model.name))
    }

    /// The engines that may tokenize a prompt: only engines that could receive the request itself.
    pub(super) fn tokenizers(&self, prompt: &Prompt, pool: Option<&str>, client_key: Option<&Arc<str>>) -> Target {
        Target {
            tenant: Arc::clone(&self.tenant.name),
            pool: pool.unwrap_or_default().to_owned(),
            model: self.base_model(prompt),
            version: self.decode.first().map(|replica| replica.version.clone()).unwrap_or_default(),
            engines: engines_of(&self.decode),
            client: self.tenant.client.clone(),
            authorization: client_key.cloned(),
        }
    }

    /// Number of the candidates, or the size of their pool up to [`LARGE`] if they are a sample.
    pub(super) fn pool_size(&self) -> usize {
        self.large.as_ref().map_or(self.decode.len(), |(large, _)| large.len().min(LARGE))
    }

    /// All candidates.
    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Replica>> {
        self.decode.iter().chain(&self.prefill)
    }

    /// Keeps the candidates that are registered for the same model as a random one. A choice among several models would
    /// merge their ledgers.
    pub(super) fn keep_one_model(&mut self) {
        let Some(random) = environment::with_rng(|rng| self.decode.choose(rng).cloned()) else { return };
        for replicas in [&mut self.decode, &mut self.prefill] {
            replicas.retain(|replica| replica.model_name() == random.model_name());
        }
    }

    /// Locks their ledger. `pool` is the hash of their pool.
    pub(super) fn ledger(&self, pool: u64) -> MutexGuard<'_, Ledger> {
        self.tenant.ledgers.lock(self.decode.iter().chain(&self.prefill).map(|replica| &replica.key), pool)
    }

    /// True if all requests go to the same replica, whatever their prompts.
    pub(super) fn is_choice_fixed(&self) -> bool {
        self.all().count() == 1 && self.draining.is_empty() && self.large.is_none() && !self.has_peers()
    }

    /// Tells the health of the candidates about prompts that never appeared in their caches. `authorization` is the
    /// header of the current client, for a canary.
    pub(super) fn report_lost_requests(&self, authorization: Option<&Arc<str>>) {
        if self.model.is_none() {
            return;
        }
        let mut ledger = self.ledger(0);
        let lost: Vec<_> = self.all().filter(|replica| ledger.take_lost(&replica.key)).collect();
        drop(ledger);
        for replica in lost {
            replica.engine.health().record_lost_request(&Caller { authorization: authorization.cloned(), model: None });
        }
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
