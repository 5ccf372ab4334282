//! Wall clocks of the voters, from the statuses that this node has of its peers.

use crate::runtime::wall_us;
use crate::state::cluster_clock::median_wall_us;
use crate::state::published::Published;
use crate::write::dispatcher::Dispatcher;
use crate::write::timestamps::Clocks;
use futures::StreamExt;

impl Clocks for Dispatcher {
    fn term(&self) -> u64 {
        self.context.term()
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

        let mut clocks = Vec::new();
        for sample in others.iter().filter_map(|(_, addr)| statuses.recent(addr)) {
            let age_us = u64::try_from(sample.received_at.elapsed().as_micros()).unwrap_or(u64::MAX);
            clocks.push(sample.status.wall_us.saturating_add(age_us));
        }
        clocks.push(wall_us());
        if let Some(median_us) = median_wall_us(&clocks, voters) {
            return Some(median_us);
        }

        // The recent statuses don't cover a quorum, so ask the voters now.
        let answers: Vec<_> = statuses.ask_all(others).collect().await;
        let mut clocks = vec![wall_us()];
        for (_, answer) in answers {
            if let Ok(status) = answer {
                clocks.push(status.wall_us);
            }
        }
        median_wall_us(&clocks, voters)
    }
}
