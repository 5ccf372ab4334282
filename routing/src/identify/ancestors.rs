//! Finds the ancestors of orphaned blocks by searching the prompts that were recently routed to their replica.

use crate::identify::Key;
use crate::recent::FixedRecent;
use parking_lot::Mutex;
use prefixd_index::fingerprint;
use prefixd_proto::engines::MAX_ORPHAN_BLOCKS;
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

/// The prefix of one of these prompts that blocks with these content hashes follow; empty unless there is exactly one.
pub(crate) fn ancestors<'p>(prompts: impl Iterator<Item = &'p [u64]>, contents: &[u64]) -> &'p [u64] {
    let Some(first) = contents.first() else { return &[] };
    let mut found: &[u64] = &[];
    for blocks in prompts {
        for end in (1..blocks.len()).filter(|end| fingerprint::chained(blocks[end - 1], *first) == blocks[*end]) {
            let (before, after) = blocks.split_at(end);
            let expected = fingerprint::chain_of_contents(before.last().copied(), contents.iter().copied());
            if expected.zip(after).take(MAX_ORPHAN_BLOCKS).all(|(expected, block)| expected == *block) {
                if found.last().is_some_and(|parent| Some(parent) != before.last()) {
                    return &[];
                }
                found = before;
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_prefix_may_fit() {
        let prompts = [[1, 2, 3, 4], [1, 2, 3, 5], [9, 9, 3, 6]];
        let prompts =
            prompts.map(|contents| fingerprint::chain_of_contents(None, contents.into_iter()).collect::<Vec<_>>());
        let find = |contents: &[u64]| ancestors(prompts.iter().map(Vec::as_slice), contents);
        assert_eq!(find(&[2, 3]), &prompts[0][..1]);
        assert_eq!(find(&[3, 6, 7]), &prompts[2][..2], "the event may go on into the answer");
        assert!([&[3][..], &[3, 7], &[1], &[]].iter().all(|contents| find(contents).is_empty()));
    }
}
