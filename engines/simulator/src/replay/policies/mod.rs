//! Ways to choose the engine for a request. Each runs as its makers recommend for several gateways.
//!
//! Those of other projects were written anew from their published sources. They model the choice, not the rest of the software.

mod dynamo;
mod llm_d;
mod lmetric;
mod longest_match;
mod prefixd;
mod smg;

use crate::model::Profile;
use crate::replay::knowledge::Knowledge;
use crate::replay::known_requests::KnownRequests;
use crate::replay::workload::Request;
use prefixd::Prefixd;
use prefixd_routing::pick::{self, Progress};
use rand::{RngExt, rngs::StdRng};

/// What a gateway knows when it gets a request.
pub struct View<'a> {
    /// Time in microseconds.
    pub now_us: u64,
    /// Time that the request has waited for room.
    pub waited_us: u64,
    /// Position of the request in the trace.
    pub number: usize,
    /// The request.
    pub request: &'a Request,
    /// Leading blocks of its prompt on each engine, according to the index.
    pub cached_blocks: &'a [u32],
    /// The same for the GPUs alone.
    pub gpu_blocks: &'a [u32],
    /// The same for the host tiers alone.
    pub host_blocks: &'a [u32],
    /// Number of leading engines that only compute prompts. Only prefixd's policy supports such engines.
    pub prefill_engines: usize,
    /// Index and newest reports.
    pub knowledge: &'a Knowledge,
    /// Requests on each engine that this gateway knows of.
    pub known: &'a [KnownRequests],
    /// Speed and memory of the engines.
    pub profile: &'a Profile,
}

impl View<'_> {
    /// Returns the tokens of the prompt that an engine has cached, according to the index.
    pub fn cached_tokens(&self, engine: usize) -> u64 {
        self.cached_blocks.get(engine).map_or(0, |blocks| u64::from(*blocks) * self.profile.block_tokens)
    }

    /// Returns the tokens of the prompt that an engine has cached, or got in a recent request.
    pub fn cached_or_sent_tokens(&self, engine: usize) -> u64 {
        let sent = self.known[engine].sent_blocks(self.now_us, &self.request.blocks);
        self.cached_tokens(engine).max(sent as u64 * self.profile.block_tokens)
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

    /// Returns the engine with the lowest cost; of several, a random one.
    fn lowest(&self, rng: &mut StdRng, mut cost: impl FnMut(usize) -> f64) -> usize {
        let (mut best, mut lowest, mut ties) = (0, f64::INFINITY, 0);
        for engine in 0..self.known.len() {
            let cost = cost(engine);
            if cost < lowest {
                (best, lowest, ties) = (engine, cost, 1);
            } else if cost == lowest {
                ties += 1;
                if rng.random_range(0..ties) == 0 {
                    best = engine;
                }
            }
        }
        best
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

/// Way to choose an engine.
pub trait Policy {
    /// Chooses the engine for a request.
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize;

    /// Like [`Policy::choose`], unless the request must wait. The error is the time after which to ask again.
    fn admit(&mut self, view: &View<'_>, rng: &mut StdRng) -> Result<Route, u64> {
        Ok(Route { engine: self.choose(view, rng), ..Route::default() })
    }

    /// Learns of the first token or the end of the request with a number.
    fn update(&mut self, _now_us: u64, _number: usize, _progress: &Progress) {}

    /// Does the periodic work of a router.
    fn tick(&mut self, _now_us: u64, _knowledge: &Knowledge) {}
}

/// What the gateways know of each other's requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// Nothing.
    None,
    /// Each tells the others what it has done, which takes a moment.
    Broadcast,
    /// One picker chooses for all.
    OnePicker,
}

/// Policy by name.
#[derive(Debug, Clone, Copy)]
pub struct NamedPolicy {
    /// Name in results.
    pub name: &'static str,
    /// What its gateways share.
    pub sharing: Sharing,
    /// Creates the policy of one picker for a number of engines.
    pub create: fn(usize) -> Box<dyn Policy>,
}

impl NamedPolicy {
    const fn new(name: &'static str, sharing: Sharing, create: fn(usize) -> Box<dyn Policy>) -> Self {
        Self { name, sharing, create }
    }
}

/// The policy of prefixd. One node chooses for all.
pub const PREFIXD: NamedPolicy = NamedPolicy::new("prefixd", Sharing::OnePicker, |engines| {
    Box::new(Prefixd::new(engines, pick::Policy::LowestCost))
});

/// The other policies of `--routing`.
pub const SIMPLE: [NamedPolicy; 3] = [
    NamedPolicy::new("round robin", Sharing::OnePicker, |engines| {
        Box::new(Prefixd::new(engines, pick::Policy::RoundRobin))
    }),
    NamedPolicy::new("least requests", Sharing::OnePicker, |engines| {
        Box::new(Prefixd::new(engines, pick::Policy::LeastRequests))
    }),
    NamedPolicy::new("sticky", Sharing::OnePicker, |engines| Box::new(Prefixd::new(engines, pick::Policy::Sticky))),
];

/// All policies. Dynamo has `--router-replica-sync`, and llm-d one active picker.
pub const ALL: [NamedPolicy; 10] = [
    PREFIXD,
    SIMPLE[0],
    SIMPLE[1],
    SIMPLE[2],
    NamedPolicy::new("longest match", Sharing::None, |_| Box::new(longest_match::LongestMatch)),
    NamedPolicy::new("Dynamo", Sharing::Broadcast, |_| Box::new(dynamo::DEFAULT)),
    NamedPolicy::new("Dynamo, tuned", Sharing::Broadcast, |_| Box::new(dynamo::TUNED)),
    NamedPolicy::new("SMG", Sharing::None, |_| Box::new(smg::Smg)),
    NamedPolicy::new("llm-d", Sharing::OnePicker, |_| Box::new(llm_d::LlmD)),
    NamedPolicy::new("LMetric", Sharing::OnePicker, |_| Box::new(lmetric::LMetric)),
];

/// The policies that pull from the host tiers of peers.
pub const WITH_PULLS: [NamedPolicy; 4] = [
    NamedPolicy::new("prefixd, pulls", Sharing::OnePicker, |engines| {
        Box::new(Prefixd::new(engines, pick::Policy::LowestCost).with_pulls())
    }),
    NamedPolicy::new("Dynamo, pulls", Sharing::Broadcast, |_| Box::new(dynamo::DEFAULT.with_pulls())),
    NamedPolicy::new("Dynamo, tuned, pulls", Sharing::Broadcast, |_| Box::new(dynamo::TUNED.with_pulls())),
    NamedPolicy::new("Dynamo, retuned, pulls", Sharing::Broadcast, |_| Box::new(dynamo::RETUNED)),
];
