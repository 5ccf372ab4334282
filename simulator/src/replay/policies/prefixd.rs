//! prefixd's choice, made by the same code as in its gateways.

use super::{Policy, View};
use crate::replay::trace::BLOCK_TOKENS;
use prefixd_routing::pick::{Candidate, LoadReport, Picker, PromptBlocks};
use rand::rngs::StdRng;
use std::sync::Arc;

/// Adapter for [`Picker`].
pub struct Prefixd {
    picker: Picker,
}

impl Prefixd {
    /// Creates a picker for this number of engines.
    pub fn new(engines: usize) -> Self {
        let mut picker = Picker::default();
        picker.set_engines(&(0..engines).map(|engine| format!("engine-{engine}").into()).collect::<Vec<_>>());
        Self { picker }
    }
}

impl Policy for Prefixd {
    fn choose(&mut self, view: &View<'_>, _: &mut StdRng) -> usize {
        for (engine, report) in view.knowledge.reports.iter().enumerate().filter(|(_, report)| report.reported_us > 0) {
            let report = LoadReport {
                reported_us: report.reported_us,
                waiting_requests: report.waiting_requests,
                running_tokens: report.running_tokens as f64,
            };
            self.picker.report(engine, report);
        }
        let prompt = PromptBlocks {
            tokens: view.request.tokens as u32,
            block_tokens: BLOCK_TOKENS as u32,
            blocks: Arc::clone(&view.request.blocks),
            is_complete: true,
        };
        let candidate = |(engine, blocks): (usize, &u32)| Candidate { engine, cached_blocks: *blocks };
        let candidates: Vec<Candidate> = view.cached_blocks.iter().enumerate().map(candidate).collect();
        let choice =
            self.picker.pick(view.now_us, &prompt, &candidates, |engine, block| view.knowledge.has(engine, block));
        choice.map_or(0, |choice| choice.engine)
    }
}
