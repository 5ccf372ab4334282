//! How many requests a replica serves at once, according to their responses. This is the only evidence for a replica
//! that reports no load.
//!
//! A request whose first token has arrived is being served. Other responses show only their duration: if a request
//! that was sent as one of *n* takes as long as a request alone, all *n* were served at once.

use crate::pick::decaying::DecayingSum;
use crate::pick::input::{Progress, RequestId};
use hashbrown::HashMap;

/// A tracked request.
#[derive(Debug)]
struct Open {
    sent_us: u64,
    /// Number of the tracked requests when this request was sent, including itself.
    position: usize,
    has_first_token: bool,
}

/// Observes the responses of one replica.
#[derive(Debug, Default)]
pub(super) struct Concurrency {
    open: HashMap<RequestId, Open>,
    /// Number of the open requests whose first token has arrived.
    streaming: u32,
    /// Duration of the latest request that was sent to the idle replica, in microseconds.
    alone_us: u64,
    /// The largest number of requests that were recently served at once.
    most_served: DecayingSum<60>,
}

impl Concurrency {
    /// Records the progress of a request.
    pub(super) fn update(&mut self, now_us: u64, id: RequestId, progress: &Progress) {
        match progress {
            Progress::Tokenized(_) => {}
            Progress::Tracked | Progress::Leased => {
                let position = self.open.len() + 1;
                self.open.entry(id).or_insert(Open { sent_us: now_us, position, has_first_token: false });
            }
            Progress::FirstToken => {
                if let Some(open) = self.open.get_mut(&id)
                    && !open.has_first_token
                {
                    open.has_first_token = true;
                    self.streaming += 1;
                    self.most_served.raise(now_us, self.streaming.into());
                }
            }
            Progress::Ended | Progress::Untracked | Progress::Rejected | Progress::Failed => {
                let Some(open) = self.open.remove(&id) else { return };
                self.streaming -= u32::from(open.has_first_token);
                if *progress == Progress::Ended {
                    self.record_duration(now_us, &open);
                }
            }
        }
    }

    fn record_duration(&mut self, now_us: u64, ended: &Open) {
        let duration_us = now_us.saturating_sub(ended.sent_us).max(1);
        if ended.position == 1 {
            self.alone_us = duration_us;
        }
        let served_share = (self.alone_us as f64 / duration_us as f64).min(1.0);
        self.most_served.raise(now_us, served_share * ended.position as f64);
    }

    /// Number of the requests whose responses have begun and haven't ended.
    pub(super) fn streaming(&self) -> f64 {
        self.streaming.into()
    }

    /// The largest number of requests that the replica has recently served at once.
    pub(super) fn most_served(&self, now_us: u64) -> f64 {
        self.most_served.at(now_us).max(self.streaming())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_durations_of_whole_responses_show_the_slots() {
        for slots in [1, 4, 12] {
            let mut concurrency = Concurrency::default();
            for number in 0..12 {
                concurrency.update(0, RequestId { origin: 0, number }, &Progress::Tracked);
            }
            let mut now_us = 0;
            for number in 0..12 {
                now_us = 100_000 * (1 + number / slots);
                concurrency.update(now_us, RequestId { origin: 0, number }, &Progress::Ended);
            }
            assert_eq!(concurrency.most_served(now_us).round(), slots as f64);
        }
    }
}
