//! Compares explanations with lookups and with the model, and describes them for the cases.

use crate::command::{Batch, Command, StampedCommand};
use crate::delta::{Chain, Delta, EngineDelta, EntryGroup, SingleHashes, Update};
use crate::engine::{EngineInfo, EngineStatus, Registration};
use crate::tests::model::Model;
use crate::{
    Explanation, Gate, Index, LookupAnswer, LookupRequest, RankConfig, Reason, ReplicaMatch, RunEnd, fingerprint,
};

/// Panics if the explanation of a lookup contradicts its answer or the entries of the model.
pub(super) fn check(
    explanation: &Explanation,
    (request, answer): (&LookupRequest<'_, Vec<u8>>, &LookupAnswer),
    (model, now_us): (&Model, u64),
    at: &str,
) {
    assert_eq!(explanation.answer, *answer, "{at}");
    let is_match = answer.reason == Reason::PrefixMatch;
    assert_eq!(answer.gate.is_none(), is_match, "{at}: {explanation:?}");
    let is_fallback = matches!(answer.reason, Reason::AffinityHint | Reason::TenantHot);
    assert!(is_match || is_fallback || answer.gate.is_some_and(|gate| gate.reason() == answer.reason), "{at}");
    let recommended = explanation.replicas.iter().filter(|found| found.gate.is_none());
    let recommended =
        recommended.map(|found| (&found.replica, found.score, found.matched_tokens, found.freshness, found.tier));
    let scores = answer.scores.iter().filter(|_| is_match);
    let scores = scores.map(|s| (&s.replica, s.score, s.matched_tokens, s.hit_prob, s.tier));
    assert!(scores.eq(recommended), "{at}: {explanation:?}");
    let blocks = explanation.input.map_or(0, |input| input.blocks);
    for found in &explanation.replicas {
        let names = (request.tenant.into(), request.model.into(), request.scheme.into(), request.adapter.into());
        let key = (names.0, names.1, names.2, names.3, found.next_hash.clone().unwrap_or_default());
        let next = model.live.get(&(key, found.replica.to_string()));
        let expected = match (next, found.end) {
            (None, _) if found.matched_blocks as usize == blocks => RunEnd::Complete,
            (None, _) => RunEnd::Missing,
            // A repeated hash.
            (Some(_), RunEnd::Stopped) => RunEnd::Stopped,
            (Some(entry), _) => RunEnd::Expired(now_us - entry.seen - model.ttl(request.tenant)),
        };
        assert_eq!(found.end, expected, "{at}: {found:?}");
        let engine = model.engines.get(&(request.tenant.into(), request.model.into(), found.replica.to_string()));
        let is_active = engine.is_none_or(|(_, state)| state.status == EngineStatus::Active);
        let is_refused = found.gate == Some(Gate::InactiveReplica);
        assert_eq!(is_refused, !is_active && found.matched_blocks > 0, "{at}: {found:?}");
    }
}

/// Describes an explanation in one line.
pub(super) fn describe(explanation: &Explanation) -> String {
    let Explanation { answer, known_names, known_elsewhere, matching_block_tokens, .. } = explanation;
    let mut text = format!("{} {}", answer.reason.as_str(), answer.gate.map_or("-", Gate::as_str));
    if !known_names.is_empty() {
        text += &format!(" known={}", known_names.join(","));
    }
    known_elsewhere.iter().for_each(|name| text += &format!(" elsewhere={}/{}", name.scheme, name.adapter));
    matching_block_tokens.iter().for_each(|tokens| text += &format!(" block={tokens}"));
    for found in &explanation.replicas {
        let ReplicaMatch { replica, matched_blocks, matched_tokens, reported_tokens, end, gate, .. } = found;
        let gate = gate.map_or("-", Gate::as_str);
        text +=
            &format!(" | {replica} {matched_blocks} blocks {matched_tokens}/{reported_tokens} tokens {end:?} {gate}");
    }
    text
}

/// Report of the first blocks of a prompt, with 32 tokens each. The replica is named after their number.
fn report(tokens: &[u32], blocks: usize) -> Update {
    let hashes: Vec<[u8; 8]> = fingerprint::chain(tokens, 32).map(fingerprint::to_bytes).take(blocks).collect();
    let chain = Chain::pack(&hashes, &vec![32; blocks]);
    let entries = vec![EntryGroup { adapter: "".into(), tier: 1, chain, singles: SingleHashes::default() }];
    let [replica, tenant, model, scheme] = [format!("r{blocks}"), "t".into(), "m".into(), "s".into()];
    Update { replica, tenant, model, scheme, timestamp_us: 0, entries, stats: None }
}

fn apply(index: &mut Index, at: u64, deltas: Vec<Delta>) {
    let command = Command::Deltas(vec![Batch { session: 1, sequence: at, deltas }]);
    index.apply(at, &StampedCommand { stamp_us: 1, command });
}

/// Lookup of token ids.
fn lookup(token_ids: &[u32]) -> LookupRequest<'_, Vec<u8>> {
    LookupRequest { tenant: "t", model: "m", scheme: "s", token_ids, ..LookupRequest::default() }
}

#[test]
fn token_ids_are_explained_for_each_block_size() {
    let tokens: Vec<u32> = (0..1_000).collect();
    let mut index = Index::new(1);
    apply(&mut index, 1, (1..=20).map(|blocks| Delta::Update(report(&tokens, blocks))).collect());
    let config = |block_size| RankConfig { block_size: Some(block_size), ..RankConfig::default() };
    let explain = |block_size| index.view().explain(&lookup(&tokens), 1, &config(block_size));
    let wrong = explain(16);
    assert_eq!((wrong.answer.gate, wrong.matching_block_tokens), (Some(Gate::NoMatch), Some(32)));
    let right = explain(32);
    assert_eq!((right.answer.gate, right.matching_block_tokens, right.replicas.len()), (None, None, 20));
    let recommended = right.replicas.iter().filter(|found| found.gate.is_none());
    let recommended = recommended.map(|found| (&found.replica, found.score));
    assert!(recommended.eq(right.answer.scores.iter().map(|score| (&score.replica, score.score))), "{right:?}");
    assert_eq!(right.replicas.last().unwrap().gate, Some(Gate::MinimumMatchedTokens), "32 tokens are too few");
}

#[test]
fn names_the_replicas_whose_engines_have_stopped() {
    let tokens: Vec<u32> = (0..100).collect();
    let mut index = Index::new(1);
    let update = report(&tokens, 3);
    let mut engine = EngineDelta {
        epoch: 1,
        sequence: 1,
        period_us: 0,
        is_cleared: false,
        removed: vec![],
        update,
        is_leaving: false,
    };
    let info = EngineInfo { block_tokens: 32, scheme: "s".into(), ..EngineInfo::default() };
    let registration = Registration { number: 1, cluster_id: 1, id: engine.replica_id(), is_new_cache: true, info };
    let command = Command::RegisterEngine(Box::new(registration));
    index.apply(1, &StampedCommand { stamp_us: 1, command });
    apply(&mut index, 2, vec![Delta::Engine(Box::new(engine.clone()))]);
    let explain = |index: &Index| index.view().explain(&lookup(&tokens), 1, &RankConfig::default());
    assert_eq!((explain(&index).answer.gate, explain(&index).registered_block_tokens), (None, Some(32)));

    (engine.sequence, engine.is_leaving) = (2, true);
    apply(&mut index, 3, vec![Delta::Engine(Box::new(engine))]);
    let stopped = explain(&index);
    let replicas: Vec<_> = stopped.replicas.iter().map(|found| (found.matched_tokens, found.gate)).collect();
    assert_eq!((stopped.answer.gate, replicas), (Some(Gate::InactiveReplica), vec![(96, Some(Gate::InactiveReplica))]));
}
