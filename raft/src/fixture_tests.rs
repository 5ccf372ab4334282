//! Fixtures of all formats that this crate stores or sends between nodes. Each released version must stay readable.
//!
//! `fixtures/` has a folder for each version, with one file for each format. After a change of a format, increase its version and
//! write a new folder with PREFIXD_WRITE_FIXTURE=v2; never change the old ones. The output of this release must be equal to the
//! newest folder, so that no format changes unnoticed. The storage crate has fixtures of the data directory's own files.

use crate::entry_codec;
use crate::recovery::backup::{Ids, restore, tests::written, verify};
use crate::state::snapshot_codec::{decode_record, encode_record};
use crate::types::{MemberNode, Membership, Payload};
use prefixd_index::SnapshotRecord;
use prefixd_index::Totals;
use prefixd_index::command::{Batch, ClusterMeta, Command, EntryAccesses, Probe, StampedCommand, TenantLimits};
use prefixd_index::delta::{
    Chain, Delta, EngineDelta, EngineLoad, EntryGroup, Event, EventKind, PackedHashes, RemovedHashes, Stats, Update,
};
use prefixd_index::engine::{
    DisplacedEngine, EngineInfo, EngineState, EngineStatus, RegisteredEngine, Registration, ReplicaId, SilentEngine,
};
use prefixd_index::overrides::{Action, EngineOverride, EngineOverrides};
use prefixd_index::period::Period;
use prefixd_index::policy::{EvictionPolicy, PolicySet, Strategy, TenantChange, TenantPolicy};
use prefixd_index::restore::{RestoreAction, RestoreProgress, RestoreStep};
use prefixd_index::shares::EntryWeights;
use prefixd_index::snapshot::{EntryPage, EntryRun, PartitionName, ReplicaName, SessionRow, SnapshotHeader, StatsRow};
use prefixd_index::template::{Template, TemplateChange, TemplateId};
use prefixd_proto::node as wire;
use prefixd_storage::{LogPos, SnapshotManifest};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const BACKUP_NAME: &str = "backup.pfbk";
/// Digest of the state in the backup of each folder.
const BACKUP_DIGESTS: [(&str, u128); 1] = [("v1", 0x1276_7968_ca0d_80bc_8622_b9cf_e6bf_0506)];

/// Returns true if the bytes decode to the value that this release encodes.
type Decodes = Box<dyn Fn(&[u8]) -> bool>;

/// A format, with an example of it.
struct Format {
    name: String,
    bytes: Vec<u8>,
    decodes: Decodes,
}

fn format_of(name: impl Into<String>, bytes: Vec<u8>, decodes: impl Fn(&[u8]) -> bool + 'static) -> Format {
    Format { name: name.into(), bytes, decodes: Box::new(decodes) }
}

fn hashes() -> PackedHashes {
    PackedHashes::pack(&[b"hash-one", b"hash-two"]).unwrap()
}

fn weights() -> EntryWeights {
    EntryWeights([("acme".to_owned(), 60_000)].into())
}

fn stats() -> Stats {
    let load = load();
    Stats { cache_memory_bytes: 1 << 40, hit_rate: 0.75, pressure: 0.5, t2_hit_tokens: 3, t2_query_tokens: 4, load }
}

fn load() -> EngineLoad {
    EngineLoad {
        running_requests: Some(3),
        waiting_requests: Some(0),
        kv_usage: Some(0.25),
        kv_capacity_tokens: Some(1 << 33),
    }
}

fn deltas() -> Vec<Batch> {
    let chain = Chain::pack(&[b"a".as_slice(), b"bb", b"ccc"], &[16, 16, 8]);
    let singles = [(&b"exact"[..], 40)].into_iter().collect();
    let mut entries = vec![EntryGroup { adapter: "sql".into(), tier: 2, chain, singles }];
    let singles = [(&b"p1"[..], 16), (b"p2", 32), (b"p3", 48), (b"other", 7)].into_iter().collect();
    entries.push(EntryGroup { adapter: "".into(), tier: 1, chain: None, singles });
    let update = Update {
        replica: "engine-1".into(),
        tenant: "acme".into(),
        model: "llama".into(),
        scheme: "vllm".into(),
        timestamp_us: 1_700_000_000_000_001,
        entries,
        stats: Some(stats()),
    };
    let event =
        |kind| Delta::Event(Event { kind, replica: "engine-1".into(), tenant: "acme".into(), model: "llama".into() });
    let report = {
        let removed = vec![RemovedHashes { adapter: "sql".into(), hashes: hashes() }];
        let (is_cleared, is_leaving, update) = (true, true, update.clone());
        Delta::Engine(Box::new(EngineDelta {
            epoch: 7,
            sequence: 8,
            period_us: 9,
            is_cleared,
            removed,
            update,
            is_leaving,
        }))
    };
    let deltas = vec![
        Delta::Update(update),
        event(EventKind::PrefixEvicted { hash: b"a".to_vec(), adapter: "sql".into() }),
        event(EventKind::AllCleared),
        event(EventKind::ReplicaUpdated { timestamp_us: 5 }),
        report,
    ];
    vec![Batch { session: 1 << 100, sequence: 9, deltas }]
}

fn registration() -> Registration {
    Registration {
        cluster_id: 3,
        number: 1 << 60,
        id: ReplicaId { tenant: "acme".into(), model: "llama".into(), replica: "engine-1".into() },
        is_new_cache: true,
        info: EngineInfo {
            address: "http://10.0.0.1:8000".into(),
            engine: "vllm".into(),
            version: "0.32.0".into(),
            role: 1,
            rank: 2,
            bootstrap_port: 8_998,
            is_from_node: true,
            block_tokens: 16,
            scheme: "vllm".into(),
            adapters: vec!["sql".into()],
        },
    }
}

fn policy() -> TenantPolicy {
    TenantPolicy {
        ttl_us: Some(900_000_000),
        minimum_prefix_tokens: Some(32),
        minimum_matched_tokens: Some(128),
        routing_floor_score: Some(5.5),
        lookup_timeout_ms: Some(25),
        eviction: EvictionPolicy::Lfu,
        affinity_routing: Some(false),
        strategy: Some(Strategy { enable_chain_matching: true, require_chain: true, enable_tenant_hot: false }),
    }
}

fn policies() -> PolicySet {
    let policies = BTreeMap::from([("acme".to_owned(), policy()), ("other".into(), TenantPolicy::default())]);
    PolicySet { policies, quotas: BTreeMap::from([("acme".into(), 100_000)]) }
}

fn meta() -> ClusterMeta {
    let tenant_limits = TenantLimits { entries_per_prefix: 7, max_replicas: 300 };
    ClusterMeta { max_entries: 1_000_000, max_bytes: 1 << 33, tenant_limits, ..ClusterMeta::default() }
}

/// Name and example of each command.
fn commands() -> [(&'static str, Command); 20] {
    let (tenant, model, scheme) = ("acme".to_owned(), "llama".to_owned(), "vllm".to_owned());
    let entry_accesses = EntryAccesses {
        tenant,
        model: model.clone(),
        scheme: scheme.clone(),
        adapter: "sql".into(),
        replica: "engine-1".into(),
        hashes: hashes(),
        counts: vec![1, 300],
    };
    let probe = Probe { replica: "__probe-x".into(), model, scheme, hash: b"probe".to_vec(), present: true };
    let template = |text: Option<&str>| {
        Command::ChangeTemplate(TemplateChange { id: template_id(), text: text.map(str::to_owned) })
    };
    let restore_step = |number, action| Command::Restore(Box::new(RestoreStep { id: 7, number, action }));
    [
        ("deltas", Command::Deltas(deltas())),
        ("sweep", Command::Sweep),
        ("set-policy", Command::SetPolicy(policies())),
        ("access-credits", Command::AccessCounts(vec![entry_accesses])),
        ("cluster-meta", Command::ClusterMeta(meta())),
        ("audit", Command::Audit),
        ("probe", Command::Probe(probe)),
        ("register-engine", Command::RegisterEngine(Box::new(registration()))),
        (
            "silence-engine",
            Command::SilenceEngine(SilentEngine { id: registration().id, epoch: 4, sequence: 5, since_us: 6 }),
        ),
        ("set-template", template(Some("Hello {{ name }}"))),
        ("remove-template", template(None)),
        ("set-engine-overrides", Command::SetEngineOverrides(overrides())),
        ("restore-begin", restore_step(0, RestoreAction::Begin { previous: Some(5) })),
        ("restore-engines", restore_step(1, RestoreAction::Engines(engines()))),
        ("restore-stats", restore_step(2, RestoreAction::Stats(vec![stats_row()]))),
        ("restore-entries", restore_step(3, RestoreAction::Entries(entry_page()))),
        ("restore-end", restore_step(4, RestoreAction::End)),
        ("set-entry-weights", Command::SetEntryWeights(weights())),
        (
            "change-tenant",
            Command::ChangeTenant(TenantChange { tenant: "acme".into(), quota: Some(Some(100)), ttl_us: Some(None) }),
        ),
        ("clear-replicas", Command::ClearReplicas(vec![registration().id])),
    ]
}

fn overrides() -> EngineOverrides {
    let actions = [
        Action::Add { pool: "canary".into() },
        Action::Drain { deadline_us: 9 },
        Action::Remove,
        Action::SetRole { role: "prefill".into() },
    ];
    let row = |action| EngineOverride { tenant: "acme".into(), engine: "http://a:8000".into(), since_us: 8, action };
    EngineOverrides { revision: 7, rows: actions.map(row).into() }
}

fn template_id() -> TemplateId {
    TemplateId { tenant: "acme".into(), name: "support".into() }
}

fn membership() -> Membership {
    let node = |name: &str| MemberNode { name: name.into(), addr: format!("{name}:9091") };
    let nodes = BTreeMap::from([(1, node("n0")), (2, node("n1")), (1 << 60, node("n2"))]);
    Membership::new(vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 1 << 60])], nodes).unwrap()
}

/// Formats of log entries, and of commands that are forwarded to the leader.
fn log_formats() -> Vec<Format> {
    let mut formats = Vec::new();
    for (name, command) in commands() {
        let stamped = StampedCommand { stamp_us: 1_700_000_000_000_000, command: command.clone() };
        let bytes = entry_codec::encode_command(&stamped).unwrap().to_vec();
        formats.push(format_of(format!("log-{name}"), bytes, move |bytes| {
            entry_codec::decode_command(bytes).is_ok_and(|read| read == stamped)
        }));
        let bytes = entry_codec::encode_forward(&command).unwrap();
        formats.push(format_of(format!("forward-{name}"), bytes, move |bytes| {
            entry_codec::decode_forward(bytes).is_ok_and(|read| read == command)
        }));
    }
    for (name, payload) in [("log-blank", Payload::Blank), ("log-membership", Payload::Membership(membership()))] {
        let bytes = entry_codec::encode_payload(&payload).unwrap().to_vec();
        formats.push(format_of(name, bytes, move |bytes| {
            entry_codec::decode_entry(LogPos { term: 1, index: 1 }, bytes.into())
                .is_ok_and(|entry| entry.payload == payload)
        }));
    }
    formats
}

fn stats_row() -> StatsRow {
    let ReplicaId { tenant, model, replica } = registration().id;
    StatsRow { tenant, model, replica, stats: stats(), payload_us: 5, liveness_us: 6 }
}

fn entry_page() -> EntryPage {
    let ReplicaId { tenant, model, replica } = registration().id;
    let run = EntryRun {
        replica: 0,
        partition: 0,
        last_seen_us: 1_700_000_000_000_000,
        tier: -1,
        accesses: 70_000,
        tokens: 16,
        step: 16,
        blocks: 2,
    };
    EntryPage {
        replicas: vec![ReplicaName { tenant, model, replica, cleared: Some(2) }],
        partitions: vec![PartitionName { scheme: "vllm".into(), adapter: "sql".into() }],
        runs: vec![run],
        hashes: hashes(),
    }
}

/// Returns an engine with each status.
fn engines() -> Vec<(RegisteredEngine, EngineState)> {
    let displaced = Some(DisplacedEngine { address: "http://10.0.0.2:8000".into(), at_us: 6 });
    let engine = RegisteredEngine { registration: registration(), epoch: 5, registered_us: 7, displaced };
    let mut engines = Vec::new();
    for status in [EngineStatus::Active, EngineStatus::Silent, EngineStatus::Leaving] {
        engines.push((engine.clone(), EngineState { sequence: 9, last_report_us: 8, status }));
    }
    engines
}

/// Name and example of each snapshot record.
fn snapshot_records() -> Vec<(&'static str, SnapshotRecord)> {
    let totals = Totals {
        entries: 1,
        reserved_entries: 2,
        prefixes: 3,
        dead_entries: 5,
        stats_rows: 6,
        replicas: 7,
        sessions: 8,
    };
    let header = SnapshotHeader {
        period: Period { start_us: 2, added: 3, has_evictions: true, full_us: 4 },
        version: 1,
        time_us: 1_700_000_000_000_000,
        meta: meta(),
        next_clear_number: 3,
        sweep_was_full: true,
        digest: 0xd1 << 120,
        totals,
    };
    vec![
        ("header", SnapshotRecord::Header(header)),
        ("policies", SnapshotRecord::Policies(vec![("acme".into(), policy())])),
        ("quotas", SnapshotRecord::Quotas(vec![("acme".into(), 9)])),
        ("sessions", SnapshotRecord::Sessions(vec![SessionRow { session: 1 << 99, sequence: 4, stamp_us: 5 }])),
        ("stats", SnapshotRecord::Stats(vec![stats_row()])),
        ("entries", SnapshotRecord::Entries(entry_page())),
        ("engine-overrides", SnapshotRecord::EngineOverrides(overrides())),
        (
            "restore",
            SnapshotRecord::Restore(RestoreProgress {
                id: 7,
                last_step: 2,
                updated_us: 3,
                entries: 4,
                is_finished: true,
            }),
        ),
        ("entry-weights", SnapshotRecord::EntryWeights(weights())),
        ("engines", SnapshotRecord::Engines(engines())),
        (
            "templates",
            SnapshotRecord::Templates(vec![Template {
                id: template_id(),
                text: "Hello {{ name }}".into(),
                revision: 9,
            }]),
        ),
    ]
}

fn snapshot_formats() -> Vec<Format> {
    let record = |(name, record): (&str, SnapshotRecord)| {
        format_of(format!("snapshot-{name}"), encode_record(&record).unwrap(), move |bytes| {
            decode_record(bytes).is_ok_and(|read| read == record)
        })
    };
    let mut formats: Vec<Format> = snapshot_records().into_iter().map(record).collect();
    let manifest = SnapshotManifest {
        cluster_id: 0xc1,
        last: Some(LogPos { term: 2, index: 5 }),
        membership: entry_codec::encode_members(Some(LogPos { term: 2, index: 4 }), &membership()).unwrap(),
        records: 3,
        digest: 0xd1,
        time_us: 1_700_000_000_000_000,
    };
    let bytes = crate::state::snapshot_codec::encode_manifest(&manifest).unwrap();
    formats.push(format_of("snapshot-manifest", bytes, move |bytes| {
        let is_equal = crate::state::snapshot_codec::decode_manifest(bytes).is_ok_and(|read| read == manifest);
        is_equal && entry_codec::decode_members(&manifest.membership).is_ok_and(|(_, members)| members == membership())
    }));
    formats
}

fn message<M: Message + Default + PartialEq + 'static>(name: &str, message: M) -> Format {
    format_of(format!("node-{name}"), message.encode_to_vec(), move |bytes| {
        M::decode(bytes).is_ok_and(|read| read == message)
    })
}

/// A message with some fields set. It stays the same when the message type gains a field.
fn with_fields<M: Message + Default>(say: impl FnOnce(&mut M)) -> M {
    let mut message = M::default();
    say(&mut message);
    message
}

fn cluster_id() -> bytes::Bytes {
    bytes::Bytes::from_static(&[7; 16])
}

fn member() -> wire::Member {
    wire::Member { node_id: 1, name: "n0".into(), node_addr: "n0:9091".into(), voter: true }
}

fn promise() -> Option<wire::BootstrapPromise> {
    Some(wire::BootstrapPromise { cluster_id: cluster_id(), members: vec![member()] })
}

/// Messages for creating and joining a cluster.
fn membership_formats() -> Vec<Format> {
    let status = with_fields(|status: &mut wire::PeerStatusResponse| {
        status.node_name = "n0".into();
        status.node_id = 1;
        status.cluster_id = cluster_id();
        status.promise = promise();
        status.peer_names = vec!["n0".into(), "n1".into()];
        status.wall_us = 1_700_000_000_000_000;
        status.members = vec![member()];
        status.leader = Some(1);
        status.term = 3;
        status.last_log_index = Some(9);
        status.committed_index = Some(8);
        status.applied_index = Some(7);
        status.feature_level = 1;
        status.feature_max = 1;
        status.release = "0.1.0".into();
        status.incarnation = 4;
        status.cluster_time_us = 5;
        status.ready = true;
    });
    let join = with_fields(|join: &mut wire::JoinRequest| {
        join.member = Some(member());
        join.feature_max = 1;
        join.cluster_id = cluster_id();
    });
    let joined = with_fields(|joined: &mut wire::JoinResponse| {
        joined.set_outcome(wire::join_response::Outcome::NotLeader);
        joined.reason = "ask the leader".into();
        joined.leader = Some(1);
        joined.leader_addr = "n0:9091".into();
        joined.members = vec![member()];
    });
    vec![
        message("peer-status", wire::PeerStatusRequest { node_name: "n1".into(), ..Default::default() }),
        message("peer-status-answer", status),
        message("promise", wire::PromiseRequest { promise: promise() }),
        message("promise-answer", wire::PromiseResponse { promised: false, reason: "held".into(), held: promise() }),
        message("join", join),
        message("join-answer", joined),
    ]
}

/// Raft's messages, and forwarded commands.
fn raft_formats() -> Vec<Format> {
    let header = Some(with_fields(|header: &mut wire::PeerHeader| {
        header.cluster_id = cluster_id();
        (header.from, header.to) = (1, 2);
        (header.feature_level, header.feature_max) = (1, 1);
    }));
    let pos = Some(wire::LogPos { term: 3, index: 9 });
    let vote = Some(wire::Ballot { term: 3, voted_for: Some(1), committed: true });
    let body = bytes::Bytes::from(entry_codec::encode_payload(&Payload::Blank).unwrap().to_vec());
    let append = with_fields(|append: &mut wire::AppendEntriesRequest| {
        append.header = header.clone();
        (append.vote, append.prev, append.commit) = (vote, pos, pos);
        append.entries = vec![wire::LogEntry { term: 3, index: 10, body: body.clone() }];
    });
    let appended = with_fields(|appended: &mut wire::AppendEntriesResponse| {
        appended.set_outcome(wire::append_entries_response::Outcome::Partial);
        (appended.matched, appended.vote) = (pos, vote);
    });
    let ask = with_fields(|ask: &mut wire::VoteRequest| {
        ask.header = header.clone();
        (ask.vote, ask.last) = (vote, pos);
        (ask.pre_vote, ask.leadership_transfer) = (true, true);
    });
    let answer = with_fields(|answer: &mut wire::VoteResponse| {
        (answer.vote, answer.granted, answer.last) = (vote, true, pos);
    });
    let head = wire::SnapshotHead { header: header.clone(), vote, manifest: body.clone() };
    let chunk = with_fields(|chunk: &mut wire::SnapshotChunk| {
        chunk.head = Some(head);
        chunk.records = vec![body.clone()];
    });
    let transfer = with_fields(|transfer: &mut wire::TransferLeaderRequest| {
        transfer.header = header.clone();
        (transfer.from, transfer.successor, transfer.last) = (vote, 2, pos);
    });
    let transferred = with_fields(|transferred: &mut wire::TransferLeaderResponse| transferred.accepted = true);
    let forward = with_fields(|forward: &mut wire::ForwardRequest| {
        forward.header = header;
        forward.command = body;
    });
    let forwarded = with_fields(|forwarded: &mut wire::ForwardResponse| {
        forwarded.set_outcome(wire::forward_response::Outcome::Committed);
        (forwarded.index, forwarded.leader, forwarded.removed) = (10, Some(1), 2);
        forwarded.wants_sweep = true;
    });
    vec![
        message("append", append),
        message("append-answer", appended),
        message("vote", ask),
        message("vote-answer", answer),
        message("snapshot-chunk", chunk),
        message("snapshot-answer", wire::InstallSnapshotResponse { vote }),
        message("transfer", transfer),
        message("transfer-answer", transferred),
        message("forward", forward),
        message("forward-answer", forwarded),
    ]
}

fn formats() -> Vec<Format> {
    let mut formats = log_formats();
    formats.extend(snapshot_formats());
    formats.extend(membership_formats());
    formats.extend(raft_formats());
    formats
}

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures")
}

/// The fixture folders of all versions, the oldest first.
fn versions() -> Vec<PathBuf> {
    let mut versions: Vec<PathBuf> =
        std::fs::read_dir(fixtures()).unwrap().map(|entry| entry.unwrap().path()).collect();
    versions.retain(|path| path.is_dir());
    versions.sort_by_key(|path| path.file_name().unwrap().to_str().unwrap()[1..].parse::<u32>().unwrap());
    versions
}

#[test]
fn reads_all_released_formats_and_writes_the_newest() {
    let formats = formats();
    if let Some(name) = std::env::var_os("PREFIXD_WRITE_FIXTURE") {
        let folder = fixtures().join(name);
        std::fs::create_dir_all(&folder).unwrap();
        formats.iter().for_each(|format| std::fs::write(folder.join(&format.name), &format.bytes).unwrap());
    }
    let versions = versions();
    for version in &versions {
        for format in &formats {
            let path = version.join(&format.name);
            match std::fs::read(&path) {
                Ok(bytes) => {
                    assert!((format.decodes)(&bytes), "{} is not decoded to the value that was encoded", path.display())
                }
                // A format that was added later.
                Err(_) if Some(version) != versions.last() => {}
                Err(error) => panic!("{}: {error}", path.display()),
            }
        }
        for entry in std::fs::read_dir(version).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let is_known = name == BACKUP_NAME || formats.iter().any(|format| format.name == name);
            assert!(is_known, "{}/{name} is a fixture without a format", version.display());
        }
    }
    let newest = versions.last().unwrap();
    for format in formats {
        let path = newest.join(&format.name);
        let same = std::fs::read(&path).unwrap() == format.bytes;
        assert!(same, "{} changed: a changed format needs a new version, see the top of this file", path.display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_the_backups_of_all_versions() {
    if let Some(name) = std::env::var_os("PREFIXD_WRITE_FIXTURE") {
        std::fs::create_dir_all(fixtures().join(&name)).unwrap();
        let (_dir, path, _core) = written(4, 1_700_000_000_000_000).await;
        std::fs::copy(path, fixtures().join(name).join(BACKUP_NAME)).unwrap();
    }
    for version in versions() {
        let path = version.join(BACKUP_NAME);
        let contents = verify(&path).unwrap();
        let home = tempfile::tempdir().unwrap();
        let restored = restore(&path, home.path(), "n0", Ids::random()).unwrap();
        let folder = version.file_name().unwrap().to_str().unwrap();
        let digest = BACKUP_DIGESTS.iter().find(|(name, _)| *name == folder).unwrap().1;
        assert_eq!((contents.header.digest, restored.digest), (digest, digest), "{}", path.display());
        assert!(contents.header.entries > 0);
    }
}

#[test]
fn restores_a_backup_of_format_1() {
    let path = fixtures().join("backup-1.pfbk");
    let header = verify(&path).unwrap().header;
    let home = tempfile::tempdir().unwrap();
    assert_eq!(restore(&path, home.path(), "n0", Ids::random()).unwrap().digest, header.digest);
    assert!(header.entries > 0);
}
