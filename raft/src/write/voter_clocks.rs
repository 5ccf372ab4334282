//! Wall clocks of the voters, from the statuses that this node has of its peers.

use crate::runtime::{micros, wall_us};
use crate::state::cluster_clock::median_wall_us;
use crate::state::published::Published;
use crate::write::dispatcher::Dispatcher;
use crate::write::timestamps::Clocks;
use futures::StreamExt;

impl Clocks for Dispatcher {
    fn term(&self) -> u64 {
        self.context.term().unwrap_or(0)
    }

    fn published(&self) -> &Published {
        &self.context.state.published
    }

    fn wall_us(&self) -> u64 {
        wall_us()
    }

    async fn median_wall_clock(&self) -> Option<u64> {
        let others = self.context.other_voters()?;
        let voters = others.len() + 1;
        let statuses = &self.context.peer_statuses;

        // A recent status tells a peer's clock without a call, once its age is added.
        let recent = others.values().filter_map(|addr| statuses.recent(addr));
        let estimated = recent.map(|sample| sample.status.wall_us.saturating_add(micros(sample.received_at.elapsed())));
        if let Some(median_us) = median_with_own_clock(estimated.collect(), voters) {
            return Some(median_us);
        }

        // The recent statuses don't cover a quorum, so ask the voters now.
        let answers: Vec<_> = statuses.ask_all(others).collect().await;
        let answered = answers.into_iter().filter_map(|(_, answer)| answer.ok());
        median_with_own_clock(answered.map(|status| status.wall_us).collect(), voters)
    }
}

fn median_with_own_clock(mut clocks_us: Vec<u64>, voters: usize) -> Option<u64> {
    clocks_us.push(wall_us());
    median_wall_us(&clocks_us, voters)
}
