//! The memory that reports cause.

use crate::Index;
use crate::applied::Applied;
use crate::command::{Batch, ClusterMeta, Command, StampedCommand};
use crate::delta::{Delta, EntryGroup, Update};

fn apply(index: &mut Index, command: Command) -> Applied {
    let at = index.applied_index() + 1;
    index.apply(at, &StampedCommand { stamp_us: at, command })
}

fn report(index: &mut Index, update: Update) -> Applied {
    let sequence = index.applied_index() + 1;
    apply(index, Command::Deltas(vec![Batch { session: 1, sequence, deltas: vec![Delta::Update(update)] }]))
}

/// An update with single entries, each given by its hash and its token count.
fn update(adapter: &str, blocks: &[([u8; 8], i32)]) -> Update {
    let singles = blocks.iter().map(|(hash, tokens)| (&hash[..], *tokens)).collect();
    Update {
        replica: "r".into(),
        tenant: "t".into(),
        model: "m".into(),
        scheme: "s".into(),
        timestamp_us: 0,
        entries: vec![EntryGroup { adapter: adapter.into(), tier: 1, chain: None, singles }],
        stats: None,
    }
}

#[test]
fn blocks_of_answers_that_are_decoded_at_once_follow_their_parents() {
    let block = |answer: i32, at: i32| (i64::from(1_000 * answer + at).to_be_bytes(), 16 * (64 + 5 * answer + at));
    let mut index = Index::new(1);
    for answer in 0..64 {
        report(&mut index, update("", &[block(answer, 0), block(answer, 1)]));
    }
    let step: Vec<_> = (0..64).map(|answer| block(answer, 2)).collect();
    for blocks in step.chunks(4) {
        report(&mut index, update("", blocks));
    }
    assert_eq!(index.totals().entries, 3 * 64);
    assert_eq!(index.store.slab_end(), 64);
}

#[test]
fn the_memory_of_the_tenants_adds_up_to_that_of_the_index() {
    let mut index = Index::new(1);
    for at in 0..600_i32 {
        let blocks: Vec<_> = (at..at + 9).map(|block| (i64::from(block).to_be_bytes(), 16 * block)).collect();
        let tenant = format!("t{}", at % 2);
        report(&mut index, Update { tenant, replica: format!("r{}", at % 7), ..update("", &blocks) });
    }
    apply(&mut index, Command::ClusterMeta(ClusterMeta { max_entries: 4_000, ..ClusterMeta::default() }));
    apply(&mut index, Command::Sweep);
    let bytes: u64 = index.tenant_memory().iter().map(|tenant| tenant.bytes).sum();
    assert!(bytes.abs_diff(index.view().status().bytes) < bytes / 100, "{bytes} of {:?}", index.view().status());
}

#[test]
fn a_tenant_with_too_many_names_gets_no_new_ones() {
    let with_adapter = |number: u64| update(&format!("{number:01000}"), &[(number.to_be_bytes(), 16)]);
    let mut index = Index::new(1);
    let meta = ClusterMeta { max_bytes: 16 << 20, ..ClusterMeta::default() };
    apply(&mut index, Command::ClusterMeta(meta));
    for number in 0..3_000 {
        report(&mut index, with_adapter(number));
    }
    assert_eq!(report(&mut index, with_adapter(3_000)).refused, 1);
    assert_eq!(report(&mut index, Update { replica: "new".into(), ..with_adapter(0) }).refused, 1);
    assert_eq!(report(&mut index, Update { scheme: "new".into(), ..with_adapter(0) }).refused, 1);
    assert_eq!(report(&mut index, with_adapter(0)).refused, 0);
    assert_eq!(report(&mut index, Update { tenant: "other".into(), ..with_adapter(3_000) }).refused, 0);
}
