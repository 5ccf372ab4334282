//! `prefixd restore`: creates the data directory of a new one-node cluster from a backup. Works offline, and never
//! changes a directory that isn't empty.

use crate::print;
use anyhow::Result;
use prefixd_net::escape::shell_word;
use prefixd_raft::backup::{BackupAge, Ids, Restored, restore};
use prefixd_server::config::parse;
use prefixd_server::time_format::duration;
use prefixd_storage::keeping_owner;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Creates a new single-node cluster from a backup, in an empty data directory. The command does not contact any node. \
If the nodes can start, use `prefixd ctl restore` instead.

Afterwards, start the node with `prefixd serve`. To add more nodes, start them with empty data directories and \
--bootstrap=never. The new cluster has a new id, so it rejects nodes that still have data of the original cluster.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd restore nightly.pfbk --data-dir /data --node-name n0";

/// Flags of `prefixd restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The backup file
    file: PathBuf,
    /// Data directory of the new cluster's first node; must be empty or absent
    #[arg(long, value_name = "DIR", env = "PREFIXD_DATA_DIR")]
    data_dir: PathBuf,
    /// Name of the new cluster's first node; pass the same name to `prefixd serve`
    #[arg(long, value_name = "NAME", default_value = "prefixd", env = "PREFIXD_NODE_NAME", value_parser = parse::argument(parse::member_name))]
    node_name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the subcommand.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let file = args.file.clone();
    let dir = args.data_dir.clone();
    let name = args.node_name.clone();
    let restored = write_offline(&args.data_dir, move || restore(&file, &dir, &name, Ids::random())).await??;
    print::line(&if args.json { to_json(&restored) } else { to_text(&args.data_dir, &restored) });
    Ok(ExitCode::SUCCESS)
}

/// Runs blocking work on the data directory of a stopped node. The files stay usable for the node's user after `sudo`.
pub(super) async fn write_offline<T: Send + 'static>(
    data_dir: &Path,
    write: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let data_dir = data_dir.to_owned();
    Ok(tokio::task::spawn_blocking(move || keeping_owner(&data_dir, write)).await??)
}

/// Describes the age of a backup, and how many of its `entries` have expired since.
pub(super) fn describe_age(backup_age: BackupAge, entries: u64) -> String {
    format!("{}; {} of its {entries} entries have expired", duration(backup_age.age_us), backup_age.expired_entries)
}

fn to_text(dir: &Path, restored: &Restored) -> String {
    let Restored { header, cluster_id, node_id, node_name, digest, backup_age } = restored;
    let dir = shell_word(dir.display());
    let age = describe_age(*backup_age, header.entries);
    format!(
        "restored {} entries (log index {}) into {dir}\n\
         age       {age}\n\
         digest    {digest:032x}, same as the backup\n\
         cluster   {cluster_id:032x} (new); nodes of the old cluster {:032x} can't join it\n\
         member    {node_name} (id {node_id:016x})\n\
         next      prefixd serve --node-name={node_name} --data-dir={dir}, with your other flags\n\
         \x20         then start the other nodes with empty data directories and --bootstrap=never: they join",
        header.entries.saturating_sub(backup_age.expired_entries),
        header.last.index,
        header.cluster_id
    )
}

fn to_json(restored: &Restored) -> String {
    let Restored { header, cluster_id, node_id, node_name, digest, backup_age } = restored;
    print::pretty_json(&json!({
        "entries": header.entries, "term": header.last.term, "log_index": header.last.index,
        "digest": format!("{digest:032x}"), "cluster_id": format!("{cluster_id:032x}"),
        "backup_cluster_id": format!("{:032x}", header.cluster_id), "node_id": format!("{node_id:016x}"),
        "node_name": node_name, "age_us": backup_age.age_us, "expired_entries": backup_age.expired_entries,
    }))
}
