//! What depends on each engine, for drains and for the list of engines.

use crate::pick::ledger::{Ledger, State};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The requests and conversations that depend on an engine.
#[derive(Copy, Clone, Debug, Default)]
pub struct Occupancy {
    /// Requests in flight whose responses a node observes.
    pub requests: u32,
    /// Live conversations.
    pub conversations: u32,
    /// Tokens of these conversations that no live conversation on another engine has.
    pub exclusive_tokens: u64,
    /// Time of the latest request in microseconds; 0 if there was none.
    pub used_us: u64,
}

impl Ledger {
    /// The occupancy of each engine, without its exclusive tokens.
    pub fn occupancies(&self) -> BTreeMap<Arc<str>, Occupancy> {
        let mut all: BTreeMap<Arc<str>, Occupancy> = BTreeMap::new();
        for (name, engine) in &self.engines {
            all.entry(Arc::clone(name)).or_default().used_us = engine.used_us;
        }
        for entry in self.requests.values().filter(|entry| entry.state == State::Tracked) {
            all.entry(Arc::clone(&entry.holder)).or_default().requests += 1;
            // The ledger isn't told when the decode engine has read the blocks.
            if entry.engine != entry.holder {
                all.entry(Arc::clone(&entry.engine)).or_default().requests += 1;
            }
        }
        for reservation in self.reservations.counting() {
            all.entry(Arc::clone(&reservation.engine)).or_default().conversations += 1;
        }
        all
    }
}
