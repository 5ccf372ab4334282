//! The prompts that were recently routed to each replica. The index service searches them for the ancestors of orphans.

use crate::identify::Key;
use crate::recent::FixedRecent;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum number of replicas whose prompts are remembered, and the prompts of each.
const MAX_REPLICAS: usize = 8_192;
const MAX_PROMPTS: usize = 64;

/// Adapter and key of a prompt.
type Sent = (Arc<str>, Key);
/// Tenant and key of a replica.
type ReplicaKey = (Arc<str>, Arc<str>);

/// The latest prompts of each replica.
#[derive(Default)]
pub(super) struct RecentPrompts(FixedRecent<ReplicaKey, Arc<Mutex<VecDeque<Sent>>>, MAX_REPLICAS>);

impl RecentPrompts {
    pub(super) fn record(&self, replica: &ReplicaKey, prompt: Sent) {
        let prompts = self.0.get(replica).unwrap_or_else(|| {
            let prompts = Arc::default();
            self.0.insert(replica.clone(), Arc::clone(&prompts));
            prompts
        });
        let mut prompts = prompts.lock();
        prompts.truncate(MAX_PROMPTS - 1);
        prompts.push_front(prompt);
    }

    pub(super) fn of(&self, replica: &ReplicaKey) -> Vec<Sent> {
        self.0.get(replica).map(|prompts| prompts.lock().iter().cloned().collect()).unwrap_or_default()
    }
}
