//! Formats the status of a node as text and as JSON. Ids are strings in JSON, because many programs read
//! numbers as doubles, which have only 53 bits of precision.

use crate::table::escape;
use prefixd_proto::admin::{MemberStatus, PoolPolicy, StatusResponse};
use prefixd_proto::finding::Finding;
use prefixd_proto::json::hex;
use prefixd_raft::UNKNOWN_STALE_MS;
use prefixd_server::advice::summary::StatusSummary;
use serde_json::{Value, json};
use std::fmt::Write;

/// Formats the status of a node as text.
pub(super) fn status(status: &StatusResponse, findings: &[Finding]) -> String {
    let mut out = String::new();
    let mut line = |name: &str, text: String| {
        let _ = writeln!(out, "{name:<10}{}", escape(&text));
    };
    let starts =
        if status.incarnation == 1 { "started once".into() } else { format!("started {} times", status.incarnation) };
    line("node", format!("{} (id {}, {starts}, release {})", status.node_name, id(status.node_id), status.release));
    let cluster = if status.cluster_id.is_empty() { "none yet".into() } else { hex(&status.cluster_id) };
    line("cluster", format!("{cluster}, feature level {}", status.feature_level));
    line("role", format!("{}, term {}", status.role, status.term));
    line("leader", status.leader.map_or_else(|| "unknown".into(), |id| name_and_id(&status.members, id)));
    line("ready", readiness(status));
    line("staleness", staleness(status.stale_ms));
    let last = status.last_log_index;
    let committed = status.committed_index;
    let applied = status.applied_index;
    line("log", format!("last {last}, committed {committed}, applied {applied}; {} on disk", bytes(status.log_bytes)));
    line("snapshot", snapshot(status));
    line("index", format!("{} entries, {} prefixes, {}", status.entries, status.prefixes, bytes(status.index_bytes)));
    line("digest", format!("{} at index {applied}", hex(&status.digest)));
    line("clock", clock(status));
    for PoolPolicy { pool, policy, is_compared } in policies(status) {
        let occasion = if *is_compared { ", in the current period of a comparison" } else { "" };
        line("routing", format!("{policy} in the pool {pool}{occasion}"));
    }
    out + &finding_lines(findings)
}

/// Formats one line for each finding.
pub(super) fn finding_lines(findings: &[Finding]) -> String {
    let mut out = String::new();
    for finding in findings {
        let text = format!("{} ({}): {finding}", finding.code.name, finding.severity.as_str());
        let _ = writeln!(out, "finding   {}", escape(&text));
    }
    out
}

fn policies(status: &StatusResponse) -> &[PoolPolicy] {
    status.engines.as_ref().map(|engines| engines.policies.as_slice()).unwrap_or_default()
}

fn clock(status: &StatusResponse) -> String {
    if status.cluster_time_us == 0 {
        return "cluster time is unknown".into();
    }
    let offset_ms = (i128::from(status.wall_us) - i128::from(status.cluster_time_us)) / 1_000;
    format!("offset {offset_ms:+} ms from cluster time")
}

fn readiness(status: &StatusResponse) -> String {
    match (status.ready, status.unready_reason.as_str()) {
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

fn snapshot(status: &StatusResponse) -> String {
    match status.snapshot_index {
        0 => "none".into(),
        index => format!(
            "at index {index}, {} on disk; log purged up to {}",
            bytes(status.snapshot_bytes),
            status.purged_index
        ),
    }
}

/// Formats the status of a node as JSON.
pub(super) fn status_json(status: &StatusResponse, verdict: &StatusSummary) -> Value {
    let mut json = json!(status);
    json["verdict"] = json!(verdict.to_string());
    json["findings"] = json!(verdict.findings());
    json["routing"] = json!(policies(status));
    json["node_id"] = json!(id(status.node_id));
    json["start_id"] = json!(id(status.start_id));
    json["leader"] = json!(status.leader.map(id));
    json["cluster_id"] = json!(hex(&status.cluster_id));
    json["digest"] = json!(hex(&status.digest));
    json["members"] = json!(members_json(&status.members));
    json
}

/// Formats members as JSON; unknown values are null.
pub(super) fn members_json(members: &[MemberStatus]) -> Vec<Value> {
    let to_json = |member: &MemberStatus| {
        let mut json = json!(member);
        json["node_id"] = json!(id(member.node_id));
        json["release"] = json!(Some(&member.release).filter(|release| !release.is_empty()));
        json["wrong_disk"] = json!(Some(&member.wrong_disk).filter(|what| !what.is_empty()));
        json
    };
    members.iter().map(to_json).collect()
}

fn name_and_id(members: &[MemberStatus], node_id: u64) -> String {
    let name = members.iter().find(|member| member.node_id == node_id).map_or("", |member| member.name.as_str());
    format!("{name} (id {})", id(node_id)).trim_start().to_owned()
}

/// Formats a node id as `prefixd ctl` accepts it.
pub(super) fn id(node_id: u64) -> String {
    format!("{node_id:016x}")
}

/// Formats a size in the largest binary unit that it reaches, as in "1.5 MiB".
pub(crate) fn bytes(size: u64) -> String {
    const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
    let mut value = size as f64;
    let mut shown = None;
    for unit in UNITS {
        if value < 1_024.0 {
            break;
        }
        value /= 1_024.0;
        shown = Some(unit);
    }
    shown.map_or_else(|| format!("{size} bytes"), |unit| format!("{value:.1} {unit}"))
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
            stale_ms: 120,
            cluster_time_us: 1_000,
            wall_us: 6_000,
            ..Default::default()
        }
    }

    #[test]
    fn text_shows_the_node_and_its_cluster() {
        let finding = Finding::new(Severity::Degraded, INDEX_FULL, "the index is full", "enlarge it");
        let text = status(&sample(), &[finding]);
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
    }

    #[test]
    fn json_has_ids_as_strings() {
        let mut status = sample();
        status.members[1].node_id = u64::MAX;
        let value = status_json(&status, &StatusSummary::loading());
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
