//! `prefixd backup`: verifies and describes backup files. Works offline and changes nothing.

use crate::{print, table};
use anyhow::Result;
use clap::Subcommand;
use prefixd_net::error_chain;
use prefixd_raft::Member;
use prefixd_raft::backup::{Contents, verify};
use prefixd_server::time_format::rfc3339;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Flags of `prefixd backup`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Read a whole backup file and verify its checksums and its digest
    Verify {
        /// The backup file
        file: PathBuf,
    },
    /// Verify a backup file and summarize its contents
    Inspect {
        /// The backup file
        file: PathBuf,
    },
}

/// Runs the subcommand.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let (Action::Verify { file } | Action::Inspect { file }) = &args.action;
    let path = file.clone();
    let contents = match tokio::task::spawn_blocking(move || verify(&path)).await? {
        Ok(contents) => contents,
        Err(error) if args.json => {
            let verdict = json!({"file": file.display().to_string(), "good": false, "reason": error_chain(&error)});
            print::line(&print::pretty_json(&verdict));
            return Ok(ExitCode::FAILURE);
        }
        Err(error) => return Err(error.into()),
    };
    print::line(&match &args.action {
        _ if args.json => to_json(file, &contents),
        Action::Verify { .. } => format!("{}: good", summary(file, &contents)),
        Action::Inspect { .. } => describe(file, &contents),
    });
    Ok(ExitCode::SUCCESS)
}

/// Describes a backup in one line.
pub(crate) fn summary(file: &Path, contents: &Contents) -> String {
    let Contents { header, end, .. } = contents;
    format!(
        "{}: {} entries at log index {} of cluster {:032x}, digest {:032x}, {} bytes",
        file.display(),
        header.entries,
        header.last.index,
        header.cluster_id,
        header.digest,
        end.file_bytes
    )
}

fn bytes_per_entry(contents: &Contents) -> f64 {
    contents.end.file_bytes as f64 / contents.header.entries.max(1) as f64
}

fn describe(file: &Path, contents: &Contents) -> String {
    let Contents { header, end, members, policies, quotas, tenants } = contents;
    let members: Vec<String> = members
        .iter()
        .map(|Member { name, node_id, voter, .. }| {
            format!("{name} ({node_id:016x}{})", if *voter { "" } else { ", learner" })
        })
        .collect();
    let rows = [
        ("file", file.display().to_string()),
        ("taken at", format!("{} by {}, release {}", rfc3339(header.taken_at_us), header.node_name, header.release)),
        ("cluster", format!("{:032x}, feature level {}", header.cluster_id, header.feature_level)),
        ("members", members.join(", ")),
        ("log", format!("index {}, term {}", header.last.index, header.last.term)),
        ("time", format!("{} (cluster time)", rfc3339(header.time_us))),
        ("digest", format!("{:032x}", header.digest)),
        (
            "index",
            format!("{} entries, {} prefixes, {} dead entries", header.entries, header.prefixes, header.dead_entries),
        ),
        ("other", format!("{} stats rows, {} sessions", header.stats_rows, header.sessions)),
        ("policy", format!("{policies} policies, {quotas} quotas")),
        (
            "size",
            format!(
                "{} bytes, {:.1} per entry; {} records in {} chunks",
                end.file_bytes,
                bytes_per_entry(contents),
                end.records,
                end.chunks
            ),
        ),
    ];
    let mut text: String = rows.iter().map(|(name, value)| format!("{name:<10}{value}\n")).collect();
    let head = ["tenant", "entries", "stats rows"].map(str::to_owned);
    let tenants =
        tenants.iter().map(|(name, held)| [name.clone(), held.entries.to_string(), held.stats_rows.to_string()]);
    text.push_str(&table::render(&std::iter::once(head).chain(tenants).collect::<Vec<_>>()));
    text.truncate(text.trim_end().len());
    text
}

/// Returns all details of a backup as JSON.
pub(crate) fn to_json(file: &Path, contents: &Contents) -> String {
    let Contents { header, end, members, policies, quotas, tenants } = contents;
    let members: Vec<_> = members
        .iter()
        .map(|Member { name, node_id, voter, .. }| json!({"name": name, "node_id": format!("{node_id:016x}"), "voter": voter}))
        .collect();
    let tenants: Vec<_> = tenants
        .iter()
        .map(|(name, held)| json!({"tenant": name, "entries": held.entries, "stats_rows": held.stats_rows}))
        .collect();
    print::pretty_json(&json!({
        "file": file.display().to_string(), "good": true, "format_version": prefixd_storage::backup::FORMAT_VERSION,
        "cluster_id": format!("{:032x}", header.cluster_id), "members": members,
        "term": header.last.term, "log_index": header.last.index, "digest": format!("{:032x}", header.digest),
        "cluster_time_us": header.time_us, "taken_at_us": header.taken_at_us, "node_name": header.node_name,
        "release": header.release, "feature_level": header.feature_level,
        "entries": header.entries, "prefixes": header.prefixes, "dead_entries": header.dead_entries,
        "stats_rows": header.stats_rows, "sessions": header.sessions, "policies": policies, "quotas": quotas,
        "tenants": tenants, "chunks": end.chunks, "records": end.records, "raw_bytes": end.raw_bytes,
        "file_bytes": end.file_bytes, "checksum": format!("{:032x}", end.checksum),
        "bytes_an_entry": bytes_per_entry(contents),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_raft::backup::TenantContents;
    use prefixd_storage::{BackupEnd, BackupHeader, LogPos};
    use std::collections::BTreeMap;

    fn contents() -> Contents {
        Contents {
            header: BackupHeader {
                cluster_id: 0xab,
                last: LogPos { term: 3, index: 77 },
                membership: Vec::new(),
                digest: 0xd1,
                time_us: 1_700_000_000_000_000,
                taken_at_us: 1_700_000_001_000_000,
                feature_level: 1,
                entries: 1_000,
                prefixes: 900,
                dead_entries: 5,
                stats_rows: 2,
                sessions: 16,
                node_name: "n1".into(),
                release: "0.1.0".into(),
            },
            end: BackupEnd { chunks: 1, records: 4, raw_bytes: 10_000, file_bytes: 9_500, checksum: 7 },
            members: vec![
                Member { name: "n0".into(), node_id: 1, addr: String::new(), voter: true },
                Member { name: "n1".into(), node_id: 2, addr: String::new(), voter: false },
            ],
            policies: 1,
            quotas: 0,
            tenants: BTreeMap::from([("acme".into(), TenantContents { entries: 1_000, stats_rows: 2 })]),
        }
    }

    #[test]
    fn describes_a_backup() {
        let text = describe(Path::new("nightly.pfbk"), &contents());
        for part in [
            "cluster   000000000000000000000000000000ab",
            "members   n0 (0000000000000001), n1 (0000000000000002, learner)",
            "log       index 77, term 3",
            "taken at  2023-11-14T22:13:21Z by n1",
            "9500 bytes, 9.5 per entry",
            "acme       1000           2",
        ] {
            assert!(text.contains(part), "{part} in\n{text}");
        }
        assert!(summary(Path::new("nightly.pfbk"), &contents()).contains("1000 entries at log index 77"));
    }

    #[test]
    fn json_has_every_number() {
        let value: serde_json::Value = serde_json::from_str(&to_json(Path::new("b"), &contents())).unwrap();
        assert_eq!(value["digest"].as_str().map(str::len), Some(32));
        assert_eq!((value["log_index"].as_u64(), value["bytes_an_entry"].as_f64()), (Some(77), Some(9.5)));
        assert_eq!(value["tenants"][0]["entries"], 1_000);
        assert_eq!(value["members"][1]["node_id"], "0000000000000002");
    }
}
