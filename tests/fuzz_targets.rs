//! Runs the fuzz targets (`fuzz/bodies`) as plain tests: with inputs that once failed (`fuzz/cases`), valid inputs,
//! changed ones and random bytes. PREFIXD_FUZZED_CASES sets the number of cases. PREFIXD_FUZZED_SEEDS names a folder
//! that the valid inputs are written to, one subfolder for each target, as a corpus for the fuzzer.

#![expect(clippy::expect_used, reason = "a test that cannot go on says so by panicking")]

use bytes::Bytes;
use prefixd_index::command::{Batch, ClusterMeta, Command, EntryAccesses, Probe, StampedCommand};
use prefixd_index::delta::{Chain, Delta, EntryGroup, Event, EventKind, PackedHashes, Stats, Update};
use prefixd_index::engine::{EngineInfo, Registration, ReplicaId};
use prefixd_index::overrides::{Action, EngineOverride, EngineOverrides};
use prefixd_index::policy::{PolicySet, TenantChange};
use prefixd_index::shares::EntryWeights;
use prefixd_index::template::{TemplateChange, TemplateId};
use prefixd_proto::inferencecache as wire;
use prefixd_raft::encode_command;
use prefixd_routing::api::fuzzing::rendered_media;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use prost::Message;
use serde_json::json;
use std::path::Path;
use std::slice::from_ref;

#[path = "../fuzz/bodies/conversion.rs"]
mod conversion;
#[path = "../fuzz/bodies/events.rs"]
mod events;
#[path = "../fuzz/bodies/frames.rs"]
mod frames;
#[path = "../fuzz/bodies/log.rs"]
mod log;
#[path = "../fuzz/bodies/log_file.rs"]
mod log_file;
#[path = "../fuzz/bodies/pages.rs"]
mod pages;
#[path = "../fuzz/bodies/picker.rs"]
mod picker;
#[path = "../fuzz/bodies/policy.rs"]
mod policy;
#[path = "../fuzz/bodies/responses.rs"]
mod responses;
#[path = "../fuzz/bodies/tokens.rs"]
mod tokens;

/// Runs a target with its old failures, with valid inputs (`seeds`), and with random changes of both.
fn run_target(target: &str, seeds: Vec<Vec<u8>>, run: fn(&[u8])) {
    if let Ok(folder) = std::env::var("PREFIXD_FUZZED_SEEDS") {
        let folder = Path::new(&folder).join(target);
        std::fs::create_dir_all(&folder).unwrap();
        for (number, seed) in seeds.iter().enumerate() {
            std::fs::write(folder.join(format!("seed-{number}")), seed).unwrap();
        }
    }
    let old_failures = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/cases").join(target);
    let mut inputs = seeds;
    for file in std::fs::read_dir(&old_failures).expect("fuzz/cases has a folder for each target") {
        inputs.push(std::fs::read(file.unwrap().path()).unwrap());
    }
    inputs.iter().for_each(|input| run(input));
    let requested = std::env::var("PREFIXD_FUZZED_CASES").ok();
    let cases = requested.map_or(400, |text| text.parse().expect("PREFIXD_FUZZED_CASES is a number"));
    let mut runner = TestRunner::new(prefixd_test_seeds::proptest_config(cases));
    let edits = vec((any::<prop::sample::Index>(), any::<u8>()), 0..6);
    let changed = (any::<prop::sample::Index>(), edits, any::<Option<prop::sample::Index>>());
    let changed = changed.prop_map(move |(which, edits, cut)| {
        let mut input = which.get(&inputs).clone();
        for (at, byte) in edits {
            if !input.is_empty() {
                let at = at.index(input.len());
                input[at] = byte;
            }
        }
        if let Some(cut) = cut {
            input.truncate(cut.index(input.len() + 1));
        }
        input
    });
    let input = prop_oneof![3 => changed, 1 => vec(any::<u8>(), 0..512)];
    runner
        .run(&input, |input| {
            run(&input);
            Ok(())
        })
        .unwrap();
}

#[test]
fn log_files() {
    // The flags 72 mean that the log has a first and a last record, and 88 that it was also purged.
    let append = [&[3, 72, 0, 0, 1, 3, 0, 0, 0, 0, 1][..], &[1, 1, 250, 2, 1, 250, 3, 1, 250]].concat();
    let truncate = vec![0, 72, 0, 0, 1, 2, 0, 0, 0, 0, 1];
    let replace_and_purge = vec![1, 88, 0, 0, 2, 3, 1, 1, 0, 0, 2, 3, 2, 9];
    let seeds = vec![append.clone(), [append, truncate, replace_and_purge].concat()];
    run_target("log_file", seeds, log_file::run);
}

#[test]
fn policy_documents() {
    let documents = [
        r#"{"version":7}"#,
        r#"{"version":3,"policies":[{"namespace":"t","evictionTTL":-1,"routingFloorScore":1e-3}],"tenants":[]}"#,
        r#"{"version":5,"policies":[{"namespace":"t","minimumMatchedTokens":0,"eviction":"fifo"},{"namespace":""}]}"#,
        r#"{"version":7,"policies":[{"namespace":"team-a","evictionTTL":900000000000,"minimumPrefixTokens":32,
            "minimumMatchedTokens":128,"routingFloorScore":5,"lookupTimeoutMs":25,"eviction":"lfu",
            "affinityRouting":true,
            "strategy":{"enableChainMatching":true,"requireChain":true,"enableTenantHot":false}}],
            "tenants":[{"tenantID":"team-a","maxIndexEntries":100000,"isolationMode":"Fairness"}]}"#,
        r#"{"version":6,"policies":[{"namespace":"t","strategy":{"enableChainMatching":false}}],
            "tenants":[{"tenantID":"t","maxIndexEntries":-5},{"tenantID":"t"}]}"#,
    ];
    run_target("policy", documents.map(|text| text.as_bytes().to_vec()).into(), policy::run);
}

#[test]
fn connections_to_the_picker() {
    let headers = b"\x02\0\0\x09\x01\x04\0\0\0\x01\x83\x41\x06a|1||b";
    run_target("picker", vec![headers.to_vec()], picker::run);
}

#[test]
fn token_files() {
    let files = [
        "one-token\n",
        "# old and new\nabcdefghijklmnopqrstuvwxyz0123456789\r\n  second.token=  \n",
        "first-token\rsecond-token\r",
        "token-of-team-a team-a,team-b\ntoken-of-all *\n",
        "Bearer abc.def-ghi",
        "no tenant,\n",
    ];
    run_target("tokens", files.map(|text| text.as_bytes().to_vec()).into(), tokens::run);
}

#[test]
fn engine_events() {
    let text = |text: &str| [&[0xa0 + u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let event = |fields: &[(&str, &[u8])]| {
        let fields_bytes = fields.iter().flat_map(|(name, value)| [text(name), value.to_vec()].concat());
        [vec![0x80 + u8::try_from(fields.len()).unwrap()], fields_bytes.collect()].concat()
    };
    let message = |events: &[Vec<u8>]| {
        let header = vec![0x93, 1, 0x90 + u8::try_from(events.len()).unwrap()];
        (None, [header, events.concat(), vec![0]].concat())
    };
    let (stored, removed) = (text("BlockStored"), text("BlockRemoved"));
    let tokens = [0x94, 5, 6, 7, 8];
    let size = ("block_size", &[2][..]);
    let first = event(&[("type", &stored), ("block_hashes", &[0x92, 1, 2]), ("token_ids", &tokens), size]);
    let tier = text("CPU");
    let next = [("type", &stored[..]), ("block_hashes", &[0x92, 3, 4]), ("parent_block_hash", &[2]), size];
    let next = event(&[&next[..], &[("token_ids", &tokens), ("medium", &tier)]].concat());
    let known = event(&[("type", &stored), ("block_hashes", &[0x91, 2]), ("medium", &tier)]);
    let removed = event(&[("type", &removed), ("block_hashes", &[0x93, 2, 1, 1])]);
    let cleared = event(&[("type", &text("AllBlocksCleared"))]);
    let array = [vec![0x96], stored.clone(), vec![0x91, 1, 0xc0, 0x92, 5, 6, 2, 0xc0]].concat();
    let seeds = vec![
        join_parts([message(&[first.clone(), next.clone(), known.clone()]), message(from_ref(&removed))]),
        join_parts([message(from_ref(&first)), message(&[cleared, array]), message(&[next, removed.clone(), known])]),
        join_parts([message(&[first.clone(), first]), message(from_ref(&removed)), message(&[removed])]),
    ];
    run_target("events", seeds, events::run);
}

#[test]
fn engine_frames() {
    let greeting = [&b"\xff\0\0\0\0\0\0\0\x01\x7f\x03\x01NULL"[..], &[0; 48]].concat();
    let publisher = b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03PUB".as_slice();
    let router = b"\x04\x29\x05READY\x08Identity\0\0\0\0\x0bSocket-Type\0\0\0\x06ROUTER".as_slice();
    let message = b"\x01\x02kv\x01\x08\0\0\0\0\0\0\0\x07\0\x03\x92\0\x90";
    let long = |flags: u8, length: u64| [&[flags][..], &length.to_be_bytes(), &[0; 100]].concat();
    let mut seeds = vec![[greeting.clone(), long(6, 1 << 60)].concat()];
    for frames in [long(2, 100), long(2, 1 << 60), long(3, 1 << 60), long(6, u64::MAX), b"\x01\0".repeat(20)] {
        for ready in [publisher, router] {
            seeds.push([&greeting, ready, message, &frames, message].concat());
        }
    }
    run_target("frames", seeds, frames::run);
}

#[test]
fn engine_pages() {
    let each_rank = |line: &str| (0..300).map(|rank| line.replace('#', &rank.to_string())).collect::<Vec<_>>();
    let sources = each_rank(r##""#":{"enable_kv_cache_events":true,"endpoint":"tcp://*:1"}"##);
    pages::run(format!("{{{}}}", sources.join(",")).as_bytes());
    pages::run(each_rank("vllm:num_requests_running{engine=\"#\"} 1\n").concat().as_bytes());
    pages::run(format!(r#"{{"data":[{{"id":"{}"}}{}]}}"#, "m".repeat(2_000), r#",{"id":""}"#.repeat(5_000)).as_bytes());
    let seeds = [
        "vllm:num_requests_running{engine=\"1\"} NaN\nvllm:num_requests_waiting -1e30\nsglang:token_usage +Inf\n",
        "# TYPE a b\nvllm:cache_config_info{block_size=\"16\",a=\"\\\"é\"} 1\nvllm:prompt_tokens_total 1e17 5\n",
        r#"{"version":"1","data":[{"id":"m","owned_by":"sglang","max_model_len":[7]},{"id":"a","parent":"m"}]}"#,
        r#"{"0":{"enable_kv_cache_events":true,"endpoint":"tcp://[::1]:1","replay_endpoint":"tcp://other:2"}}"#,
        r#"{"kv_events":{"endpoint_host":"other","endpoint_port_base":65535,"dp_size":100}}"#,
        r#"{"kv_events":{"endpoint_port_base":1,"dp_size":4294967295}}"#,
    ];
    run_target("pages", seeds.map(|text| text.as_bytes().to_vec()).into(), pages::run);
}

#[test]
fn engine_responses() {
    let rendered = |media: usize, length: usize| {
        let places: Vec<_> = (0..media).map(|offset| json!({"offset": offset, "length": length})).collect();
        let features = json!({"mm_hashes": {"image": vec!["a"; media]}, "mm_placeholders": {"image": places}});
        json!({"token_ids": [1, 2, 3], "features": features}).to_string()
    };
    for (media, length, expected) in [(1_024, 1, Some(1_024)), (2_000, 1, None), (3, usize::MAX, None)] {
        assert_eq!(rendered_media(rendered(media, length).as_bytes()), expected);
    }
    let events = |data: &[&str]| format!("data: {}\n\n", data.join("\n\ndata: "));
    let usage = r#"{"type":"message_start","usage":{"input_tokens":4294967295,"cache_read_input_tokens":9}}"#;
    let seeds = [
        rendered(3, 1),
        events(&[r#"{"choices":[{"delta":{"role":"assistant"}}]}"#, r#"{"error":{"code":503}}"#]),
        events(&[r#"{"response":{"id":"resp_1"}}"#, r#"{"type":"response.failed"}"#]),
        events(&[usage, &"x".repeat(5_000), usage]),
    ];
    run_target("responses", seeds.map(String::into_bytes).into(), responses::run);
}

/// Joins parts into an input: each after its kind, if it has one, and its length.
fn join_parts(parts: impl IntoIterator<Item = (Option<u8>, Vec<u8>)>) -> Vec<u8> {
    let mut input = Vec::new();
    for (kind, part) in parts {
        input.extend(kind);
        input.extend(u16::try_from(part.len()).unwrap().to_be_bytes());
        input.extend(part);
    }
    input
}

fn block(number: u8) -> Bytes {
    vec![number; 8].into()
}

#[test]
fn grpc_messages() {
    let update = wire::CacheStateUpdate {
        replica_id: "r".into(),
        model_id: "m".into(),
        tenant_id: "t".into(),
        hash_scheme: "s".into(),
        timestamp_us: 5,
        prefixes: vec![
            wire::PrefixEntry {
                block_hashes: (0..4).map(block).collect(),
                block_token_counts: vec![16; 4],
                prefix_hash: block(9),
                token_count: 64,
                tier: 2,
                ..Default::default()
            },
            wire::PrefixEntry { prefix_hash: block(7), token_count: 3, adapter_id: "a".into(), ..Default::default() },
        ],
        stats: Some(wire::ReplicaStats { hit_rate: 0.5, pressure: f32::NAN, ..Default::default() }),
        adapter_id: "default".into(),
    };
    let event = |kind: wire::cache_event::Type| wire::CacheEvent {
        r#type: kind.into(),
        replica_id: "r".into(),
        model_id: "m".into(),
        tenant_id: "t".into(),
        prefix_hash: block(1),
        ..Default::default()
    };
    let chain_lookup = wire::LookupRouteRequest {
        model_id: "m".into(),
        tenant_id: "t".into(),
        hash_scheme: "s".into(),
        adapter_id: "default".into(),
        block_hashes: (0..4).map(block).collect(),
        block_token_counts: vec![64; 4],
        slo: Some(wire::Slo { ttft_ms: 5, tbt_ms: 0 }),
        ..Default::default()
    };
    let token_lookup = wire::LookupRouteRequest {
        block_hashes: Vec::new(),
        block_token_counts: Vec::new(),
        token_ids: (0..64).collect(),
        ..chain_lookup.clone()
    };
    let hash_lookup = wire::LookupRouteRequest { token_ids: Vec::new(), prefix_hash: block(9), ..token_lookup.clone() };
    use wire::cache_event::Type;
    let (report, lookup) = ((Some(0), update.encode_to_vec()), (Some(2), chain_lookup.encode_to_vec()));
    let event_part = |kind| (Some(1), event(kind).encode_to_vec());
    let seeds = vec![
        join_parts([report.clone(), lookup.clone()]),
        join_parts([report.clone(), event_part(Type::PrefixEvicted), lookup.clone(), event_part(Type::ReplicaUpdated)]),
        join_parts([report.clone(), event_part(Type::AllCleared), lookup, report.clone()]),
        join_parts([report, (Some(2), token_lookup.encode_to_vec()), (Some(2), hash_lookup.encode_to_vec())]),
    ];
    run_target("conversion", seeds, conversion::run);
}

/// Commands of each kind.
fn commands() -> Vec<Command> {
    let hashes: Vec<[u8; 8]> = (0..4).map(|number| [number; 8]).collect();
    let update = Update {
        replica: "r".into(),
        tenant: "t".into(),
        model: "m".into(),
        scheme: "s".into(),
        timestamp_us: 0,
        entries: vec![EntryGroup {
            adapter: "a".into(),
            tier: 1,
            chain: Chain::pack(&hashes, &[16; 4]),
            singles: [(&[9; 8][..], 64), (&[8; 4][..], 80)].into_iter().collect(),
        }],
        stats: Some(Stats { hit_rate: 0.5, ..Stats::default() }),
    };
    let event = |kind| Delta::Event(Event { kind, replica: "r".into(), tenant: "t".into(), model: "m".into() });
    let batch = |sequence, deltas| Batch { session: 7, sequence, deltas };
    let policies = br#"{"version":7,"policies":[{"namespace":"t","eviction":"lfu","evictionTTL":1000000}],
        "tenants":[{"tenantID":"t","maxIndexEntries":2}]}"#;
    let policies: PolicySet = prefixd_proto::policy::decode(policies).unwrap();
    let evicted = EventKind::PrefixEvicted { hash: vec![1; 8], adapter: String::new() };
    vec![
        Command::Deltas(vec![batch(1, vec![Delta::Update(update)])]),
        Command::AccessCounts(vec![EntryAccesses {
            tenant: "t".into(),
            model: "m".into(),
            scheme: "s".into(),
            adapter: "a".into(),
            replica: "r".into(),
            hashes: PackedHashes::pack(&hashes).unwrap(),
            counts: vec![1, 2, 3, u32::MAX],
        }]),
        Command::SetPolicy(policies),
        Command::ClusterMeta(ClusterMeta { max_entries: 2, slice_entries: 1, ..ClusterMeta::default() }),
        Command::Deltas(vec![batch(2, vec![event(evicted), event(EventKind::ReplicaUpdated { timestamp_us: 1 })])]),
        Command::Audit,
        Command::Probe(Probe {
            replica: "p".into(),
            model: "m".into(),
            scheme: "s".into(),
            hash: vec![3; 8],
            present: true,
        }),
        Command::Deltas(vec![batch(3, vec![event(EventKind::AllCleared)])]),
        Command::RegisterEngine(Box::new(Registration {
            cluster_id: 1,
            number: 5,
            id: ReplicaId { tenant: "t".into(), model: "m".into(), replica: "r".into() },
            is_new_cache: false,
            info: EngineInfo { scheme: "s".into(), block_tokens: 16, ..EngineInfo::default() },
        })),
        Command::ChangeTenant(TenantChange { tenant: "t".into(), quota: Some(Some(3)), ttl_us: Some(None) }),
        Command::ClearReplicas(vec![ReplicaId { tenant: "t".into(), model: "m".into(), replica: "r".into() }]),
        Command::SetEntryWeights(EntryWeights([("t".to_owned(), 60_000)].into())),
        Command::SetEngineOverrides(EngineOverrides {
            revision: 1,
            rows: vec![EngineOverride { tenant: "t".into(), engine: "e".into(), since_us: 1, action: Action::Remove }],
        }),
        Command::ChangeTemplate(TemplateChange {
            id: TemplateId { tenant: "t".into(), name: "n".into() },
            text: Some("text".into()),
        }),
        Command::Sweep,
    ]
}

#[test]
fn log_commands() {
    let encoded: Vec<Vec<u8>> = (1u64..)
        .zip(commands())
        .map(|(at, command)| encode_command(&StampedCommand { stamp_us: at * 1_000_000, command }).unwrap().to_vec())
        .collect();
    // A command has ten bytes of header, a body, and eight bytes of checksum.
    let bodies: Vec<Vec<u8>> = encoded.iter().map(|bytes| bytes[10..bytes.len() - 8].to_vec()).collect();
    let each = bodies.iter().map(|body| join_parts([(None, body.clone())]));
    let mut seeds: Vec<Vec<u8>> = each.chain(encoded.iter().cloned()).collect();
    seeds.push(join_parts(bodies.iter().map(|body| (None, body.clone()))));
    seeds.push(join_parts(bodies.iter().rev().chain(&bodies).take(16).map(|body| (None, body.clone()))));
    run_target("log", seeds, log::run);
}
