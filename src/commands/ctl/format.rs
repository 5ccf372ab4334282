//! Formats responses of the admin service as text and as JSON. Ids are strings in JSON, because many programs read
//! numbers as doubles, which have only 53 bits of precision.

use crate::print::pretty_json;
use crate::table::escape;
use prefixd_proto::admin::{DigestResponse, MemberStatus, PoolPolicy, StatusResponse, SweepResponse};
use prefixd_proto::finding::Finding;
use prefixd_proto::json::hex;
use prefixd_raft::UNKNOWN_STALE_MS;
use prefixd_server::advice::summary::StatusSummary;
use prefixd_server::http::overview::member_role;
use serde_json::{Value, json};
use std::fmt::Write;

/// Formats the status of a node as text. `current`: the members with their own answers, to mark those that don't answer.
pub(super) fn status(s: &StatusResponse, current: &[MemberStatus], findings: &[Finding]) -> String {
    let mut out = String::new();
    let mut line = |name: &str, text: String| {
        let _ = writeln!(out, "{name:<10}{}", escape(&text));
    };
    let starts = if s.incarnation == 1 { "started once".into() } else { format!("started {} times", s.incarnation) };
    line("node", format!("{} (id {}, {starts}, release {})", s.node_name, id(s.node_id), s.release));
    let cluster = if s.cluster_id.is_empty() { "none yet".into() } else { hex(&s.cluster_id) };
    line("cluster", format!("{cluster}, feature level {}", s.feature_level));
    line("role", format!("{}, term {}", s.role, s.term));
    line("leader", s.leader.map_or_else(|| "unknown".into(), |id| name_and_id(&s.members, id)));
    line("ready", readiness(s));
    if let Some(stale_ms) = s.stale_ms {
        line("staleness", staleness(stale_ms));
    }
    let (last, committed, applied) = (s.last_log_index, s.committed_index, s.applied_index);
    line("log", format!("last {last}, committed {committed}, applied {applied}; {} on disk", bytes(s.log_bytes)));
    line("snapshot", snapshot(s));
    line("index", format!("{} entries, {} prefixes, {}", s.entries, s.prefixes, bytes(s.index_bytes)));
    line("digest", format!("{} at index {applied}", hex(&s.digest)));
    line("clock", clock(s));
    for PoolPolicy { pool, policy, is_compared } in policies(s) {
        let occasion = if *is_compared { ", in the current period of a comparison" } else { "" };
        line("routing", format!("{policy} in the pool {pool}{occasion}"));
    }
    for finding in findings {
        line("finding", format!("{} ({}): {finding}", finding.code.name, finding.severity.as_str()));
    }
    out.push_str("members\n");
    members(&mut out, s, current);
    out.truncate(out.trim_end().len());
    out
}

fn policies(s: &StatusResponse) -> &[PoolPolicy] {
    s.engines.as_ref().map(|engines| engines.policies.as_slice()).unwrap_or_default()
}

fn clock(s: &StatusResponse) -> String {
    if s.cluster_time_us == 0 {
        return "cluster time is unknown".into();
    }
    let offset_ms = (i128::from(s.wall_us) - i128::from(s.cluster_time_us)) / 1_000;
    format!("offset {offset_ms:+} ms from cluster time")
}

fn readiness(s: &StatusResponse) -> String {
    match (s.ready, s.unready_reason.as_str()) {
        (true, "") => "yes".into(),
        (true, warning) => format!("yes, but {warning}"),
        (false, reason) => format!("no: {reason}"),
    }
}

fn staleness(stale_ms: u64) -> String {
    if stale_ms >= UNKNOWN_STALE_MS {
        return "unknown: the node has not caught up since it started".into();
    }
    format!("{stale_ms} ms")
}

fn snapshot(s: &StatusResponse) -> String {
    match s.snapshot_index {
        0 => "none".into(),
        index => format!("at index {index}, {} on disk; log purged up to {}", bytes(s.snapshot_bytes), s.purged_index),
    }
}

fn members(out: &mut String, s: &StatusResponse, current: &[MemberStatus]) {
    let name_width = s.members.iter().map(|m| m.name.len()).max().unwrap_or(0).max(4);
    let addr_width = s.members.iter().map(|m| m.node_addr.len()).max().unwrap_or(0).max(7);
    let _ = writeln!(out, "  {:name_width$}  {:addr_width$}  {:>16}  {:8}  lag", "name", "address", "id", "role");
    for m in &s.members {
        let (role, lag) = (member_role(m, s.leader), m.lag.map_or_else(|| "-".into(), |lag| lag.to_string()));
        let (name, addr, id) = (&m.name, &m.node_addr, id(m.node_id));
        let mark = match current.iter().find(|member| member.node_id == m.node_id) {
            Some(now) if !now.wrong_disk.is_empty() => format!("  {}", now.wrong_disk),
            Some(now) if now.ready.is_none() => "  no response".into(),
            Some(now) if now.low_disk_space => "  low on disk space".into(),
            _ => String::new(),
        };
        let _ = writeln!(out, "  {name:name_width$}  {addr:addr_width$}  {id}  {role:8}  {lag}{mark}");
    }
}

/// Formats the status of a node as JSON.
pub(super) fn status_json(s: &StatusResponse, verdict: &StatusSummary) -> String {
    let policy = |of: &PoolPolicy| json!({"pool": of.pool, "policy": of.policy, "is_compared": of.is_compared});
    let routing: Vec<Value> = policies(s).iter().map(policy).collect();
    pretty_json(&json!({
        "verdict": verdict.to_string(), "findings": verdict.findings(), "routing": routing,
        "node_name": s.node_name, "node_id": id(s.node_id), "incarnation": s.incarnation, "start_id": id(s.start_id),
        "release": s.release,
        "cluster_id": hex(&s.cluster_id), "feature_level": s.feature_level,
        "role": s.role, "term": s.term, "leader": s.leader.map(id),
        "ready": s.ready, "unready_reason": s.unready_reason, "stale_ms": s.stale_ms,
        "last_log_index": s.last_log_index, "committed_index": s.committed_index, "applied_index": s.applied_index,
        "snapshot_index": s.snapshot_index, "purged_index": s.purged_index,
        "entries": s.entries, "prefixes": s.prefixes, "index_bytes": s.index_bytes,
        "log_bytes": s.log_bytes, "snapshot_bytes": s.snapshot_bytes, "digest": hex(&s.digest),
        "cluster_time_us": s.cluster_time_us, "wall_us": s.wall_us, "members": members_json(&s.members),
    }))
}

/// Formats members as JSON; unknown values are null.
pub(super) fn members_json(members: &[MemberStatus]) -> Vec<Value> {
    let member = |m: &MemberStatus| {
        let release = Some(&m.release).filter(|release| !release.is_empty());
        json!({
            "node_id": id(m.node_id), "name": m.name, "node_addr": m.node_addr, "voter": m.voter, "lag": m.lag,
            "heard_ms": m.heard_ms, "release": release, "feature_max": m.feature_max, "ready": m.ready,
            "resident_bytes": m.resident_bytes, "low_disk_space": m.low_disk_space,
            "stale_ms": m.stale_ms, "write_time_us": m.write_time_us, "write_pending_us": m.write_pending_us,
            "cannot_call": m.cannot_call, "unreachable": m.unreachable,
            "wrong_disk": Some(&m.wrong_disk).filter(|what| !what.is_empty()),
        })
    };
    members.iter().map(member).collect()
}

/// Formats a digest.
pub(super) fn digest(d: &DigestResponse, as_json: bool) -> String {
    if as_json {
        return pretty_json(&json!({"index": d.index, "digest": hex(&d.digest)}));
    }
    format!("{} at index {}", hex(&d.digest), d.index)
}

/// Formats the result of a sweep.
pub(super) fn sweep(s: &SweepResponse, as_json: bool) -> String {
    if as_json {
        return pretty_json(&json!({"entries_removed": s.entries_removed, "sweeps": s.sweeps}));
    }
    format!("removed {} expired entries (steps: {})", s.entries_removed, s.sweeps)
}

fn name_and_id(members: &[MemberStatus], node_id: u64) -> String {
    let name = members.iter().find(|m| m.node_id == node_id).map_or("", |m| m.name.as_str());
    format!("{name} (id {})", id(node_id)).trim_start().to_owned()
}

/// Formats a node id as `prefixd ctl` accepts it.
pub(super) fn id(node_id: u64) -> String {
    format!("{node_id:016x}")
}

pub(crate) fn bytes(n: u64) -> String {
    const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
    let mut value = n as f64;
    let mut shown = None;
    for unit in UNITS {
        if value < 1_024.0 {
            break;
        }
        value /= 1_024.0;
        shown = Some(unit);
    }
    shown.map_or_else(|| format!("{n} bytes"), |unit| format!("{value:.1} {unit}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_proto::finding::Severity;
    use prefixd_raft::finding_codes::INDEX_FULL;

    fn sample() -> StatusResponse {
        let member = |name: &str, id, voter, lag| MemberStatus {
            node_id: id,
            name: name.into(),
            node_addr: format!("{name}:9091"),
            voter,
            lag,
            ..Default::default()
        };
        StatusResponse {
            node_name: "n0".into(),
            node_id: 7,
            incarnation: 1,
            cluster_id: vec![0xab; 16],
            role: "leader".into(),
            term: 3,
            leader: Some(7),
            members: vec![
                member("n0", 7, true, Some(0)),
                member("node-1", 8, true, Some(5)),
                member("n2", 9, false, None),
            ],
            last_log_index: 12,
            log_bytes: 3 << 19,
            digest: vec![1; 16],
            ready: true,
            stale_ms: Some(120),
            cluster_time_us: 1_000,
            wall_us: 6_000,
            ..Default::default()
        }
    }

    #[test]
    fn text_shows_the_node_and_its_cluster() {
        let silent = MemberStatus { node_id: sample().members[0].node_id, ..Default::default() };
        let finding = Finding::new(Severity::Degraded, INDEX_FULL, "the index is full", "enlarge it");
        let text = status(&sample(), &[silent], &[finding]);
        assert_eq!(text.matches("no response").count(), 1, "{text}");
        for part in [
            "node      n0 (id 0000000000000007, started once",
            "leader    n0 (id 0000000000000007)",
            "ready     yes",
            "staleness 120 ms",
            "1.5 MiB on disk",
            "snapshot  none",
            "clock     offset +5 ms",
            "finding   index_full (degraded): the index is full; enlarge it",
        ] {
            assert!(text.contains(part), "{part} in\n{text}");
        }
        let rows: Vec<&str> = text.lines().skip_while(|l| *l != "members").skip(2).collect();
        assert_eq!(rows.len(), 3);
        assert!(rows.iter().zip(["leader", "voter", "learner"]).all(|(row, role)| row.contains(role)), "{text}");
        assert!(rows.last().is_some_and(|row| row.ends_with('-')));
    }

    #[test]
    fn json_has_ids_as_strings() {
        let mut status = sample();
        status.members[1].node_id = u64::MAX;
        let value: Value = serde_json::from_str(&status_json(&status, &StatusSummary::loading())).unwrap();
        assert_eq!(value["findings"][0]["code"], "node_starting");
        assert_eq!(value["cluster_id"].as_str().map(str::len), Some(32));
        assert_eq!((&value["node_id"], &value["leader"]), (&json!("0000000000000007"), &json!("0000000000000007")));
        assert_eq!(
            (&value["members"][1]["node_id"], &value["members"][1]["lag"]),
            (&json!("ffffffffffffffff"), &json!(5))
        );
        assert!(value["members"][2]["lag"].is_null());
    }
}
