//! Session affinity: maps the digests of prompt prefixes to the replicas that received them. Affinity needs neither
//! token ids nor KV events, but can't detect evictions.

use crate::identify::{Key, read_digest};
use crate::recent::Recent;
use crate::request::prompt::Digests;
use prefixd_routing_protocols::live::{self, Placement};
use std::cmp::Reverse;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_128;

/// Memory of one prefix.
const BEGINNING_BYTES: usize = 168;
/// Maximum number of replicas that are remembered for one prefix.
const MAX_HOLDERS: usize = 8;
/// Time after which an engine has probably evicted a prompt.
const EXPIRE_US: u64 = 15 * 60 * 1_000_000;
/// Checkpoints at the end of a prompt that are all looked up.
const SEARCHED_AT_END: usize = 512;
/// Shortest beginning of a longer text that is recorded for other prompts.
const MIN_SHARED_BYTES: usize = 1 << 10;
/// Maximum number of placements in one update of the live state.
const PLACEMENTS_PER_MESSAGE: usize = 256;

/// Key of a replica, and when it received the prompt.
type Holder = (Arc<str>, u64);

/// Replicas by the prefixes of their prompts.
pub(super) struct Placements(Recent<Key, Arc<[Holder]>>);

/// The prefixes of one request that were recorded for its replica.
pub(crate) struct Placed {
    pub(super) replica: Arc<str>,
    pub(super) keys: Vec<Key>,
}

/// The longest prefix of a prompt that a replica has received.
pub(crate) struct SentPrefix {
    /// Key of the replica.
    pub(crate) replica: Arc<str>,
    /// The prefix's share of the prompt's text.
    pub(crate) share: f64,
    /// Cluster time in microseconds.
    pub(crate) sent_us: u64,
}

/// The replica that received the previous turn of a conversation.
pub(crate) struct PreviousTurn {
    /// Key of the replica.
    pub(crate) replica: Arc<str>,
    /// Key of a second replica that received the same prefix, as after a separate prefill.
    pub(crate) partner: Option<Arc<str>>,
    /// Cluster time in microseconds.
    pub(crate) sent_us: u64,
}

impl Placed {
    /// The same for other nodes.
    pub(super) fn message(&self) -> live::Placements {
        let placements = self.keys.iter().map(|key| message(*key, &self.replica, 0)).collect();
        live::Placements { placements, withdrawn: false }
    }
}

impl Placements {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self(Recent::new(max_bytes / BEGINNING_BYTES))
    }

    /// Records that a replica received a prompt. Stores the whole prompt's digest for the next turn, and some prefixes
    /// that other prompts may share.
    pub(super) fn record(&self, scope: u64, digests: &Digests, placed: &mut Placed, now_us: u64) {
        for (key, _) in sampled(scope, digests, 2) {
            self.insert(key, (Arc::clone(&placed.replica), now_us), now_us);
            placed.keys.push(key);
        }
    }

    /// Records the time of a replica's latest prompt, for [`Placements::share_of_latest`].
    pub(super) fn record_latest(&self, scope: u64, placed: &mut Placed, now_us: u64) {
        let key = latest_key(scope, &placed.replica);
        self.insert(key, (Arc::clone(&placed.replica), now_us), now_us);
        placed.keys.push(key);
    }

    /// The share of a prompt's text that the latest prompt of a replica began with.
    pub(super) fn share_of_latest(&self, scope: u64, digests: &Digests, replica: &str) -> Option<f64> {
        let sent_us =
            |key: &Key| self.0.get(key)?.iter().find(|(holder, _)| **holder == *replica).map(|(_, at_us)| *at_us);
        let latest_us = sent_us(&latest_key(scope, replica))?;
        let (_, bytes) = sampled(scope, digests, SEARCHED_AT_END).find(|(key, _)| sent_us(key) >= Some(latest_us))?;
        Some(bytes as f64 / digests.end.bytes.max(1) as f64)
    }

    /// Records a placement that a peer has published.
    pub(super) fn hear(&self, placement: &Placement, now_us: u64) {
        if let Some(digest) = read_digest(&placement.digest) {
            let holder = (placement.replica.as_str().into(), now_us.saturating_sub(placement.age_us));
            self.insert((placement.scope, digest), holder, now_us);
        }
    }

    /// Forgets that a replica received a prefix.
    pub(super) fn withdraw(&self, placement: &Placement) {
        let Some(digest) = read_digest(&placement.digest) else { return };
        self.0.update((placement.scope, digest), |holders| {
            let holders = holders.into_iter().flat_map(|holders| holders.iter());
            holders.filter(|(replica, _)| **replica != *placement.replica).cloned().collect()
        });
    }

    /// Visits the placements that haven't expired, in messages of limited size.
    pub(super) fn for_each_message(&self, now_us: u64, mut visit: impl FnMut(live::Placements)) {
        let mut next = live::Placements::default();
        for (key, holders) in self.0.iter() {
            for (replica, sent_us) in holders.iter() {
                let age_us = now_us.saturating_sub(*sent_us);
                if age_us <= EXPIRE_US {
                    next.placements.push(message(key, replica, age_us));
                }
                if next.placements.len() == PLACEMENTS_PER_MESSAGE {
                    visit(std::mem::take(&mut next));
                }
            }
        }
        if !next.placements.is_empty() {
            visit(next);
        }
    }

    fn insert(&self, key: Key, holder: Holder, now_us: u64) {
        self.0.remove_expired(&key, |holders| holders.iter().all(|(_, sent_us)| now_us > sent_us + EXPIRE_US));
        self.0.update(key, |holders| {
            let is_replaced = |(replica, sent_us): &Holder| *replica == holder.0 && *sent_us <= holder.1;
            if holders.is_none_or(|holders| holders.iter().all(is_replaced)) {
                return Arc::new([holder]);
            }
            let mut holders = holders.map(|holders| holders.to_vec()).unwrap_or_default();
            match holders.iter_mut().find(|(replica, _)| *replica == holder.0) {
                Some((_, sent_us)) => *sent_us = holder.1.max(*sent_us),
                None => holders.push(holder),
            }
            holders.sort_by_key(|(_, sent_us)| Reverse(*sent_us));
            holders.truncate(MAX_HOLDERS);
            holders.into()
        });
    }

    /// The replica that last received the longest known prefix of a prompt, if that prefix has at least `min_bytes`.
    pub(super) fn longest(&self, scope: u64, digests: &Digests, min_bytes: usize, now_us: u64) -> Option<PreviousTurn> {
        let mut beginnings = sampled(scope, digests, SEARCHED_AT_END).take_while(|(_, bytes)| *bytes >= min_bytes);
        let holders = beginnings.find_map(|(key, _)| self.0.get(&key).filter(|holders| !holders.is_empty()))?;
        let (replica, sent_us) = holders.first()?.clone();
        let partner = holders.get(1).map(|(replica, _)| Arc::clone(replica));
        (now_us <= sent_us + EXPIRE_US).then_some(PreviousTurn { replica, partner, sent_us })
    }

    /// The replicas that received a prefix of a prompt.
    pub(super) fn find(&self, scope: u64, digests: &Digests, now_us: u64) -> Vec<SentPrefix> {
        let mut found: Vec<SentPrefix> = Vec::new();
        for (key, bytes) in sampled(scope, digests, SEARCHED_AT_END) {
            let Some(holders) = self.0.get(&key) else { continue };
            for (replica, sent_us) in holders.iter() {
                if now_us <= sent_us + EXPIRE_US && found.iter().all(|other| other.replica != *replica) {
                    let share = bytes as f64 / digests.end.bytes.max(1) as f64;
                    found.push(SentPrefix { replica: Arc::clone(replica), share, sent_us: *sent_us });
                }
            }
        }
        found
    }
}

fn latest_key(scope: u64, replica: &str) -> Key {
    (scope, xxh3_128(replica.as_bytes()))
}

fn message((scope, digest): Key, replica: &str, age_us: u64) -> Placement {
    Placement { scope, digest: digest.to_be_bytes().into(), replica: replica.to_owned(), age_us }
}

/// Keys and sizes of some checkpoints, the longest first: the last `at_end`, those at powers of two, and the end of the
/// first message.
fn sampled(scope: u64, digests: &Digests, at_end: usize) -> impl Iterator<Item = (Key, usize)> {
    let count = digests.chain.len();
    let all = digests.chain.iter().enumerate().rev();
    all.filter(move |(at, checkpoint)| {
        let is_power_of_two = match digests.end.messages {
            Some(_) => (at + 1).is_power_of_two(),
            // The checkpoints of a text aren't evenly spaced.
            None => checkpoint.bytes >= MIN_SHARED_BYTES && checkpoint.bytes.is_power_of_two(),
        };
        at + at_end >= count || is_power_of_two || checkpoint.messages == Some(1)
    })
    .map(move |(_, checkpoint)| ((scope, checkpoint.digest), checkpoint.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_placements_take_no_memory() {
        let placements = Placements::new(64 << 20);
        let per_period = 2_000;
        let mut now_us = 0;
        for digest in 0..5 * per_period {
            now_us += EXPIRE_US / per_period;
            placements.hear(&message((0, digest.into()), "a", 0), now_us);
        }
        let mut current = 0;
        placements.for_each_message(now_us, |message| current += message.placements.len() as u64);
        assert_eq!(current, per_period + 1);
        let stored = placements.0.iter().count() as u64;
        assert!(stored < per_period * 11 / 10, "{stored}");
    }
}
