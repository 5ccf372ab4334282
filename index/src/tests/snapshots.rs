//! Tests the limits and errors of snapshots. That a snapshot contains the whole state is tested in `random_commands`.

use crate::command::{Batch, ClusterMeta, Command, StampedCommand};
use crate::delta::{Chain, Delta, EntryGroup, Event, EventKind, SingleHashes, Update};
use crate::policy::{PolicySet, TenantPolicy};
use crate::rows::RowError;
use crate::snapshot::{EntryPage, MAX_RECORD_BYTES};
use crate::tests::commands::CommandGenerator;
use crate::{Index, LoadError, RecordDigest, SnapshotAborted, SnapshotLoader, SnapshotRecord};

pub(super) fn records(index: &mut Index) -> (u128, Vec<SnapshotRecord>) {
    let info = index.begin_snapshot();
    let mut records = vec![];
    loop {
        let slice = index.snapshot_slice(1_000).unwrap();
        records.extend(slice.records);
        if slice.done {
            return (info.digest, records);
        }
    }
}

fn load(records: Vec<SnapshotRecord>, digest: u128) -> Result<Index, LoadError> {
    let mut loader = SnapshotLoader::new(9);
    records.into_iter().try_for_each(|record| loader.push(record))?;
    loader.finish(7, digest)
}

/// State after random commands that has both entries and stats.
fn random_state() -> Index {
    let mut states = (3..).map(|seed| {
        let (mut generator, mut index) = (CommandGenerator::new(seed), Index::new(seed));
        for step in 0..120 {
            index.apply(step, &StampedCommand { command: generator.command(), stamp_us: generator.now });
        }
        index
    });
    states.find(|index| index.totals().entries > 0 && index.totals().stats_rows > 0).unwrap()
}

fn chain_update(replica: &str, blocks: u32, names: usize) -> Delta {
    let hashes: Vec<[u8; 8]> = (0..blocks).map(|block| u64::from(block).to_be_bytes()).collect();
    let chain = Chain::pack(&hashes, &vec![16; blocks as usize]);
    Delta::Update(Update {
        replica: replica.into(),
        tenant: "t".repeat(names),
        model: "m".repeat(names),
        scheme: "s".repeat(names),
        timestamp_us: 0,
        entries: vec![EntryGroup {
            adapter: "a".repeat(names).into(),
            tier: 1,
            chain,
            singles: SingleHashes::default(),
        }],
        stats: None,
    })
}

fn apply(index: &mut Index, at: u64, deltas: Vec<Delta>) {
    let batch = Batch { session: 1, sequence: at, deltas };
    index.apply(at, &StampedCommand { stamp_us: 1_000 + at, command: Command::Deltas(vec![batch]) });
}

/// Chain without token counts: each of its blocks has a span of its own.
fn chain_without_tokens(replica: &str, blocks: std::ops::Range<u64>) -> Delta {
    let mut delta = chain_update(replica, 1, 1);
    if let Delta::Update(update) = &mut delta {
        let hashes: Vec<[u8; 8]> = blocks.map(u64::to_be_bytes).collect();
        update.entries[0].chain = Chain::pack(&hashes, &vec![0; hashes.len()]);
    }
    delta
}

/// A slab can't have more than a limited number of spans. Replicas whose entries don't fit must not be counted.
#[test]
fn a_snapshot_can_be_loaded_after_entries_were_refused() {
    const REPLICAS: u64 = 4_200;
    let mut index = Index::new(1);
    for number in 0..REPLICAS {
        apply(&mut index, number + 1, vec![chain_without_tokens(&format!("r{number}"), 0..1)]);
    }
    let totals = index.totals();
    assert!(totals.replicas < REPLICAS && totals.entries == totals.replicas, "{totals:?}");
    let (digest, records) = records(&mut index);
    assert_eq!(load(records, digest).unwrap().totals(), totals);
}

/// Slabs are split before the spans of many replicas fill one.
#[test]
fn many_replicas_can_hold_different_parts_of_a_chain() {
    const REPLICAS: u64 = 300;
    let mut index = Index::new(1);
    for number in 0..REPLICAS {
        let delta = chain_without_tokens(&format!("r{number}"), number % 7..255 - number % 11);
        apply(&mut index, number + 1, vec![delta]);
    }
    let totals = index.totals();
    let expected: u64 = (0..REPLICAS).map(|number| 255 - number % 11 - number % 7).sum();
    assert_eq!((totals.entries, totals.prefixes, totals.replicas), (expected, 255, REPLICAS));
    let most = (0..index.store.slab_end()).map(|slab| index.store.spans_in(slab)).max();
    assert!(most <= Some(4 * REPLICAS as usize), "{most:?}");
    let (digest, records) = records(&mut index);
    assert_eq!(load(records, digest).unwrap().totals(), totals);
}

#[test]
fn the_next_slice_reads_the_preimages() {
    let mut index = Index::new(1);
    apply(&mut index, 1, vec![chain_update("r", 10_000, 1)]);
    let info = index.begin_snapshot();
    let mut records = Vec::new();
    // The evictions begin with the slab that the snapshot would reach last.
    for (at, block) in (2..).zip((5_000..10_000u64).rev().step_by(1_000)) {
        let kind = EventKind::PrefixEvicted { hash: block.to_be_bytes().into(), adapter: String::new() };
        let event = Event { kind, replica: "r".into(), tenant: "t".into(), model: "m".into() };
        apply(&mut index, at, vec![Delta::Event(event)]);
        assert!(index.preimage_bytes() > 0);
        records.extend(index.snapshot_slice(300).unwrap().records);
        assert_eq!(index.preimage_bytes(), 0);
    }
    while let Ok(slice) = index.snapshot_slice(300) {
        records.extend(slice.records);
    }
    assert_eq!(load(records, info.digest).unwrap().totals(), info.totals);

    index.begin_snapshot();
    index.abort_snapshot();
    assert_eq!(index.snapshot_slice(1), Err(SnapshotAborted));
}

#[test]
fn snapshot_excludes_a_later_clear() {
    let mut index = Index::new(1);
    index.apply(
        1,
        &StampedCommand {
            stamp_us: 1,
            command: Command::ClusterMeta(ClusterMeta { slice_entries: 1, ..ClusterMeta::default() }),
        },
    );
    apply(&mut index, 2, vec![chain_update("r", 100, 1)]);
    let info = index.begin_snapshot();
    let kind = EventKind::AllCleared;
    apply(
        &mut index,
        3,
        vec![Delta::Event(Event { kind, replica: "r".into(), tenant: "t".into(), model: "m".into() })],
    );
    assert_eq!((index.totals().entries, index.totals().dead_entries), (0, 99));
    let mut records = vec![];
    while let Ok(slice) = index.snapshot_slice(30) {
        records.extend(slice.records);
    }
    let loaded = load(records, info.digest).unwrap();
    assert_eq!((loaded.totals().entries, loaded.totals().dead_entries), (100, 0));
}

#[test]
fn records_stay_below_the_size_limit() {
    let mut index = Index::new(1);
    let tenant = |n: u64| format!("{n:0>1024}");
    let policies = (0..2_000).map(|n| (tenant(n), TenantPolicy::default())).collect();
    let quotas = (0..2_000).map(|n| (tenant(n), n)).collect();
    index.apply(1, &StampedCommand { stamp_us: 1, command: Command::SetPolicy(PolicySet { policies, quotas }) });
    for n in 0..700 {
        let Delta::Update(mut update) = chain_update(&format!("{n:0>1024}"), 2, 1_024) else { continue };
        update.tenant = tenant(n);
        update.stats = Some(crate::delta::Stats::default());
        apply(&mut index, 2 + n, vec![Delta::Update(update)]);
    }
    let (digest, records) = records(&mut index);
    for record in &records {
        assert!(bincode::serialized_size(record).unwrap() <= MAX_RECORD_BYTES as u64);
    }
    assert!(records.len() > 10);
    assert_eq!(load(records, digest).unwrap().totals(), index.totals());
}

#[test]
fn stores_chains_compactly() {
    let mut index = Index::new(1);
    apply(&mut index, 1, vec![chain_update("r", 10_000, 5)]);
    let (_, records) = records(&mut index);
    let bytes: u64 = records.iter().map(|record| bincode::serialized_size(record).unwrap()).sum();
    assert!(bytes < 90_000, "{bytes} bytes for 10,000 hashes of 8");
}

#[test]
fn rejects_inconsistent_records() {
    let mut index = random_state();
    let (digest, good) = records(&mut index);
    assert!(load(good.clone(), digest).is_ok());
    assert!(matches!(load(good.clone(), digest + 1), Err(LoadError::Digest { .. })));
    assert_eq!(load(good[1..].to_vec(), digest).err(), Some(LoadError::Header));
    assert_eq!(load([&good[..1], &good[..]].concat(), digest).err(), Some(LoadError::Header));
    assert!(load(vec![], digest).is_err());
    let twice = |is_match: fn(&SnapshotRecord) -> bool| {
        let extra = good.iter().find(|record| is_match(record)).unwrap().clone();
        load(good.iter().cloned().chain([extra]).collect(), digest).err()
    };
    let entries = |record: &SnapshotRecord| matches!(record, SnapshotRecord::Entries(_));
    assert_eq!(twice(entries), Some(LoadError::Record(RowError::DuplicateEntry)));
    let stats = |record: &SnapshotRecord| matches!(record, SnapshotRecord::Stats(_));
    assert_eq!(twice(stats), Some(LoadError::Record(RowError::DuplicateStats)));

    let header = |change: fn(&mut crate::snapshot::SnapshotHeader)| {
        let mut records = good.clone();
        if let Some(SnapshotRecord::Header(header)) = records.first_mut() {
            change(header);
        }
        load(records, digest).err()
    };
    assert_eq!(header(|header| header.version = 2), Some(LoadError::Version { found: 2, known: 1 }));
    assert!(matches!(header(|header| header.totals.prefixes += 1), Some(LoadError::Totals { .. })));
    assert!(matches!(header(|header| header.totals.sessions += 1), Some(LoadError::Totals { .. })));
    let mut check = RecordDigest::default();
    assert_eq!(check.push(&good[1]), Err(LoadError::Header));
}

/// Records decoded from damaged bytes may have any content; loading them must not panic.
#[test]
fn loading_damaged_records_never_panics() {
    let mut rng = super::TestRng(prefixd_test_seeds::seed());
    let mut index = random_state();
    let (digest, good) = records(&mut index);
    let mut refused = 0u64;
    for _ in 0..super::setting("PREFIXD_INDEX_ROUNDS", 60) * 20 {
        let mut damaged = vec![];
        for record in &good {
            let mut bytes = bincode::serialize(record).unwrap();
            for _ in 0..rng.below(3) {
                let at = rng.below(bytes.len() as u64) as usize;
                bytes[at] ^= 1 << rng.below(8);
            }
            damaged.extend(bincode::deserialize::<SnapshotRecord>(&bytes));
        }
        let mut check = RecordDigest::default();
        let _ = damaged.iter().try_for_each(|record| check.push(record));
        match load(damaged, digest) {
            Ok(mut loaded) => {
                // Parts that the digest doesn't cover may still be damaged, for example the time.
                let mut generator = CommandGenerator::new(rng.next());
                for at in 0..30 {
                    loaded.apply(at, &StampedCommand { command: generator.command(), stamp_us: generator.now });
                }
            }
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 0);
    let page = EntryPage { replicas: vec![], partitions: vec![], runs: vec![], hashes: index_hashes(&good) };
    let records = good.into_iter().take(1).chain([SnapshotRecord::Entries(page)]).collect();
    assert_eq!(load(records, digest).err(), Some(LoadError::Record(RowError::TooManyHashes)));
}

fn index_hashes(records: &[SnapshotRecord]) -> crate::delta::PackedHashes {
    let page = records.iter().find_map(|record| match record {
        SnapshotRecord::Entries(page) => Some(page.hashes.clone()),
        _ => None,
    });
    page.unwrap()
}

/// Extending a chain adds its slab to the eviction heap again. A loaded index has no such duplicates.
#[test]
fn a_loaded_index_evicts_the_same_entries_from_extended_chains() {
    let chain = |number: u8, blocks: u8| {
        let hashes: Vec<[u8; 2]> = (0..blocks).map(|block| [number, block]).collect();
        let mut delta = chain_update("r", 1, 1);
        if let Delta::Update(update) = &mut delta {
            update.entries[0].chain = Chain::pack(&hashes, &vec![16; hashes.len()]);
            update.timestamp_us = 1_000;
        }
        delta
    };
    let mut original = Index::new(1);
    apply(&mut original, 1, (0..90).map(|number| chain(number, 2)).collect());
    apply(&mut original, 2, (0..40).flat_map(|number| [chain(number, 3), chain(number, 4)]).collect());
    let (digest, saved) = records(&mut original);
    let mut loaded = load(saved, digest).unwrap();

    for index in [&mut original, &mut loaded] {
        let meta = ClusterMeta { max_entries: index.totals().entries - 40, ..ClusterMeta::default() };
        index.apply(8, &StampedCommand { stamp_us: 2_000, command: Command::ClusterMeta(meta) });
        let applied = index.apply(9, &StampedCommand { stamp_us: 2_000, command: Command::Sweep });
        assert_eq!(applied.evictions.lru_cap, 40);
    }
    assert_eq!(original.digest(), loaded.digest());
}

#[test]
fn a_loaded_index_expires_sessions_at_the_same_time() {
    let ttl_us = ClusterMeta::default().session_ttl_us;
    let sweep = |stamp_us| StampedCommand { stamp_us, command: Command::Sweep };
    let mut original = Index::new(1);
    apply(&mut original, 1, vec![chain_update("r", 1, 1)]);
    original.apply(2, &sweep(ttl_us / 2));
    let (digest, saved) = records(&mut original);
    let mut loaded = load(saved, digest).unwrap();

    for index in [&mut original, &mut loaded] {
        index.apply(8, &sweep(ttl_us));
        assert_eq!(index.totals().sessions, 1);
        index.apply(9, &sweep(ttl_us + 2_000));
        assert_eq!(index.totals().sessions, 0);
    }
}
