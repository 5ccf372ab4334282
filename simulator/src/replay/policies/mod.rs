//! Ways to choose the engine for a request. Each gateway has an instance of its own; they share nothing.
//!
//! Those of other projects were written anew from their published sources. They model the choice, not the rest of the software.

mod dynamo;
mod llm_d;
mod prefixd;
mod simple;
mod smg;

use crate::replay::knowledge::Knowledge;
use crate::replay::own_requests::OwnRequests;
use crate::replay::trace::BLOCK_TOKENS;
use crate::replay::workload::Request;
use rand::{RngExt, rngs::StdRng};

/// What a gateway knows when it gets a request.
pub struct View<'a> {
    /// Time in microseconds.
    pub now_us: u64,
    /// The request.
    pub request: &'a Request,
    /// Leading blocks of its prompt on each engine, according to the index.
    pub cached_blocks: &'a [u32],
    /// Index and newest reports.
    pub knowledge: &'a Knowledge,
    /// Requests that this gateway has sent to each engine.
    pub own: &'a [OwnRequests],
    /// Tokens that running requests of an engine can hold.
    pub max_running_tokens: u64,
}

impl View<'_> {
    /// Returns the tokens of the prompt that an engine has cached, according to the index.
    pub fn cached_tokens(&self, engine: usize) -> u64 {
        self.cached_blocks.get(engine).map_or(0, |blocks| u64::from(*blocks) * BLOCK_TOKENS)
    }

    /// Returns the engine with the lowest cost; of several, a random one.
    fn lowest(&self, rng: &mut StdRng, mut cost: impl FnMut(usize) -> f64) -> usize {
        let (mut best, mut lowest, mut ties) = (0, f64::INFINITY, 0);
        for engine in 0..self.own.len() {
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

/// Way to choose an engine.
pub trait Policy {
    /// Chooses the engine for a request.
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize;
}

/// Policy by name.
#[derive(Debug, Clone, Copy)]
pub struct NamedPolicy {
    /// Name in results.
    pub name: &'static str,
    /// Creates the policy of one gateway for a number of engines.
    pub create: fn(usize) -> Box<dyn Policy>,
}

/// The policy of prefixd.
pub const PREFIXD: NamedPolicy =
    NamedPolicy { name: "prefixd", create: |engines| Box::new(prefixd::Prefixd::new(engines)) };

/// All policies. Dynamo's and llm-d's have their default weights, and the best that were found on the Mooncake traces. No others were
/// found for SMG's.
pub const ALL: [NamedPolicy; 9] = [
    PREFIXD,
    NamedPolicy { name: "round robin", create: |_| Box::new(simple::RoundRobin::default()) },
    NamedPolicy { name: "least loaded", create: |_| Box::new(simple::LeastLoaded) },
    NamedPolicy { name: "longest match", create: |_| Box::new(simple::LongestMatch) },
    NamedPolicy { name: "Dynamo", create: |_| Box::new(dynamo::DEFAULT) },
    NamedPolicy { name: "Dynamo, tuned", create: |_| Box::new(dynamo::TUNED) },
    NamedPolicy { name: "SMG", create: |_| Box::new(smg::Smg) },
    NamedPolicy { name: "llm-d", create: |_| Box::new(llm_d::LlmD::new(false)) },
    NamedPolicy { name: "llm-d, tuned", create: |_| Box::new(llm_d::LlmD::new(true)) },
];
