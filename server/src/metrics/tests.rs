use super::*;
use crate::finding_codes::FILE_REJECTED;
use crate::metrics::lookups::LookupOutcome;
use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::{Delta, EntryGroup, Update};
use prefixd_index::{EvictionCounts, Gate, Index, LookupRequest, LookupScratch, Prompt, RankConfig, Reason, View};
use prefixd_proto::admin::MemberStatus;
use prefixd_proto::finding::Severity;
use prefixd_proto::ingest::{DropCounts, DropReason};
use prefixd_raft::Histogram;
use prometheus_client::encoding::prometheus_text;
use std::collections::BTreeSet;
use std::time::Duration;

const MATCH: LookupOutcome = LookupOutcome { reason: Reason::PrefixMatch, gate: None, hint_used: true };

/// Renders the metrics page with a sample in every family.
fn render(metrics: &Arc<Metrics>) -> String {
    let histogram = Histogram { bounds_seconds: vec![0.001, 0.01], counts: vec![3, 5], count: 6, sum_seconds: 0.5 };
    let scrape = move || Scrape {
        engines_with_stats: 0,
        engine_statuses: Vec::new(),
        status: NodeStatus {
            members: vec![MemberStatus { name: "n0".into(), voter: true, lag: Some(4), ..Default::default() }],
            snapshot_age_seconds: Some(9),
            cluster_time_us: Some(1),
            quorum_margin: Some(-1),
            ..Default::default()
        },
        writes: WriteMetrics {
            fsync: histogram.clone(),
            evictions: EvictionCounts {
                lfu_cap: 2,
                over_quota: [("known".into(), 1), ("gone".into(), 2), ("also gone".into(), 3)].into(),
                ..Default::default()
            },
            ..Default::default()
        },
        findings: vec![Finding::new(Severity::Degraded, FILE_REJECTED, "invalid", ""); 2],
        index: IndexStatus::default(),
        models: vec![ModelPrefixes { model: "m".into(), prefixes: 3 }],
        is_known_tenant: Box::new(|tenant| tenant == "known"),
        credentials: Arc::default(),
        engine_loads: EngineLoads::new(),
        unplaced_shares: UnplacedShares::new(),
        process: process::read().ok(),
    };
    let registry = registry_of(NodeCollector { metrics: metrics.clone(), scrape: Box::new(scrape) });
    let mut page = String::new();
    prometheus_text::encode(&mut page, &registry).unwrap();
    page
}

fn assert_line(page: &str, line: &str) {
    assert!(page.lines().any(|l| l == line), "no line {line:?} in\n{page}");
}

#[test]
fn counts_lookups_by_model_reason_and_gate() {
    let metrics = Arc::new(Metrics::default());
    let us = Duration::from_micros;
    metrics.lookups.record(Some("m"), MATCH, us(100));
    metrics.lookups.record(Some("m"), MATCH, us(101));
    metrics.lookups.record(Some("m"), LookupOutcome::refused_by(Gate::NoMatch), us(200_000));
    metrics.lookups.record(Some("other"), LookupOutcome::refused_by(Gate::NoMatch), us(1));
    metrics.lookups.record(None, LookupOutcome::refused_by(Gate::UnknownModel), us(1));
    let page = render(&metrics);
    let calls = "inferencecache_lookup_route_calls_total";
    assert_line(&page, &format!("{calls}{{model=\"m\",reason_code=\"PREFIX_MATCH\",hint_used=\"true\"}} 2"));
    assert_line(&page, &format!("{calls}{{model=\"other\",reason_code=\"UNKNOWN_MODEL\",hint_used=\"false\"}} 1"));
    let refusals = "prefixd_lookup_refusals_total";
    assert_line(&page, &format!("{refusals}{{model=\"m\",gate=\"no_match\"}} 1"));
    assert_line(&page, &format!("{refusals}{{model=\"other\",gate=\"unknown_model\"}} 1"));
    let bucket = "inferencecache_lookup_route_latency_seconds_bucket";
    assert_line(&page, &format!("{bucket}{{model=\"m\",le=\"0.0001\"}} 1"));
    assert_line(&page, &format!("{bucket}{{model=\"m\",le=\"0.00025\"}} 2"));
    assert_line(&page, &format!("{bucket}{{model=\"m\",le=\"0.1\"}} 2"));
    assert_line(&page, &format!("{bucket}{{model=\"m\",le=\"+Inf\"}} 3"));
    assert_line(&page, "prefixd_lookup_latency_seconds_bucket{le=\"5e-05\"} 2");
    assert_eq!(label_values(&page, "model"), BTreeSet::from(["m", OTHER]));
}

#[test]
fn exports_counters_and_node_figures() {
    let metrics = Arc::new(Metrics::default());
    let mut drops = DropCounts::default();
    drops.add(DropReason::EmptyHash, 2);
    metrics.ingest.count_drops(&drops);
    let open = metrics.ingest.open_stream();
    let shown = render(&metrics);
    drop(open);
    for line in [
        "prefixd_ingest_drops_total{reason=\"empty_hash\"} 2",
        "prefixd_ingest_streams 1.0",
        "inferencecache_index_entries{model=\"m\"} 3.0",
        "inferencecache_index_evictions_total{algorithm=\"lfu\",reason=\"cap\"} 2",
        "inferencecache_tenant_evictions_total{tenant_id=\"known\",reason=\"over_entries\"} 1",
        "inferencecache_tenant_evictions_total{tenant_id=\"other\",reason=\"over_entries\"} 5",
        "prefixd_storage_fsync_seconds_bucket{le=\"0.01\"} 5",
        "prefixd_storage_fsync_seconds_bucket{le=\"+Inf\"} 6",
        "prefixd_storage_snapshot_age_seconds 9.0",
        "prefixd_raft_member_lag_entries{member=\"n0\"} 4.0",
        "prefixd_raft_quorum_margin -1.0",
        "prefixd_findings{code=\"file_rejected\",severity=\"degraded\"} 2.0",
    ] {
        assert_line(&shown, line);
    }
    assert_line(&render(&metrics), "prefixd_ingest_streams 0.0");
}

#[test]
fn counts_models_above_the_limit_as_other() {
    let counters = LookupCounters::default();
    for i in 0..MAX_LABEL_VALUES + 5 {
        counters.record(Some(&format!("m{i}")), LookupOutcome::refused_by(Gate::NoMatch), Duration::ZERO);
    }
    let metrics = Arc::new(Metrics { lookups: counters, ..Default::default() });
    let first = render(&metrics);
    assert_line(
        &first,
        "inferencecache_lookup_route_calls_total{model=\"other\",reason_code=\"NO_HINT\",hint_used=\"false\"} 5",
    );
    // The index holds only "m", so that the scrape removed the others.
    metrics.lookups.record(Some("new"), LookupOutcome::refused_by(Gate::NoMatch), Duration::ZERO);
    assert!(render(&metrics).contains("model=\"new\""));
}

/// Distinct values of a label on a page.
fn label_values<'p>(page: &'p str, label: &str) -> BTreeSet<&'p str> {
    let start = format!("{label}=\"");
    page.lines().filter_map(|line| line.split_once(&start)?.1.split('"').next()).collect()
}

#[test]
fn limits_the_series_of_100_000_invented_models_and_tenants() {
    const INVENTED: u64 = 100_000;
    let mut index = Index::new(1);
    let metrics = Arc::new(Metrics::default());
    let (mut scratch, rank) = (LookupScratch::default(), RankConfig::default());
    let lookup = |view: &View, scratch: &mut LookupScratch, name: &str| {
        let request = LookupRequest::<&[u8]> {
            tenant: name,
            model: name,
            scheme: "s",
            adapter: "",
            prefix_hash: b"h",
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
        let answer = view.lookup(&request, 1, &rank, scratch);
        let hint_used = !answer.scores.is_empty();
        let outcome = LookupOutcome { reason: answer.reason, gate: answer.gate, hint_used };
        metrics.lookups.record(view.has_model(name).then_some(name), outcome, Duration::ZERO);
    };
    let names: Vec<String> = (0..INVENTED).map(|n| format!("invented-{n}")).collect();

    // Lookups of models that the index does not hold: one series.
    let view = index.view();
    names.iter().for_each(|name| lookup(&view, &mut scratch, name));
    let shown = render(&metrics);
    assert_eq!(label_values(&shown, "model"), BTreeSet::from(["m", OTHER]));
    let calls = "inferencecache_lookup_route_calls_total{model=\"other\",reason_code=\"NO_HINT\",hint_used=\"false\"}";
    assert_line(&shown, &format!("{calls} {INVENTED}"));

    // The index holds each model under its own tenant: as many series as the limit allows.
    let batches = names.chunks(1_000).enumerate().map(|(n, names)| {
        let singles = || [(&b"h"[..], 1)].into_iter().collect();
        let entry = || EntryGroup { singles: singles(), chain: None, tier: 1, adapter: "".into() };
        let update = |name: &String| Update {
            replica: "r".into(),
            tenant: name.clone(),
            model: name.clone(),
            scheme: "s".into(),
            timestamp_us: 0,
            entries: vec![entry()],
            stats: None,
        };
        let deltas = names.iter().map(|name| Delta::Update(update(name))).collect();
        Batch { session: 1, sequence: n as u64 + 1, deltas }
    });
    for (n, batch) in batches.enumerate() {
        index.apply(n as u64 + 1, &StampedCommand { stamp_us: 1, command: Command::Deltas(vec![batch]) });
    }
    assert_eq!(index.totals().prefixes, INVENTED);
    names.iter().for_each(|name| lookup(&view, &mut scratch, name));
    let over_quota = names.iter().map(|name| (name.clone(), 1)).collect();
    let evicted = EvictionCounts { over_quota, ..Default::default() };
    let scrape = move || Scrape {
        engines_with_stats: 0,
        engine_statuses: Vec::new(),
        status: NodeStatus::default(),
        writes: WriteMetrics { evictions: evicted.clone(), ..Default::default() },
        findings: Vec::new(),
        index: view.status(),
        models: model_labels::read_models(&view),
        is_known_tenant: Box::new({
            let view = view.clone();
            move |tenant| view.has_tenant(tenant)
        }),
        engine_loads: EngineLoads::new(),
        unplaced_shares: UnplacedShares::new(),
        process: None,
        credentials: Arc::default(),
    };
    let registry = registry_of(NodeCollector { metrics, scrape: Box::new(scrape) });
    for _ in 0..2 {
        let mut shown = String::new();
        prometheus_text::encode(&mut shown, &registry).unwrap();
        // The models listed, the models recorded, and "other".
        assert!(label_values(&shown, "model").len() <= 2 * MAX_LABEL_VALUES + 1);
        assert_eq!(label_values(&shown, "tenant_id").len(), MAX_LABEL_VALUES + 1);
        let index_entries = shown.lines().filter(|line| line.starts_with("inferencecache_index_entries{")).count();
        assert_eq!(index_entries, MAX_LABEL_VALUES);
        assert!(shown.lines().count() < 25 * MAX_LABEL_VALUES, "{} lines", shown.lines().count());
    }
}

#[test]
fn counts_a_model_with_a_long_name_as_other() {
    let metrics = Arc::new(Metrics::default());
    metrics.lookups.record(Some(&"x".repeat(MAX_LABEL_BYTES + 1)), MATCH, Duration::ZERO);
    assert_eq!(label_values(&render(&metrics), "model"), BTreeSet::from(["m", OTHER]));
}
