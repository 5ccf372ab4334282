//! The block size that lookups by token ids take from the reports. `random_commands` checks that the size depends only
//! on the current entries, also after loading a snapshot.

use crate::command::{Batch, Command, StampedCommand};
use crate::delta::{Delta, EntryGroup, Event, EventKind, Update};
use crate::{BlockSizeSource, Index, LookupRequest, LookupScratch, RankConfig, fingerprint};

const PROMPT_TOKENS: u32 = 1_024;

fn prompt() -> Vec<u32> {
    (0..PROMPT_TOKENS).collect()
}

/// One update for each block of the prompt, with the tokens up to the end of the block.
fn stored(replica: &str, block_tokens: usize) -> Vec<Delta> {
    let mut deltas = Vec::new();
    for (block, hash) in fingerprint::chain(&prompt(), block_tokens).enumerate() {
        let hash = fingerprint::to_bytes(hash);
        let tokens = i32::try_from((block + 1) * block_tokens).unwrap();
        let singles = std::iter::once((&hash[..], tokens)).collect();
        deltas.push(Delta::Update(Update {
            replica: replica.into(),
            tenant: "t".into(),
            model: "m".into(),
            scheme: "s".into(),
            timestamp_us: 0,
            entries: vec![EntryGroup { adapter: "".into(), tier: 1, chain: None, singles }],
            stats: None,
        }));
    }
    deltas
}

fn event(replica: &str, kind: EventKind) -> Delta {
    Delta::Event(Event { kind, replica: replica.into(), tenant: "t".into(), model: "m".into() })
}

fn apply(index: &mut Index, deltas: Vec<Delta>) {
    let at = index.applied_index() + 1;
    let command = Command::Deltas(vec![Batch { session: 1, sequence: at, deltas }]);
    index.apply(at, &StampedCommand { stamp_us: 1, command });
}

/// Replicas that match the whole prompt.
fn matching(index: &Index, config: &RankConfig) -> Vec<String> {
    let config = RankConfig { routing_floor_score: 0.0, ..config.clone() };
    let token_ids = prompt();
    let request: LookupRequest<'_, Vec<u8>> =
        LookupRequest { tenant: "t", model: "m", scheme: "s", token_ids: &token_ids, ..LookupRequest::default() };
    let answer = index.view().lookup(&request, 1, &config, &mut LookupScratch::default());
    let complete = answer.scores.iter().filter(|score| score.matched_tokens.cast_unsigned() == PROMPT_TOKENS);
    complete.map(|score| score.replica.to_string()).collect()
}

/// Replicas with another block size than their scope.
fn conflicting(index: &Index, config: &RankConfig) -> Vec<String> {
    index
        .view()
        .block_size_conflicts(config, usize::MAX)
        .first
        .into_iter()
        .map(|conflict| conflict.id.replica)
        .collect()
}

#[test]
fn lookups_follow_an_upgrade_to_larger_blocks() {
    let config = RankConfig::default();
    let mut index = Index::new(1);
    apply(&mut index, [stored("a", 16), stored("b", 16), stored("c", 16)].concat());
    assert_eq!(matching(&index, &config), ["a", "b", "c"]);
    assert!(conflicting(&index, &config).is_empty());

    apply(&mut index, vec![event("a", EventKind::AllCleared)]);
    for block in stored("a", 64).into_iter().rev() {
        apply(&mut index, vec![block]);
    }
    assert_eq!(matching(&index, &config), ["a", "b", "c"]);
    assert_eq!(conflicting(&index, &config), ["a"]);

    apply(&mut index, stored("b", 64));
    for hash in fingerprint::chain(&prompt(), 16) {
        let hash = fingerprint::to_bytes(hash).to_vec();
        apply(&mut index, vec![event("b", EventKind::PrefixEvicted { hash, adapter: String::new() })]);
    }
    assert_eq!(matching(&index, &config), ["a", "b", "c"]);
    assert_eq!(conflicting(&index, &config), ["c"]);

    apply(&mut index, vec![event("c", EventKind::AllCleared)]);
    assert!(conflicting(&index, &config).is_empty());
}

#[test]
fn the_setting_overrides_the_reports() {
    let mut index = Index::new(1);
    apply(&mut index, [stored("a", 64), stored("b", 64), stored("c", 1)].concat());
    assert_eq!(conflicting(&index, &RankConfig::default()), ["c"], "the most entries don't outvote two replicas");

    let config = RankConfig { block_size: Some(1), ..RankConfig::default() };
    assert_eq!(matching(&index, &config), ["c"]);
    assert_eq!(conflicting(&index, &config), ["a", "b"]);
    assert_eq!(index.view().block_size("t", "m", "s", &config).source, BlockSizeSource::Setting);
}

#[test]
fn an_inferred_size_changes_no_answer_that_is_not_a_match() {
    let mut index = Index::new(1);
    apply(&mut index, [stored("a", 128), stored("b", 128), stored("c", 128)].concat());
    let with_default = RankConfig { block_size: Some(16), ..RankConfig::default() };
    for tokens in [0..15, 0..32, 0..200, 0..PROMPT_TOKENS, 5..300, 6..400, 7..500] {
        let token_ids: Vec<u32> = tokens.collect();
        let request: LookupRequest<'_, Vec<u8>> =
            LookupRequest { tenant: "t", model: "m", scheme: "s", token_ids: &token_ids, ..LookupRequest::default() };
        let inferred = index.view().lookup(&request, 1, &RankConfig::default(), &mut LookupScratch::default());
        let expected = index.view().lookup(&request, 1, &with_default, &mut LookupScratch::default());
        assert_eq!((inferred.reason, inferred.scores), (expected.reason, expected.scores), "{token_ids:?}");
    }
}
