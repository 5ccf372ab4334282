//! `prefixd ctl replicas`: lists the engines by tenant and model.

use crate::table::{escape, known};
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{ListReplicasRequest, ListReplicasResponse, Replica, TenantModel};
use prefixd_proto::inferencecache::RegisteredReplica;
use prefixd_proto::inferencecache::registered_replica::{Role, State};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Write;
use tonic::Status;
use tonic::transport::Channel;

/// Time for which an engine that has left is in the table, in microseconds.
const LEAVING_SHOWN_US: i64 = 60_000_000;

const HEADER: [&str; 11] = [
    "replica",
    "state",
    "engine",
    "block",
    "report",
    "hit rate",
    "pressure",
    "running",
    "waiting",
    "kv usage",
    "kv capacity",
];

/// The replicas of each tenant and model.
type Lists = Vec<(TenantModel, ListReplicasResponse)>;

/// Reads the replicas of a tenant and a model. `None` stands for all.
pub(super) async fn read(
    mut node: AdminClient<Channel>,
    tenant: Option<&str>,
    model: Option<&str>,
) -> Result<Lists, Status> {
    let mut names = match (tenant, model) {
        (Some(tenant), Some(model)) => vec![TenantModel { tenant: tenant.into(), model: model.into() }],
        _ => node.list_replicas(ListReplicasRequest::default()).await?.into_inner().reported,
    };
    names.retain(|name| {
        tenant.is_none_or(|tenant| name.tenant == tenant) && model.is_none_or(|model| name.model == model)
    });
    let mut lists = Lists::new();
    for name in names {
        let request = ListReplicasRequest { tenant: name.tenant.clone(), model: name.model.clone() };
        lists.push((name, node.list_replicas(request).await?.into_inner()));
    }
    Ok(lists)
}

/// A replica with what is known of it: its registration, its stats, or both.
#[derive(Default)]
struct Row<'a> {
    registered: Option<&'a RegisteredReplica>,
    stats: Option<&'a Replica>,
}

impl Row<'_> {
    /// Returns a cell for each column of [`HEADER`]. `now_us` is the cluster time.
    fn cells(&self, name: &str, now_us: i64) -> [String; HEADER.len()] {
        let Self { registered, stats } = *self;
        let report_age_s = registered.map(|replica| (now_us - replica.last_report_us).max(0) / 1_000_000);
        [
            escape(name),
            known(registered.map(state)),
            known(registered.map(|replica| escape(&format!("{} {}", replica.engine, replica.engine_version)))),
            known(registered.map(|replica| replica.block_tokens)),
            known(report_age_s.map(|seconds| format!("{seconds}s"))),
            fraction(stats.map(|stats| stats.hit_rate)),
            fraction(stats.map(|stats| stats.pressure)),
            known(stats.and_then(|stats| stats.running_requests)),
            known(stats.and_then(|stats| stats.waiting_requests)),
            fraction(stats.and_then(|stats| stats.kv_usage)),
            known(stats.and_then(|stats| stats.kv_capacity_tokens)),
        ]
    }
}

/// Joins the registrations and the stats by replica id.
fn rows(list: &ListReplicasResponse) -> BTreeMap<&str, Row<'_>> {
    let mut rows: BTreeMap<&str, Row<'_>> = BTreeMap::new();
    for replica in &list.registered {
        rows.entry(&replica.replica_id).or_default().registered = Some(replica);
    }
    for replica in &list.replicas {
        rows.entry(&replica.name).or_default().stats = Some(replica);
    }
    rows
}

/// Formats a table for each tenant and model.
pub(super) fn text(lists: &Lists) -> String {
    let tables = lists.iter().filter(|(_, list)| !rows(list).is_empty() || !list.without_events.is_empty());
    let tables: Vec<_> = tables
        .map(|(name, list)| format!("tenant {:?}, model {:?}\n{}", name.tenant, name.model, table(list)))
        .collect();
    if tables.is_empty() {
        return "no such replica is registered or has reported stats. Run `prefixd ctl status` for advice".into();
    }
    tables.join("\n\n")
}

/// Formats a list as a table; unknown values are dashes.
fn table(list: &ListReplicasResponse) -> String {
    let mut rows = rows(list);
    let has_left = |replica: &RegisteredReplica| {
        replica.state() == State::Leaving && list.time_us - replica.last_report_us > LEAVING_SHOWN_US
    };
    let left = rows.extract_if(.., |_, row| row.registered.is_some_and(has_left)).count();
    let names = rows.keys().copied().chain(list.without_events.iter().map(|replica| &*replica.name));
    let width = names.map(str::len).max().unwrap_or(0).max("replica".len());
    let mut out = format_row(&HEADER.map(str::to_owned), width);
    for (name, row) in &rows {
        out += &format_row(&row.cells(name, list.time_us), width);
    }
    for replica in &list.without_events {
        let state = if matches!(&*replica.condition, "healthy" | "unknown") { "active" } else { "down" };
        let cells = [
            escape(&replica.name),
            state.into(),
            "no events".into(),
            "-".into(),
            "-".into(),
            fraction(replica.hit_rate),
            "-".into(),
            known(replica.running_requests),
            known(replica.waiting_requests),
            fraction(replica.kv_usage),
            known(replica.kv_capacity_tokens),
        ];
        out += &format_row(&cells, width);
    }
    out.truncate(out.trim_end().len());
    if left > 0 {
        let _ = write!(out, "\nand {left} that left more than a minute ago");
    }
    for replica in list.registered.iter().filter(|replica| !replica.conflict.is_empty()) {
        let _ = write!(out, "\nCONFLICT: {}: {}", escape(&replica.replica_id), escape(&replica.conflict));
    }
    out
}

fn format_row(cells: &[String; HEADER.len()], name_width: usize) -> String {
    let [name, state, engine, numbers @ ..] = cells;
    let [_, _, _, titles @ ..] = HEADER;
    let mut line = format!("{name:name_width$}  {state:7}  {engine:16}");
    for (number, title) in numbers.iter().zip(titles) {
        line += &format!("  {number:>width$}", width = title.len());
    }
    line + "\n"
}

fn fraction(value: Option<f32>) -> String {
    known(value.map(|value| format!("{value:.2}")))
}

fn state(replica: &RegisteredReplica) -> &'static str {
    match replica.state() {
        State::Unspecified => "unknown",
        State::Active => "active",
        State::Silent => "silent",
        State::Leaving => "leaving",
    }
}

/// Formats the lists as JSON; unknown values are null.
pub(super) fn json(lists: &Lists) -> Value {
    let mut replicas = Vec::new();
    for (names, list) in lists {
        for (name, Row { registered, stats }) in rows(list) {
            replicas.push(json!({
                "tenant": names.tenant, "model": names.model,
                "name": name, "registration": registered.map(registration),
                "cache_memory_bytes": stats.map(|stats| stats.cache_memory_bytes),
                "hit_rate": stats.map(|stats| stats.hit_rate), "pressure": stats.map(|stats| stats.pressure),
                "running_requests": stats.and_then(|stats| stats.running_requests),
                "waiting_requests": stats.and_then(|stats| stats.waiting_requests),
                "kv_usage": stats.and_then(|stats| stats.kv_usage),
                "kv_capacity_tokens": stats.and_then(|stats| stats.kv_capacity_tokens),
            }));
        }
    }
    for (names, list) in lists {
        for replica in &list.without_events {
            replicas.push(json!({
                "tenant": names.tenant, "model": names.model, "name": replica.name, "registration": null,
                "condition": replica.condition, "cache_memory_bytes": null, "hit_rate": replica.hit_rate, "pressure": null,
                "running_requests": replica.running_requests, "waiting_requests": replica.waiting_requests,
                "kv_usage": replica.kv_usage, "kv_capacity_tokens": replica.kv_capacity_tokens,
            }));
        }
    }
    let prefixes: u64 = lists.iter().map(|(_, list)| list.prefixes).sum();
    json!({"replicas": replicas, "prefixes": prefixes})
}

fn registration(replica: &RegisteredReplica) -> Value {
    let role = match replica.role() {
        Role::Both => "both",
        Role::Prefill => "prefill",
        Role::Decode => "decode",
    };
    json!({
        "state": state(replica), "address": replica.address, "engine": replica.engine,
        "engine_version": replica.engine_version, "role": role, "data_parallel_rank": replica.data_parallel_rank,
        "bootstrap_port": replica.bootstrap_port, "block_tokens": replica.block_tokens,
        "hash_scheme": replica.hash_scheme, "adapters": replica.adapters,
        "registered_us": replica.registered_us, "last_report_us": replica.last_report_us,
        "conflict": Some(&replica.conflict).filter(|conflict| !conflict.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_registrations_and_stats_and_unknown_values_as_such() {
        let engine =
            Replica { name: "engine-1".into(), hit_rate: 0.5, running_requests: Some(7), ..Default::default() };
        let registered = RegisteredReplica {
            replica_id: "engine-2".into(),
            engine: "vllm".into(),
            engine_version: "0.32.0".into(),
            block_tokens: 16,
            last_report_us: 3_000_000,
            state: State::Silent as i32,
            conflict: "wrong block size".into(),
            ..Default::default()
        };
        let list = ListReplicasResponse {
            replicas: vec![engine],
            prefixes: 3,
            registered: vec![registered],
            time_us: 45_900_000,
            ..Default::default()
        };
        let shown = table(&list);
        let words = |line: usize| shown.lines().nth(line).unwrap().split_whitespace().collect::<Vec<_>>();
        assert_eq!(words(1), ["engine-1", "-", "-", "-", "-", "0.50", "0.00", "7", "-", "-", "-"]);
        assert_eq!(words(2), ["engine-2", "silent", "vllm", "0.32.0", "16", "42s", "-", "-", "-", "-", "-", "-"]);
        assert_eq!(shown.lines().nth(3), Some("CONFLICT: engine-2: wrong block size"));
        let shown = json(&vec![(TenantModel::default(), list)]);
        assert_eq!(shown["replicas"][0]["running_requests"], 7);
        assert!(shown["replicas"][0]["kv_usage"].is_null() && shown["prefixes"] == 3);
        assert_eq!(shown["replicas"][1]["registration"]["state"], "silent");
    }
}
