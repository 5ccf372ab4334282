//! Timing of KV transfers: from an engine's host tier, from a peer's, and from a prefill engine.

use super::{Event, Outcome, Simulation};
use crate::replay::engine::{Source, Transfer};

/// Times until which an engine's network is busy. Each direction carries one transfer after the other.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Link {
    sending_us: u64,
    receiving_us: u64,
}

impl Simulation<'_> {
    /// Passes a request whose prompt a prefill engine has computed to its decode engine.
    pub(super) fn send_to_decoder(&mut self, now_us: u64, number: usize) {
        let Outcome { engine, prefill_engine, .. } = self.outcomes[number];
        self.engines[engine].set_source(number, Source::Prefill(prefill_engine));
        self.engines[engine].submit(number);
        self.begin_step(now_us, engine);
    }

    /// Begins a transfer as soon as its source responds. A busy peer responds once a step: first to the lookup, and then
    /// to the request for the blocks.
    pub(super) fn request_transfer(&mut self, now_us: u64, engine: usize, transfer: Transfer) {
        if let Source::Peer(peer) = transfer.source
            && let Some(step_us) = &self.steps_us[peer]
        {
            let next_step_us = step_us.end - step_us.start;
            return self.events.add(step_us.end + next_step_us, Event::PullAccepted(engine, transfer));
        }
        self.begin_transfer(now_us, engine, transfer);
    }

    pub(super) fn begin_transfer(&mut self, now_us: u64, engine: usize, transfer: Transfer) {
        let Transfer { request, source, local_tokens } = transfer;
        let available_tokens = match source {
            Source::Host => self.engines[engine].host_tokens(request),
            Source::Peer(peer) => self.engines[peer].host_tokens(request),
            Source::Prefill(_) => self.setup.requests[request].tokens,
        };
        let tokens = available_tokens.saturating_sub(local_tokens);
        if let Source::Peer(_) = source {
            self.outcomes[request].pulled_tokens = tokens;
        }
        let end_us = match source {
            Source::Host => now_us + self.setup.model.load_us(tokens),
            Source::Peer(sender) | Source::Prefill(sender) => self.reserve_links(now_us, sender, engine, tokens),
        };
        self.events.add(end_us, Event::EndOfTransfer(engine, transfer, available_tokens));
    }

    /// Returns the time at which the tokens have arrived.
    fn reserve_links(&mut self, now_us: u64, sender: usize, receiver: usize, tokens: u64) -> u64 {
        let duration_us = self.setup.model.transfer_us(tokens);
        let sent_us = self.links[sender].sending_us.max(now_us) + duration_us;
        let received_us = self.links[receiver].receiving_us.max(now_us) + duration_us;
        self.links[sender].sending_us = sent_us;
        self.links[receiver].receiving_us = received_us;
        sent_us.max(received_us)
    }

    pub(super) fn end_transfer(&mut self, now_us: u64, engine: usize, transfer: Transfer, tokens: u64) {
        self.engines[engine].end_transfer(transfer.request, tokens);
        self.begin_step(now_us, engine);
        if let Source::Prefill(sender) = transfer.source {
            self.engines[sender].release(transfer.request);
            self.begin_step(now_us, sender);
        }
    }
}
