//! Timing of KV transfers: from an engine's host tier, from a peer's, and from a prefill engine.

use super::{Event, Outcome, Simulation};
use prefixd_simulator::model::{Source, Transfer};

/// Times until which an engine's network is busy. Each direction carries one transfer after the other.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Link {
    sending_us: u64,
    receiving_us: u64,
}

impl Simulation<'_> {
    /// Begins a transfer as soon as its source responds. A busy peer responds once a step: first to the lookup, and then
    /// to the request for the blocks.
    pub(super) fn request_transfer(&mut self, now_us: u64, engine: usize, transfer: Transfer) {
        let peer = self.outcomes[transfer.request].peer;
        if transfer.source == Source::Peer
            && let Some(step_us) = &self.steps_us[peer]
        {
            let next_step_us = step_us.end - step_us.start;
            return self.events.add(step_us.end + next_step_us, Event::PullAccepted(engine, transfer));
        }
        self.begin_transfer(now_us, engine, transfer);
    }

    pub(super) fn begin_transfer(&mut self, now_us: u64, engine: usize, transfer: Transfer) {
        let Transfer { request, source, local_tokens } = transfer;
        let Outcome { peer, prefill_engine, .. } = self.outcomes[request];
        let prompt = &self.setup.requests[request];
        let available_tokens = match source {
            Source::Host => self.engines[engine].host_tokens(&prompt.blocks),
            Source::Peer => self.engines[peer].host_tokens(&prompt.blocks),
            Source::Prefill => prompt.tokens,
        };
        let tokens = available_tokens.saturating_sub(local_tokens);
        if source == Source::Peer {
            self.outcomes[request].pulled_tokens = tokens;
        }
        let end_us = match source {
            Source::Host => now_us + self.setup.profile.load_us(tokens),
            Source::Peer => self.reserve_links(now_us, peer, engine, tokens),
            Source::Prefill => self.reserve_links(now_us, prefill_engine, engine, tokens),
        };
        self.events.add(end_us, Event::EndOfTransfer(engine, transfer, available_tokens));
    }

    /// Returns the time at which the tokens have arrived.
    fn reserve_links(&mut self, now_us: u64, sender: usize, receiver: usize, tokens: u64) -> u64 {
        let duration_us = self.setup.profile.transfer_us(tokens);
        let sent_us = self.links[sender].sending_us.max(now_us) + duration_us;
        let received_us = self.links[receiver].receiving_us.max(now_us) + duration_us;
        self.links[sender].sending_us = sent_us;
        self.links[receiver].receiving_us = received_us;
        sent_us.max(received_us)
    }

    pub(super) fn end_transfer(&mut self, now_us: u64, engine: usize, transfer: Transfer, tokens: u64) {
        self.engines[engine].end_transfer(transfer.request, tokens);
        self.begin_step(now_us, engine);
        if transfer.source == Source::Prefill {
            let sender = self.outcomes[transfer.request].prefill_engine;
            self.engines[sender].remove(transfer.request);
            self.begin_step(now_us, sender);
        }
    }
}
