//! prefixd's choice, made by the same code as in its gateways.

use super::{Policy, View};
use crate::replay::trace::BLOCK_TOKENS;
use prefixd_routing::pick::{Candidate, LoadReport, Picker, PromptBlocks};
use rand::rngs::StdRng;
use std::sync::Arc;

/// Adapter for [`Picker`].
pub struct Prefixd {
    picker: Picker,
    names: Vec<Arc<str>>,
}

impl Prefixd {
    /// Creates a picker for this number of engines.
    pub fn new(engines: usize) -> Self {
        Self {
            picker: Picker::default(),
            names: (0..engines).map(|engine| format!("engine-{engine}").into()).collect(),
        }
    }
}

impl Policy for Prefixd {
    fn choose(&mut self, view: &View<'_>, _: &mut StdRng) -> usize {
        for (engine, report) in view.knowledge.reports.iter().enumerate().filter(|(_, report)| report.reported_us > 0) {
            let report = LoadReport {
                reported_us: report.reported_us,
                waiting_requests: report.waiting_requests,
                running_tokens: report.running_tokens as f64,
                is_idle: report.waiting_requests == 0 && report.running_tokens == 0,
            };
            self.picker.report(&self.names[engine], report);
        }
        let prompt = PromptBlocks {
            tokens: view.request.tokens as u32,
            block_tokens: BLOCK_TOKENS as u32,
            blocks: Arc::clone(&view.request.blocks),
            is_complete: true,
            conversation: 0,
        };
        let candidate = |(engine, blocks): (_, &u32)| Candidate {
            engine,
            reports_cache: true,
            cached_blocks: *blocks,
            expected_tokens: 0,
        };
        let candidates: Vec<_> = self.names.iter().zip(view.cached_blocks.iter()).map(candidate).collect();
        let choice =
            self.picker.pick(view.now_us, &prompt, &candidates, |engine, block| view.knowledge.has(engine, block));
        self.picker.take_lost();
        choice.map_or(0, |choice| choice.engine)
    }
}
