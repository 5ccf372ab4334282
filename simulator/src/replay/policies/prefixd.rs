//! prefixd's choice, made by the same code as in its nodes. As behind Envoy, it sees no responses: only the index and the
//! load reports show how requests go on.

use super::{Policy, View};
use crate::replay::knowledge::Knowledge;
use prefixd_routing::pick::{Candidate, Ledger, LoadReport, Mark, MarkKind, Request, RequestId, Role};
use rand::rngs::StdRng;
use std::sync::Arc;

/// Adapter for a [`Ledger`]. The name of an engine is its number.
pub struct Prefixd {
    ledger: Ledger,
    names: Vec<Arc<str>>,
    requests: u64,
}

impl Prefixd {
    /// Creates the policy for this number of engines.
    pub fn new(engines: usize) -> Self {
        let names = (0..engines).map(|engine| engine.to_string().into()).collect();
        Self { ledger: Ledger::default(), names, requests: 0 }
    }
}

impl Policy for Prefixd {
    fn choose(&mut self, view: &View<'_>, _: &mut StdRng) -> usize {
        self.requests += 1;
        let request = Request {
            id: RequestId { origin: 0, number: self.requests },
            tokens: view.request.tokens as u32,
            marks: Mark::of_blocks(&view.request.blocks, view.model.block_tokens as u32),
            mark_kind: MarkKind::AllBlocks,
            adapter: "".into(),
            conversation: self.requests,
        };
        let candidate = |(at, engine): (usize, &Arc<str>)| Candidate {
            engine: Arc::clone(engine),
            role: Role::Both,
            reports_cache: true,
            cached_tokens: view.cached_tokens(at) as u32,
            load_tokens: 0,
        };
        let candidates: Vec<_> = self.names.iter().enumerate().map(candidate).collect();
        let Some(choice) = self.ledger.choose(view.now_us, &request, &candidates, is_cached(view.knowledge)) else {
            return 0;
        };
        choice.booking(&request, &candidates).into_iter().for_each(|booking| self.ledger.book(view.now_us, booking));
        choice.engine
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
