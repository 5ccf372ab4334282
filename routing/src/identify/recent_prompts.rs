//! The prompts that were recently routed to each replica. The index service searches them for the ancestors of orphans.

use crate::identify::Key;
use crate::recent::FixedRecent;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum number of replicas whose prompts are remembered, and the prompts of each.
const MAX_REPLICAS: usize = 8_192;
const MAX_PROMPTS: usize = 64;

/// Tenant and key of a replica.
type ReplicaKey = (Arc<str>, Arc<str>);

/// A prompt that a replica has received.
#[derive(Clone)]
pub(super) struct Sent {
    pub(super) adapter: Arc<str>,
    /// The key of its blocks in the table of turns.
    pub(super) key: Key,
    /// True if the request had token ids. Only this list refers to their blocks.
    pub(super) is_token_ids: bool,
}

/// The latest prompts of each replica.
#[derive(Default)]
pub(super) struct RecentPrompts(FixedRecent<ReplicaKey, Arc<Mutex<VecDeque<Sent>>>, MAX_REPLICAS>);

impl RecentPrompts {
    /// Adds a prompt. Returns the prompt that is no longer among the replica's latest.
    pub(super) fn record(&self, replica: &ReplicaKey, prompt: Sent) -> Option<Sent> {
        let prompts = self.0.get(replica).unwrap_or_else(|| {
            let prompts = Arc::default();
            self.0.insert(replica.clone(), Arc::clone(&prompts));
            prompts
        });
        let mut prompts = prompts.lock();
        let oldest = if prompts.len() == MAX_PROMPTS { prompts.pop_back() } else { None };
        prompts.push_front(prompt);
        oldest.filter(|oldest| prompts.iter().all(|other| other.key != oldest.key))
    }

    pub(super) fn of(&self, replica: &ReplicaKey) -> Vec<Sent> {
        self.0.get(replica).map(|prompts| prompts.lock().iter().cloned().collect()).unwrap_or_default()
    }
}
