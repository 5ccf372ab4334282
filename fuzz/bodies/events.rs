//! Decodes any bytes as messages of an engine, and applies their events. Checks that the reports agree with the number of
//! blocks that the engine holds.

use prefixd_sidecar::blocks::BlockMap;
use prefixd_sidecar::decode::decode;
use std::collections::BTreeMap;

/// Tests one input: messages, each after its length in two bytes.
pub fn run(mut data: &[u8]) {
    let mut map = BlockMap::default();
    // Tier of each prefix that was reported.
    let mut reported: BTreeMap<(u16, u64), u8> = BTreeMap::new();
    while let Some((length, rest)) = data.split_first_chunk() {
        let (message, rest) = rest.split_at(rest.len().min(u16::from_be_bytes(*length).into()));
        data = rest;
        let Ok(batch) = decode(message) else {
            map.lose_track();
            continue;
        };
        batch.events.iter().for_each(|event| map.apply(event));
        let changes = map.take_changes(usize::MAX);
        if changes.cleared {
            reported.clear();
        }
        for prefix in &changes.removed {
            reported.remove(prefix);
        }
        for chain in &changes.stored {
            assert!((1..=3).contains(&chain.tier) && !chain.hashes.is_empty());
            reported.extend(chain.hashes.iter().map(|hash| ((chain.adapter, *hash), chain.tier)));
        }
        assert!(reported.len() <= map.held(), "more prefixes are reported than held");
        map.start_period();
    }
}
