//! prefixd's choice and its queue, made by the same code as in its nodes. As the proxy does, it sees all responses.

use crate::knowledge::Knowledge;
use crate::policies::NamedPolicy;
use crate::workload;
use prefixd_routing::pick::{
    self, Candidate, Claim, HOST_LOAD_SHARE, HashedPrefix, Ledger, Order, PrefixKind, Progress, Pull, Reading, Request,
    RequestId, Role, Slots, WorkCounters, capacity_tokens,
};
use prefixd_simulator::model::Profile;
use std::sync::Arc;

/// Tokens between two hashed prefixes of an outline.
const OUTLINE_TOKENS: u64 = 512;
/// Expected time of a pull besides the transfer, for the steps of both engines.
const PULL_DELAY_US: u64 = 100_000;

/// What the picker knows when it gets a request.
pub struct View<'a> {
    /// Time in microseconds.
    pub now_us: u64,
    /// Time that the request has waited for room.
    pub waited_us: u64,
    /// Position of the request in the trace.
    pub number: usize,
    /// The request.
    pub request: &'a workload::Request,
    /// Engine that answered the previous turn of its conversation.
    pub previous_engine: Option<usize>,
    /// Leading blocks of its prompt on each engine, according to the index.
    pub cached_blocks: &'a [u32],
    /// The same for the GPUs alone.
    pub gpu_blocks: &'a [u32],
    /// The same for the host tiers alone.
    pub host_blocks: &'a [u32],
    /// Number of leading engines that only compute prompts.
    pub prefill_engines: usize,
    /// Index and newest reports.
    pub knowledge: &'a Knowledge,
    /// Speed and memory of the engines.
    pub profile: &'a Profile,
}

impl View<'_> {
    /// Returns the tokens of the prompt that an engine has cached, according to the index.
    fn cached_tokens(&self, engine: usize) -> u64 {
        self.cached_blocks.get(engine).map_or(0, |blocks| u64::from(*blocks) * self.profile.block_tokens)
    }

    /// Returns the cached tokens that an engine would have to load from its host tier.
    fn offloaded_tokens(&self, engine: usize) -> u64 {
        u64::from(self.cached_blocks[engine] - self.gpu_blocks[engine]) * self.profile.block_tokens
    }

    /// Returns the engine whose host tier has most of the prompt, and these tokens.
    pub fn best_peer(&self) -> (usize, u64) {
        let best = self.host_blocks.iter().enumerate().max_by_key(|(_, blocks)| **blocks);
        best.map_or((0, 0), |(peer, blocks)| (peer, u64::from(*blocks) * self.profile.block_tokens))
    }
}

/// Engines for a request.
#[derive(Debug, Default, Clone, Copy)]
pub struct Route {
    /// Engine that generates the answer.
    pub engine: usize,
    /// Engine that computes the prompt, if that is another one.
    pub prefill: Option<usize>,
    /// True if the computing engine pulls from [`View::best_peer`].
    pub pulls: bool,
}

/// Adapter for a [`Ledger`]. The name of an engine is its number.
pub struct Picker {
    ledger: Ledger,
    names: Vec<Arc<str>>,
    policy: pick::Policy,
    /// Size of each engine's KV cache; `None` before the first request, and if the engines don't report it.
    cache_tokens: Option<f64>,
    has_pulls: bool,
}

impl Picker {
    /// Creates the picker for this number of engines.
    pub fn new(engines: usize, policy: NamedPolicy) -> Self {
        let NamedPolicy { policy, has_pulls, .. } = policy;
        let names = (0..engines).map(|engine| engine.to_string().into()).collect();
        Self { ledger: Ledger::default(), names, policy, cache_tokens: None, has_pulls }
    }

    /// Chooses the engines for a request.
    ///
    /// # Errors
    /// The request must wait. The error is the time in microseconds after which to ask again.
    pub fn admit(&mut self, view: &View<'_>) -> Result<Route, u64> {
        self.cache_tokens = view.profile.reports_cache_size.then_some(view.profile.cache_tokens as f64);
        let (prompt, block_tokens) = (view.request, view.profile.block_tokens);
        let stride = OUTLINE_TOKENS.div_ceil(block_tokens) as usize;
        let prefix = |(hash, count): (&u64, u64)| HashedPrefix { tokens: (count * block_tokens) as u32, hash: *hash };
        let claim = Claim {
            outline: prompt.blocks.iter().zip(1..).skip(stride - 1).step_by(stride).map(prefix).collect(),
            tokens: prompt.tokens as u32,
            digest: view.number as u64 + 1,
            policy: self.policy,
            session: self.ledger.session_of(&prompt.session),
            may_wait: !self.policy.is_simple(),
            waited_us: view.waited_us,
            ..Claim::default()
        };
        let request = Request {
            id: id(view.number),
            tokens: view.request.tokens as u32,
            prefixes: HashedPrefix::of_blocks(&view.request.blocks, view.profile.block_tokens as u32),
            prefix_kind: PrefixKind::AllBlocks,
            adapter: "".into(),
            conversation: prompt.conversation as u64 + 1,
            system_prompt_tokens: 0,
            prompts: 1,
            answers: 1,
            max_answer_tokens: 0,
            claim,
        };
        let peer_tokens = if self.has_pulls { view.best_peer().1 } else { 0 };
        let held_tokens = view.profile.cache_tokens.max(view.profile.host_tokens);
        let mut capacity = 0;
        if view.profile.reports_cache_size {
            capacity = capacity_tokens(view.profile.cache_tokens, held_tokens);
        }
        let candidate = |(at, engine): (usize, &Arc<str>)| Candidate {
            replica: Arc::clone(engine),
            role: role(view, at),
            reports_cache: true,
            cached_tokens: view.cached_tokens(at) as u32,
            load_tokens: (HOST_LOAD_SHARE * view.offloaded_tokens(at) as f64) as u32,
            pull: pull(view, at, peer_tokens),
            slots: slots(view, at),
            order: if self.policy.is_simple() { Order::Unchanged } else { Order::Held },
            capacity_tokens: capacity,
        };
        let candidates: Vec<_> = self.names.iter().enumerate().map(candidate).collect();
        let admitted = self.ledger.admit(view.now_us, &request, &candidates, is_cached(view.knowledge));
        let Some(choice) = admitted.map_err(|wait| wait.retry_us)? else { return Ok(Route::default()) };
        if let Some(assignment) = choice.assignment(&request, &candidates) {
            self.ledger.assign(view.now_us, assignment);
            self.ledger.update(view.now_us, request.id, &Progress::Tracked);
        }
        Ok(Route { engine: choice.replica, prefill: choice.prefill, pulls: choice.pulls })
    }

    /// Records the first token or the end of the request with this number.
    pub fn update(&mut self, now_us: u64, number: usize, progress: &Progress) {
        self.ledger.update(now_us, id(number), progress);
    }

    /// Reads the engines' newest reports, and does the periodic work of a router.
    pub fn tick(&mut self, now_us: u64, knowledge: &Knowledge) {
        for (name, report) in self.names.iter().zip(&knowledge.reports) {
            let load = report.load;
            if load.reported_us == 0 {
                continue;
            }
            let work = WorkCounters {
                steps: Some(report.totals.steps as f64),
                generated_tokens: report.totals.generated_tokens as f64,
                computed_tokens: report.totals.uncached_tokens as f64,
            };
            self.ledger.report(name, load);
            self.ledger.read(
                name,
                Reading {
                    load,
                    work: Some(work),
                    cache_tokens: self.cache_tokens,
                    blocked_requests: 0,
                    max_running: None,
                    adapter_places: None,
                    shared_context_tokens: None,
                },
            );
        }
        self.ledger.maintain(now_us, is_cached(knowledge));
    }
}

fn id(number: usize) -> RequestId {
    RequestId { origin: 0, number: number as u64 }
}

fn role(view: &View<'_>, engine: usize) -> Role {
    match view.prefill_engines {
        0 => Role::Both,
        count if engine < count => Role::Prefill,
        _ => Role::Decode,
    }
}

fn slots(view: &View<'_>, engine: usize) -> Slots {
    match view.profile.reported_slots {
        0 => Slots::default(),
        count => Slots { count, has_previous_turn: view.previous_engine == Some(engine), must_load_model: false },
    }
}

/// A node learns the time of a pull from earlier pulls. Here it is the time on an idle network.
fn pull(view: &View<'_>, engine: usize, peer_tokens: u64) -> Pull {
    let lacking = peer_tokens.saturating_sub(view.cached_tokens(engine));
    let time_us = PULL_DELAY_US + view.profile.transfer_us(lacking) + view.profile.load_us(lacking);
    Pull { tokens: peer_tokens as u32, time_us: time_us.try_into().unwrap_or(u32::MAX) }
}

fn is_cached(knowledge: &Knowledge) -> impl Fn(&str, &str, u64) -> bool {
    |engine, _, block| engine.parse().is_ok_and(|engine| knowledge.has(engine, block))
}
