//! Session affinity: maps the digests of prompt prefixes to the replicas that received them. Affinity needs neither
//! token ids nor KV events, but can't detect evictions.

use crate::identify::{Key, read_digest};
use crate::recent::Recent;
use crate::request::prompt::{Digests, SectionKind};
use prefixd_routing_protocols::live::{self, Placement, Sighting};
use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;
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

/// A replica that has received a prefix.
#[derive(Clone)]
struct Holder {
    /// Key of the replica.
    replica: Arc<str>,
    sent_us: u64,
    sighting: Sighting,
}

/// Replicas by the prefixes of their prompts.
pub(super) struct Placements {
    holders: Recent<Key, Arc<[Holder]>>,
    /// Cluster time at which the last unseen placement expires.
    unseen_until_us: AtomicU64,
}

/// The prefixes of one request that were recorded for its replica.
#[derive(Clone)]
pub(crate) struct Placed {
    holder: Holder,
    keys: Vec<Key>,
    /// Clones share the value.
    pub(crate) outcome: Arc<OnceLock<Outcome>>,
}

/// What a replica has done with a prompt.
#[derive(Copy, Clone)]
pub(crate) enum Outcome {
    Computed(Instant),
    /// It has failed the prompt, or the client has left before the first token.
    Dropped,
}

/// The longest prefix of a prompt that a replica has received.
pub(crate) struct SentPrefix {
    /// Key of the replica.
    pub(crate) replica: Arc<str>,
    /// The prefix's share of the prompt's text.
    pub(crate) share: f64,
    /// The same with the answer that follows the prefix, which the replica has probably generated.
    pub(crate) answered_share: f64,
    /// Cluster time in microseconds.
    pub(crate) sent_us: u64,
    /// While that of the prefix is pending, the result for the longest shorter prefix that has one.
    pub(crate) sighting: Sighting,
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
    pub(super) fn new(replica: Arc<str>, sent_us: u64, sighting: Sighting) -> Self {
        Self { holder: Holder { replica, sent_us, sighting }, keys: Vec::new(), outcome: Arc::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The same for other nodes.
    pub(super) fn message(&self, now_us: u64) -> live::Placements {
        let placements = self.keys.iter().map(|key| message(*key, &self.holder, now_us)).collect();
        live::Placements { placements, withdrawn: false }
    }
}

impl Placements {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { holders: Recent::new(max_bytes / BEGINNING_BYTES), unseen_until_us: AtomicU64::new(0) }
    }

    /// Records that a replica received a prompt. Stores the whole prompt's digest for the next turn, and some prefixes
    /// that other prompts may share.
    pub(super) fn record(&self, scope: u64, digests: &Digests, placed: &mut Placed, now_us: u64) {
        for (key, _) in sampled(scope, digests, 2) {
            self.insert(key, placed.holder.clone(), now_us);
            placed.keys.push(key);
        }
    }

    /// Records the time of a replica's latest prompt, for [`Placements::share_of_latest`].
    pub(super) fn record_latest(&self, scope: u64, placed: &mut Placed, now_us: u64) {
        let key = latest_key(scope, &placed.holder.replica);
        self.insert(key, placed.holder.clone(), now_us);
        placed.keys.push(key);
    }

    /// Records a sighting for the prefixes of a request. Returns those for which it is news.
    pub(super) fn record_sighting(&self, placed: &Placed, sighting: Sighting, now_us: u64) -> Placed {
        let mut news = Placed::new(Arc::clone(&placed.holder.replica), placed.holder.sent_us, sighting);
        let is_behind = |one: &Holder| one.replica == placed.holder.replica && one.sighting < sighting;
        for key in &placed.keys {
            if self.holders.get(key).is_some_and(|holders| holders.iter().any(is_behind)) {
                self.insert(*key, news.holder.clone(), now_us);
                news.keys.push(*key);
            }
        }
        news
    }

    /// False if no placement is unseen.
    pub(super) fn may_be_unseen(&self, now_us: u64) -> bool {
        now_us < self.unseen_until_us.load(Ordering::Relaxed)
    }

    /// The share of a prompt's text that the latest prompt of a replica began with.
    pub(super) fn share_of_latest(&self, scope: u64, digests: &Digests, replica: &str) -> Option<f64> {
        let sent_us =
            |key: &Key| self.holders.get(key)?.iter().find(|one| *one.replica == *replica).map(|one| one.sent_us);
        let latest_us = sent_us(&latest_key(scope, replica))?;
        let (_, bytes) = sampled(scope, digests, SEARCHED_AT_END).find(|(key, _)| sent_us(key) >= Some(latest_us))?;
        Some(bytes as f64 / digests.end.bytes.max(1) as f64)
    }

    /// Records a placement that a peer has published.
    pub(super) fn hear(&self, placement: &Placement, now_us: u64) {
        if let Some(digest) = read_digest(&placement.digest) {
            let sent_us = now_us.saturating_sub(placement.age_us);
            let holder = Holder { replica: placement.replica.as_str().into(), sent_us, sighting: placement.sighting() };
            self.insert((placement.scope, digest), holder, now_us);
        }
    }

    /// Forgets that a replica received a prefix.
    pub(super) fn withdraw(&self, placement: &Placement) {
        let Some(digest) = read_digest(&placement.digest) else { return };
        self.holders.update((placement.scope, digest), |holders| {
            let holders = holders.into_iter().flat_map(|holders| holders.iter());
            holders.filter(|holder| *holder.replica != *placement.replica).cloned().collect()
        });
    }

    /// Visits the placements that haven't expired, in messages of limited size.
    pub(super) fn for_each_message(&self, now_us: u64, mut visit: impl FnMut(live::Placements)) {
        let mut next = live::Placements::default();
        for (key, holders) in self.holders.iter() {
            for holder in holders.iter() {
                if now_us <= holder.sent_us + EXPIRE_US {
                    next.placements.push(message(key, holder, now_us));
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

    fn insert(&self, key: Key, mut holder: Holder, now_us: u64) {
        if holder.sighting == Sighting::Unseen {
            self.unseen_until_us.fetch_max(holder.sent_us + EXPIRE_US, Ordering::Relaxed);
        }
        self.holders.remove_expired(&key, |holders| holders.iter().all(|one| now_us > one.sent_us + EXPIRE_US));
        self.holders.update(key, |holders| {
            let holders = holders.map_or(&[][..], |holders| holders);
            if let Some(earlier) = holders.iter().find(|one| one.replica == holder.replica) {
                holder.sent_us = holder.sent_us.max(earlier.sent_us);
                holder.sighting = holder.sighting.max(earlier.sighting);
            }
            let mut holders: Vec<_> = holders.iter().filter(|one| one.replica != holder.replica).cloned().collect();
            if holders.is_empty() {
                return Arc::new([holder]);
            }
            holders.push(holder);
            holders.sort_by_key(|one| Reverse(one.sent_us));
            holders.truncate(MAX_HOLDERS);
            holders.into()
        });
    }

    /// The replica that last received the longest known prefix of a prompt, if that prefix has at least `min_bytes`.
    pub(super) fn longest(&self, scope: u64, digests: &Digests, min_bytes: usize, now_us: u64) -> Option<PreviousTurn> {
        let mut beginnings = sampled(scope, digests, SEARCHED_AT_END).take_while(|(_, bytes)| *bytes >= min_bytes);
        let holders = beginnings.find_map(|(key, _)| self.holders.get(&key).filter(|holders| !holders.is_empty()))?;
        let Holder { replica, sent_us, .. } = holders.first()?.clone();
        let partner = holders.get(1).map(|holder| Arc::clone(&holder.replica));
        (now_us <= sent_us + EXPIRE_US).then_some(PreviousTurn { replica, partner, sent_us })
    }

    /// The replicas that received a prefix of a prompt: the longest prefix first, and then the latest.
    pub(super) fn find(&self, scope: u64, digests: &Digests, now_us: u64) -> Vec<SentPrefix> {
        let mut found: Vec<SentPrefix> = Vec::new();
        for (key, bytes) in sampled(scope, digests, SEARCHED_AT_END) {
            let Some(holders) = self.holders.get(&key) else { continue };
            for holder in holders.iter().filter(|holder| now_us <= holder.sent_us + EXPIRE_US) {
                let Holder { replica, sent_us, sighting } = holder;
                match found.iter_mut().find(|longer| longer.replica == *replica) {
                    Some(longer) if longer.sighting == Sighting::Pending => longer.sighting = *sighting,
                    Some(_) => {}
                    None => {
                        let [share, answered_share] = [bytes, end_of_answer(digests, bytes)]
                            .map(|end| end as f64 / digests.end.bytes.max(1) as f64);
                        let replica = Arc::clone(replica);
                        found.push(SentPrefix {
                            replica,
                            share,
                            answered_share,
                            sent_us: *sent_us,
                            sighting: *sighting,
                        });
                    }
                }
            }
        }
        found
    }
}

fn latest_key(scope: u64, replica: &str) -> Key {
    (scope, xxh3_128(replica.as_bytes()))
}

fn message((scope, digest): Key, holder: &Holder, now_us: u64) -> Placement {
    Placement {
        scope,
        digest: digest.to_be_bytes().into(),
        replica: holder.replica.to_string(),
        age_us: now_us.saturating_sub(holder.sent_us),
        sighting: holder.sighting.into(),
    }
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

/// The end of the answer that begins at a position in a chat's text; that position if there is none. A template may drop
/// reasoning, and a last answer is one that the client has begun.
fn end_of_answer(digests: &Digests, start: usize) -> usize {
    let sections = &digests.sections;
    match &sections[sections.partition_point(|section| (section.end_bytes as usize) < start)..] {
        [question, answer, _, ..] if question.end_bytes as usize == start && answer.kind == SectionKind::Assistant => {
            answer.end_bytes as usize
        }
        _ => start,
    }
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
            let holder = Holder { replica: "a".into(), sent_us: now_us, sighting: Sighting::Pending };
            placements.hear(&message((0, digest.into()), &holder, now_us), now_us);
        }
        let mut current = 0;
        placements.for_each_message(now_us, |message| current += message.placements.len() as u64);
        assert_eq!(current, per_period + 1);
        let stored = placements.holders.iter().count() as u64;
        assert!(stored < per_period * 11 / 10, "{stored}");
    }
}
