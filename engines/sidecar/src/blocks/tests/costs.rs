//! Reports and searches have the shapes that cost the nodes least.

use super::*;
use prefixd_proto::engines::MAX_ORPHAN_BLOCKS;

impl Run {
    /// Applies events, and returns the tier and the numbers of the blocks of `PROMPT` in each reported chain.
    fn chains_after(&mut self, events: impl IntoIterator<Item = Event>) -> Vec<(u8, Vec<usize>)> {
        for event in events {
            self.map.apply(&event);
        }
        let hashes: Vec<u64> = fingerprint::chain(&PROMPT, BLOCK).collect();
        let mut chains = Vec::new();
        for chain in self.map.take_changes(usize::MAX).stored {
            let numbers: Vec<usize> =
                chain.hashes.iter().map(|hash| hashes.iter().position(|own| own == hash).unwrap()).collect();
            assert_eq!(chain.start_tokens as usize, numbers[0] * BLOCK);
            chains.push((chain.tier, numbers));
        }
        chains
    }
}

/// Event that removes some blocks of `PROMPT` from the GPU, the last one first.
fn evicted(blocks: Range<usize>) -> Event {
    let hashes = names(&PROMPT)[blocks].iter().rev().copied().collect();
    Event::Removed(Removed { hashes, medium: Medium::Gpu, group: 0 })
}

#[test]
fn a_new_block_follows_its_parent_unless_that_would_change_the_parent() {
    let decoded = || Event::Stored(stored(&PROMPT, 3..4));
    for (media, later, expected) in [
        (&[][..], None, vec![(1, vec![2, 3])]),
        (&[], Some(evicted(2..3)), vec![(1, vec![3])]),
        (&[Medium::Host], Some(evicted(2..3)), vec![(1, vec![3]), (2, vec![2])]),
    ] {
        let mut run = Run::default();
        store_with_copies(&mut run, &PROMPT[..3 * BLOCK], media);
        assert_eq!(run.chains_after([decoded()].into_iter().chain(later)), expected);
    }
}

#[test]
fn a_parent_whose_eviction_waits_for_the_next_report_is_not_repeated() {
    let mut run = Run::default();
    run.store(stored(&PROMPT, 0..3));
    run.map.apply(&Event::Stored(stored(&PROMPT, 3..4)));
    run.map.apply(&evicted(2..3));
    assert_eq!(run.map.take_changes(1).len(), 1);
}

#[test]
fn offloaded_blocks_are_reported_in_the_order_of_their_prompt() {
    let mut run = Run::default();
    store_with_copies(&mut run, &PROMPT, &[Medium::Host]);
    assert_eq!(run.chains_after([evicted(2..6)]), [(2, vec![2, 3, 4, 5])]);
}

#[test]
fn a_recovered_prompt_is_one_chain() {
    let mut run = Run::default();
    run.store(stored(&PROMPT, 4..6));
    let [orphan] = run.map.take_orphans().try_into().unwrap();
    let ancestors: Vec<u64> = fingerprint::chain(&PROMPT, BLOCK).take(4).collect();
    run.map.adopt(&orphan, &ancestors);
    assert_eq!(run.chains_after([]), [(1, vec![0, 1, 2, 3, 4, 5])]);
}

#[test]
fn a_long_orphan_is_searched_by_its_last_blocks() {
    let blocks = 5 + MAX_ORPHAN_BLOCKS;
    let prompt: Vec<u32> = (0..).take(blocks * BLOCK).collect();
    let mut other_start = prompt.clone();
    other_start[3 * BLOCK] += 1;
    for (looked_up, recovered) in [(&prompt, blocks), (&other_start, 0)] {
        let mut run = Run::default();
        run.store(stored(&prompt, 2..blocks));
        let [orphan] = run.map.take_orphans().try_into().unwrap();
        assert!(prompt.chunks(BLOCK).skip(5).map(fingerprint::content_hash).eq(orphan.content_hashes.clone()));
        let ancestors: Vec<u64> = fingerprint::chain(looked_up, BLOCK).take(5).collect();
        assert_eq!(run.map.adopt(&orphan, &ancestors), recovered);
    }
}

#[test]
fn a_long_orphan_is_also_searched_by_its_first_blocks() {
    let blocks = 5 + MAX_ORPHAN_BLOCKS;
    let prompt: Vec<u32> = (0..).take(blocks * BLOCK).collect();
    let mut run = Run::default();
    run.store(stored(&prompt, 2..blocks));
    run.map.take_orphans();
    run.answer(&prompt, 2, &prompt);
    assert_eq!(run.index.len(), blocks);
}

#[test]
fn the_searches_for_an_unplaced_answer_end() {
    let prompt: Vec<u32> = (0..).take(1_000 * BLOCK).collect();
    let mut run = Run::default();
    for block in 2..1_000 {
        run.store(stored(&prompt, block..block + 1));
    }
    let searches = std::iter::repeat_with(|| run.map.take_orphans()).take_while(|orphans| !orphans.is_empty());
    assert_eq!(searches.count(), 9);
}

#[test]
fn resume_points_do_not_split_a_chain() {
    let mut run = Run::default();
    let window = Stored { group: 1, attention: Attention::Window(2 * BLOCK as u32), ..stored(&PROMPT, 0..6) };
    run.map.apply(&Event::Stored(window));
    run.map.apply(&Event::Stored(stored(&PROMPT, 0..6)));
    let chains = run.map.take_changes(usize::MAX).stored;
    assert!(chains.iter().any(|chain| chain.hashes.iter().copied().eq(fingerprint::chain(&PROMPT, BLOCK))));
}

#[test]
fn the_blocks_of_an_answer_cause_few_searches() {
    let prompt: Vec<u32> = (0..).take(100 * BLOCK).collect();
    let mut run = Run::default();
    run.store(stored(&prompt, 2..4));
    for block in 4..100 {
        run.store(stored(&prompt, block..block + 1));
    }
    let orphans = run.map.take_orphans();
    assert_eq!(orphans.len(), 3, "the prefill and two single blocks");
    let ancestors: Vec<u64> = fingerprint::chain(&prompt, BLOCK).take(2).collect();
    assert_eq!(run.map.adopt(&orphans[0], &ancestors), 100);
    assert_eq!(run.map.take_orphans(), []);
}

#[test]
fn a_turn_of_one_block_is_searched_before_the_blocks_of_answers() {
    let answer: Vec<u32> = (100..).take(100 * BLOCK).collect();
    let mut run = Run::default();
    run.store(stored(&PROMPT, 2..4));
    while !run.map.take_orphans().is_empty() {}
    for block in 2..100 {
        run.store(stored(&answer, block..block + 1));
        if block == 50 {
            run.store(stored(&PROMPT, 4..5));
        }
    }
    run.answer(&PROMPT, 4, &PROMPT);
    assert_eq!(run.tiers(&PROMPT), [1, 1, 1, 1, 1, 0]);
}
