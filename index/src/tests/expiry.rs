//! Sweeps of more expired entries than one sweep may remove.

use crate::Index;
use crate::command::{Batch, ClusterMeta, Command, StampedCommand};
use crate::delta::{Delta, EntryGroup, Update};

const TTL_US: u64 = 1_000_000;
const SLICE_ENTRIES: u64 = 4;

/// Reports a prompt of this many blocks.
fn report(replica: &str, blocks: i32, sequence: u64) -> Command {
    let mut entries = Vec::new();
    for block in 1..=blocks {
        EntryGroup::add(&mut entries, &"".into(), 1, None, Some((&block.to_be_bytes(), 16 * block)));
    }
    let [tenant, model, replica, scheme] = ["t", "m", replica, "s"].map(str::to_owned);
    let update = Update { tenant, model, replica, scheme, timestamp_us: 0, entries, stats: None };
    Command::Deltas(vec![Batch { session: 1, sequence, deltas: vec![Delta::Update(update)] }])
}

#[test]
fn a_long_prompt_expires_in_slices_and_takes_no_newer_entry_with_it() {
    let mut index = Index::new(1);
    let mut apply = |stamp_us, command| {
        let applied = index.apply(index.applied_index() + 1, &StampedCommand { stamp_us, command });
        (applied.evictions.lru_ttl, index.totals().entries)
    };
    let meta = ClusterMeta { default_ttl_us: TTL_US, slice_entries: SLICE_ENTRIES as u32, ..ClusterMeta::default() };
    apply(1, Command::ClusterMeta(meta));
    apply(1, report("first", 1, 1));
    apply(2, report("long", 199, 2));
    apply(3, report("new", 10, 3));
    for sweeps in 1..=50 {
        assert_eq!(apply(TTL_US + 2, Command::Sweep), (SLICE_ENTRIES, 210 - sweeps * SLICE_ENTRIES));
    }
    assert_eq!(apply(TTL_US + 2, Command::Sweep), (0, 10));
}
