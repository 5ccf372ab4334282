//! Tests readers beside the writer: they must never see a half-written entry or one of another tenant, nor panic
//! while names are added and removed. The token count and tier of each entry are derived from its last-seen time, so
//! that a mixture of two states is detected.

use crate::command::{Batch, ClusterMeta, Command, StampedCommand};
use crate::delta::{Chain, Delta, EntryGroup, Event, EventKind, SingleHashes, Stats, Update};
use crate::tests::{TestRng, setting};
use crate::{Index, LookupRequest, LookupScratch, Prompt, RankConfig, Reason, View};
use std::sync::atomic::{AtomicBool, Ordering};

/// A power of two within f32's precision, so that the exact age can be computed from the freshness.
const TTL_US: u64 = 1 << 22;
const BEGIN_US: u64 = 1 << 40;
/// Duration of the test in cluster time. Shorter than the TTL, so that nothing expires.
const SPAN_US: u64 = 1 << 21;

/// Token count of an entry with this last-seen time. Constant for 8 microseconds, so that spans are also refreshed in
/// place.
fn tokens(seen_us: u64) -> i32 {
    (seen_us / 8 % 100_000) as i32 + 1
}

fn tier(seen_us: u64) -> i32 {
    (seen_us / 8 % 3) as i32 + 1
}

fn hash(n: u64) -> Vec<u8> {
    vec![n as u8; if n.is_multiple_of(3) { 40 } else { 8 }]
}

fn delta(rng: &mut TestRng, at_us: u64) -> Delta {
    // Replicas are named after their tenant. Tenants have few entries, so that they are often removed and added
    // again.
    let tenant = format!("t{}", rng.below(4));
    let replica = format!("{tenant}-r{}", rng.below(5));
    let model = "m".to_owned();
    match rng.below(30) {
        0 => Delta::Event(Event { kind: EventKind::AllCleared, replica, tenant, model }),
        1..12 => {
            let kind = EventKind::PrefixEvicted { hash: hash(rng.below(6)), adapter: String::new() };
            Delta::Event(Event { kind, replica, tenant, model })
        }
        _ => {
            let single = |rng: &mut TestRng| EntryGroup {
                adapter: if rng.one_in(3) { "x" } else { "" }.into(),
                tier: tier(at_us),
                chain: None,
                singles: [(&hash(rng.below(6))[..], tokens(at_us))].into_iter().collect(),
            };
            let entries = (0..1 + rng.below(4)).map(|_| single(rng)).collect();
            let stats = rng.one_in(4).then_some(Stats { hit_rate: 0.5, ..Stats::default() });
            let (scheme, timestamp_us) = ("vllm".into(), at_us);
            Delta::Update(Update { replica, tenant, model, scheme, timestamp_us, entries, stats })
        }
    }
}

fn read(view: &View, rng: &mut TestRng, scratch: &mut LookupScratch) -> u64 {
    let config = RankConfig { minimum_matched_tokens: 0, routing_floor_score: 0.0, ..RankConfig::default() };
    let now_us = BEGIN_US + SPAN_US;
    let tenant = format!("t{}", rng.below(4));
    let (key, chain) = (hash(rng.below(6)), [hash(rng.below(6)), hash(rng.below(6))]);
    let exact = LookupRequest::<Vec<u8>> {
        tenant: &tenant,
        model: "m",
        scheme: "vllm",
        adapter: if rng.one_in(3) { "x" } else { "" },
        prefix_hash: &key,
        prefix_token_count: 0,
        block_hashes: &[],
        block_token_counts: &[],
        token_ids: &[],
        cache_salt: "",
        media: &[],
        count_gpu_tokens: false,
        prompt: Prompt::Absent,
        ttft_ms: 0,
    };
    let answer = view.lookup(&exact, now_us, &config, scratch);
    for score in &answer.scores {
        assert!(score.replica.starts_with(&tenant), "lookup for {tenant} returned {answer:?}");
        if answer.reason == Reason::PrefixMatch {
            let seen_us = now_us - ((1.0 - f64::from(score.hit_prob)) * TTL_US as f64).round() as u64;
            assert_eq!((score.matched_tokens, score.tier), (tokens(seen_us), tier(seen_us)), "torn: {score:?}");
        }
    }
    let request = LookupRequest { prefix_hash: &[], block_hashes: &chain, block_token_counts: &[7, 9], ..exact };
    let runs = view.lookup(&request, now_us, &config, scratch);
    for score in &runs.scores {
        assert!(score.replica.starts_with(&tenant), "lookup for {tenant} returned {runs:?}");
        assert!(runs.reason != Reason::PrefixMatch || [7, 16].contains(&score.matched_tokens), "{runs:?}");
    }
    let state = view.cache_state(&tenant, "m");
    assert!(state.replicas.iter().all(|(replica, _)| replica.starts_with(&tenant)));
    assert!(state.replicas.is_sorted_by(|a, b| a.0 < b.0), "{state:?}");
    if rng.one_in(200) {
        let rows = view.summary();
        assert!(rows.replicas.iter().all(|row| row.replica.starts_with(&*row.tenant)));
        assert!(view.prefixes_by_model().len() <= 1);
    }
    answer.scores.len() as u64
}

#[test]
fn readers_never_see_a_torn_entry() {
    let applies = setting("PREFIXD_INDEX_APPLIES", 30_000);
    let seed = prefixd_test_seeds::seed();
    let mut index = Index::new(seed);
    let meta = ClusterMeta { default_ttl_us: TTL_US, max_entries: 60, slice_entries: 3, ..ClusterMeta::default() };
    index.apply(1, &StampedCommand { stamp_us: BEGIN_US, command: Command::ClusterMeta(meta) });
    let view = index.view();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|threads| {
        let readers: Vec<_> = (0..3u64)
            .map(|reader| {
                let (view, is_done) = (view.clone(), &is_done);
                threads.spawn(move || {
                    let (mut rng, mut scratch) = (TestRng(seed + 100 + reader), LookupScratch::default());
                    let (mut lookups, mut scores) = (0u64, 0);
                    while !is_done.load(Ordering::Relaxed) || lookups < 100 {
                        scores += read(&view, &mut rng, &mut scratch);
                        lookups += 1;
                    }
                    (lookups, scores)
                })
            })
            .collect();
        let mut rng = TestRng(seed);
        for at in 0..applies {
            let at_us = BEGIN_US + at * (SPAN_US / applies);
            let deltas = (0..1 + rng.below(3)).map(|_| delta(&mut rng, at_us)).collect();
            let command = match rng.below(10) {
                0 => Command::Sweep,
                _ => Command::Deltas(vec![Batch { session: 1, sequence: at, deltas }]),
            };
            index.apply(at + 2, &StampedCommand { stamp_us: at_us, command });
        }
        is_done.store(true, Ordering::Relaxed);
        for reader in readers {
            let (lookups, scores) = reader.join().unwrap();
            println!("{lookups} lookups, {scores} scores");
            assert!(scores > 0, "no lookup found anything");
        }
    });
}

/// A chain that is rewritten repeatedly must never appear shorter than it is.
#[test]
fn readers_never_see_a_shortened_chain_during_a_refresh() {
    let hashes: Vec<Vec<u8>> = (0..64u8).map(|block| vec![block; 8]).collect();
    let entry = |tier| {
        let (adapter, chain) = ("".into(), Chain::pack(&hashes, &[16; 64]));
        EntryGroup { adapter, tier, chain, singles: SingleHashes::default() }
    };
    let update = |replica: &str, tier| {
        Delta::Update(Update {
            replica: replica.into(),
            tenant: "t".into(),
            model: "m".into(),
            scheme: "vllm".into(),
            timestamp_us: 0,
            entries: vec![entry(tier)],
            stats: None,
        })
    };
    let mut index = Index::new(5);
    let mut at = 0;
    let mut apply = |delta: Delta| {
        at += 1;
        let batch = Batch { session: 1, sequence: at, deltas: vec![delta] };
        index.apply(at, &StampedCommand { stamp_us: BEGIN_US + at, command: Command::Deltas(vec![batch]) });
        index.view()
    };
    let view = apply(update("r", 1));
    let is_done = AtomicBool::new(false);
    std::thread::scope(|threads| {
        let reader = threads.spawn(|| {
            let (mut scratch, config) = (LookupScratch::default(), RankConfig::default());
            let counts = [16; 64];
            let mut lookups = 0u64;
            while !is_done.load(Ordering::Relaxed) || lookups < 100 {
                let request = LookupRequest {
                    tenant: "t",
                    model: "m",
                    scheme: "vllm",
                    adapter: "",
                    prefix_hash: &[],
                    prefix_token_count: 0,
                    block_hashes: &hashes,
                    block_token_counts: &counts,
                    token_ids: &[],
                    cache_salt: "",
                    media: &[],
                    count_gpu_tokens: false,
                    prompt: Prompt::Absent,
                    ttft_ms: 0,
                };
                let answer = view.lookup(&request, BEGIN_US, &config, &mut scratch);
                let found = answer.scores.iter().find(|score| &*score.replica == "r");
                // Another replica that holds the same chain may lower the score below the threshold, but never the
                // matched tokens.
                if answer.reason == Reason::PrefixMatch {
                    assert_eq!(found.map(|score| score.matched_tokens), Some(1_024), "{answer:?}");
                }
                lookups += 1;
            }
        });
        for round in 0..setting("PREFIXD_INDEX_APPLIES", 30_000) / 20 {
            apply(update("r", (round % 3) as i32 + 1));
            apply(update("s", 1));
            let event =
                Event { kind: EventKind::AllCleared, replica: "s".into(), tenant: "t".into(), model: "m".into() };
            apply(Delta::Event(event));
        }
        is_done.store(true, Ordering::Relaxed);
        reader.join().unwrap();
    });
}
