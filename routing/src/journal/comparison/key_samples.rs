//! The measured requests of the busiest keys in a comparison.

use crate::journal::comparison::measures::Sample;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Most keys, and most samples of all keys together. A comparison with many periods therefore has fewer keys.
const MAX_KEYS: usize = 32;
const MAX_SAMPLES: usize = 2_000;
/// A key replaces the least busy key once it has sent this multiple of that key's requests.
const REPLACEMENT_FACTOR: u64 = 2;

/// The samples by the name of their key.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct KeySamples(BTreeMap<Arc<str>, SampledKey>);

#[derive(Serialize, Deserialize)]
struct SampledKey {
    /// Requests since the start, including those that weren't measured.
    requests: u64,
    periods: Vec<Sample>,
}

impl KeySamples {
    /// Each key with one sample for each period.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &[Sample])> {
        self.0.iter().map(|(name, key)| (&**name, key.periods.as_slice()))
    }

    /// Records that a key has sent `requests` so far, and returns its samples if it is among the busiest keys.
    pub(super) fn admit(&mut self, name: &Arc<str>, requests: u64, periods: usize) -> Option<&mut [Sample]> {
        if !self.0.contains_key(name) && self.0.len() >= max_keys(periods) {
            let (least_busy, key) = self.0.iter().min_by_key(|(_, key)| key.requests)?;
            if requests <= key.requests.saturating_mul(REPLACEMENT_FACTOR) {
                return None;
            }
            let least_busy = Arc::clone(least_busy);
            self.0.remove(&least_busy);
        }
        let new = || SampledKey { requests: 0, periods: vec![Sample::default(); periods] };
        let key = self.0.entry(Arc::clone(name)).or_insert_with(new);
        key.requests = requests.max(key.requests.saturating_add(1));
        Some(key.periods.as_mut_slice())
    }

    /// True if the samples of another node fit a comparison with this number of periods.
    pub(super) fn is_valid(&self, periods: usize) -> bool {
        self.0.len() <= max_keys(periods) && self.0.values().all(|key| key.periods.len() == periods)
    }

    /// Takes over the samples of which another node has seen more, and its other keys while there is room.
    pub(super) fn merge(&mut self, other: Self) {
        for (name, heard) in other.0 {
            if let Some(own) = self.0.get_mut(&name) {
                own.requests = own.requests.max(heard.requests);
                for (own_sample, heard_sample) in own.periods.iter_mut().zip(heard.periods) {
                    own_sample.merge(heard_sample);
                }
            } else if self.0.len() < max_keys(heard.periods.len()) {
                self.0.insert(name, heard);
            }
        }
    }
}

fn max_keys(periods: usize) -> usize {
    MAX_KEYS.min(MAX_SAMPLES / periods.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_key_gets_samples_although_many_keys_came_first() {
        let mut samples = KeySamples::default();
        for number in 0..1_000 {
            samples.admit(&number.to_string().into(), 1, 20);
        }
        let busy: Arc<str> = "busy".into();
        assert!(samples.admit(&busy, 2, 20).is_none());
        assert!(samples.admit(&busy, 3, 20).is_some());
        assert_eq!(samples.iter().count(), MAX_KEYS);
    }
}
