//! Decodes updates, events and lookups from any bytes, and applies them to an index. Checks that the index refuses
//! nothing that the conversion has accepted, that two indexes have the same state, and that lookup responses are valid.
//! The decoder of lookups must agree with the generated code.

use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::Delta;
use prefixd_index::fingerprint::MAX_MEDIA;
use prefixd_index::{Index, LookupScratch, RankConfig};
use prefixd_proto::inferencecache::{CacheEvent, LookupPdRouteRequest, LookupRouteRequest};
use prefixd_proto::ingest::{self, DropCounts, Report};
use prefixd_proto::lookup_decoder::{LookupDecoder, RouteLookup};
use prefixd_proto::lookups::{self, LookupReply};
use prost::Message;
use std::num::NonZeroU32;

const REASONS: [&str; 9] = [
    "PREFIX_MATCH",
    "TENANT_HOT",
    "AFFINITY_HINT",
    "NO_HINT",
    "TIMEOUT",
    "POLICY_REQUIRES_CHAIN",
    "UNKNOWN_TENANT",
    "UNKNOWN_MODEL",
    "UNKNOWN_HASH_SCHEME",
];
/// Maximum number of messages in one input.
const MAX_MESSAGES: u64 = 32;

/// Splits the input into messages, each after its kind and length. Returns kind and bytes.
fn messages(mut data: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (&[kind, high, low], rest) = data.split_first_chunk::<3>()?;
        let (message, rest) = rest.split_at(usize::from(u16::from_be_bytes([high, low])).min(rest.len()));
        data = rest;
        Some((kind % 3, message))
    })
}

/// Tests one input.
pub fn run(data: &[u8]) {
    let (mut one, mut other) = (Index::new(1), Index::new(2));
    let mut drops = DropCounts::default();
    for (at, (kind, message)) in (1..=MAX_MESSAGES).zip(messages(data)) {
        let deltas = match kind {
            0 => updates(message, &mut drops),
            1 => {
                let event = CacheEvent::decode(message).ok().and_then(|m| ingest::event(m, &mut drops));
                event.map(Delta::Event).into_iter().collect()
            }
            _ => {
                if let Some(request) = decode_lookup(message) {
                    lookup(&one, request);
                }
                continue;
            }
        };
        let batch = Batch { session: 1, sequence: at, deltas };
        let stamped = StampedCommand { stamp_us: 1_000_000 * at, command: Command::Deltas(vec![batch]) };
        let applied = one.apply(at, &stamped);
        assert_eq!(applied.refused, 0, "{stamped:?}");
        assert_eq!(applied, other.apply(at, &stamped));
        assert_eq!((one.digest(), one.totals()), (other.digest(), other.totals()));
    }
}

/// Converts a report in small parts, until it ends or an entry can't be decoded.
fn updates(message: &[u8], drops: &mut DropCounts) -> Vec<Delta> {
    let Ok(mut report) = Report::decode(message.to_vec().into()) else { return Vec::new() };
    let mut deltas = Vec::new();
    while !report.is_done()
        && let Ok(update) = report.next_update(500, drops)
    {
        deltas.extend(update.map(Delta::Update));
    }
    deltas
}

/// Decodes the bytes as both kinds of lookup, and compares the results with those of the generated code.
fn decode_lookup(encoded: &[u8]) -> Option<RouteLookup<'_>> {
    assert_eq!(LookupDecoder::new(encoded).finish().ok(), LookupPdRouteRequest::decode(encoded).ok());

    let decoded = LookupDecoder::<RouteLookup<'_>>::new(encoded).finish();
    let expected = LookupRouteRequest::decode(encoded);
    assert_eq!(decoded.is_ok(), expected.is_ok(), "{decoded:?} {expected:?}");
    let decoded = decoded.ok()?;
    let mut expected = expected.ok()?;
    expected.media.truncate(MAX_MEDIA + 1);
    assert_eq!(std::mem::take(&mut expected.block_hashes), decoded.block_hashes);
    assert_eq!(expected, decoded.message);
    Some(decoded)
}

fn lookup(index: &Index, RouteLookup { block_hashes, message }: RouteLookup<'_>) {
    let media = lookups::media(&message);
    let request = lookups::request(&message, &block_hashes, &media, 4_096);
    let (config, mut scratch) = (RankConfig::default(), LookupScratch::default());
    let sent = index.view().with_answer(&request, index.time_us(), &config, &mut scratch, &|| false, |answer| {
        LookupReply {
            answer: Ok(answer),
            adapter: &message.adapter_id,
            latency_us: 1,
            max_replicas: NonZeroU32::new(message.max_replicas),
        }
        .message()
    });
    assert!(REASONS.contains(&sent.reason_code.as_str()), "{sent:?}");
    for score in &sent.replica_scores {
        assert!(score.score.is_finite() && !score.replica_id.is_empty(), "{sent:?}");
        assert!((0.0..=1.0).contains(&score.estimated_cache_hit_prob) || sent.reason_code == "TENANT_HOT", "{sent:?}");
    }
    let is_sorted = sent.replica_scores.windows(2).all(|pair| pair[0].score >= pair[1].score);
    assert!(is_sorted, "{sent:?}");
}
