//! prefixd's choice, made by the same code as in its nodes. As behind Envoy, it sees no responses: only the index and the
//! load reports show how requests go on.

use super::{Policy, View};
use crate::replay::knowledge::Knowledge;
use prefixd_routing::pick::{
    Candidate, Claim, Ledger, LoadReport, Mark, MarkKind, Request, RequestId, Role, Slots, capacity_tokens,
};
use rand::rngs::StdRng;
use std::sync::Arc;

/// Tokens between two marks of an outline.
const OUTLINE_TOKENS: u64 = 512;

/// Adapter for a [`Ledger`]. The name of an engine is its number.
pub struct Prefixd {
    ledger: Ledger,
    names: Vec<Arc<str>>,
    requests: u64,
    has_admission: bool,
}

impl Prefixd {
    /// Creates the policy for this number of engines.
    pub fn new(engines: usize, has_admission: bool) -> Self {
        let names = (0..engines).map(|engine| engine.to_string().into()).collect();
        Self { ledger: Ledger::default(), names, requests: 0, has_admission }
    }
}

impl Policy for Prefixd {
    fn choose(&mut self, view: &View<'_>, rng: &mut StdRng) -> usize {
        self.admit(view, rng).unwrap_or(0)
    }

    fn admit(&mut self, view: &View<'_>, _: &mut StdRng) -> Result<usize, u64> {
        self.requests += 1;
        let (prompt, block_tokens) = (view.request, view.model.block_tokens);
        let stride = OUTLINE_TOKENS.div_ceil(block_tokens) as usize;
        let mark = |(hash, count): (&u64, u64)| Mark { tokens: (count * block_tokens) as u32, hash: *hash };
        let claim = Claim {
            outline: prompt.blocks.iter().zip(1..).skip(stride - 1).step_by(stride).map(mark).collect(),
            tokens: prompt.tokens as u32,
            digest: prompt.blocks.last().map_or(0, |last| last << 32) ^ prompt.tokens,
            may_wait: self.has_admission,
            waited_us: view.waited_us,
            ..Claim::default()
        };
        let request = Request {
            id: RequestId { origin: 0, number: self.requests },
            tokens: view.request.tokens as u32,
            marks: Mark::of_blocks(&view.request.blocks, view.model.block_tokens as u32),
            mark_kind: MarkKind::AllBlocks,
            adapter: "".into(),
            conversation: self.requests,
            preamble_tokens: 0,
            claim,
        };
        let candidate = |(at, engine): (usize, &Arc<str>)| Candidate {
            engine: Arc::clone(engine),
            role: Role::Both,
            reports_cache: true,
            cached_tokens: view.cached_tokens(at) as u32,
            load_tokens: 0,
            slots: Slots::default(),
            order: Default::default(),
            capacity_tokens: capacity_tokens(view.model.running_tokens, view.model.cache_tokens),
        };
        let candidates: Vec<_> = self.names.iter().enumerate().map(candidate).collect();
        let admitted = self.ledger.admit(view.now_us, &request, &candidates, is_cached(view.knowledge));
        let Some(choice) = admitted.map_err(|wait| wait.retry_us)? else { return Ok(0) };
        choice.booking(&request, &candidates).into_iter().for_each(|booking| self.ledger.book(view.now_us, booking));
        Ok(choice.engine)
    }

    fn tick(&mut self, now_us: u64, knowledge: &Knowledge) {
        for (name, report) in self.names.iter().zip(&knowledge.reports).filter(|(_, report)| report.reported_us > 0) {
            let report = LoadReport {
                reported_us: report.reported_us,
                waiting_requests: report.waiting_requests,
                running_tokens: report.running_tokens as f64,
                running_requests: report.running_requests,
            };
            self.ledger.report(name, report);
        }
        self.ledger.maintain(now_us, is_cached(knowledge));
    }
}

fn is_cached(knowledge: &Knowledge) -> impl Fn(&str, &str, u64) -> bool {
    |engine, _, block| engine.parse().is_ok_and(|engine| knowledge.has(engine, block))
}
