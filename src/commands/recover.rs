//! `prefixd recover`: creates a new one-node cluster from the data directory of a node whose cluster has lost its quorum
//! for good. Shows what would be lost, and changes nothing without --yes.

use super::restore::write_offline;
use crate::error::usage;
use crate::print;
use anyhow::{Result, anyhow, bail};
use clap::Parser;
use prefixd_net::escape::shell_word;
use prefixd_net::tls::ClientTls;
use prefixd_net::{FlagFile, IdentityFiles, client_config_from_files};
use prefixd_raft::recover::{DiskSummary, SurvivingDisk};
use prefixd_raft::{Peer, RecoveryAssessment};
use prefixd_server::config::parse;
use prefixd_storage::LogPos;
use serde_json::json;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Creates a new single-node cluster, with a new cluster id, from the data directory of a stopped node. Use this command \
when a majority of a cluster's data directories is permanently lost, and no surviving node can run `prefixd ctl recover`.

Every other voter must either respond or be listed in --lost. This check protects the data of voters that are only \
stopped or unreachable.

Without --yes, the command only prints what the data directory contains and what would be lost. If several data \
directories survive, recover the directory with the highest term, and among equal terms the highest last index. Data \
that exists only in other directories is lost.

A recovery is final. Once the recovered node runs, all other nodes of the old cluster move their files aside and join \
the new cluster, even if they have newer data.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  # n1 and n2 are destroyed. Show what the disk of n0 contains; changes nothing:
  prefixd recover --data-dir /data --peers n0=h0:9091,n1=h1:9091,n2=h2:9091 --lost n1,n2
  # Create the new cluster:
  prefixd recover --data-dir /data --peers n0=h0:9091,n1=h1:9091,n2=h2:9091 --lost n1,n2 --yes";

/// Flags of `prefixd recover`.
#[derive(Debug, Parser)]
pub struct Args {
    /// Data directory of a stopped node
    #[arg(long, value_name = "DIR", env = "PREFIXD_DATA_DIR")]
    data_dir: PathBuf,
    /// Node ports of the other members, to check whether they are alive [default: the addresses in the log]
    #[arg(long, value_name = "NAME=HOST:PORT,…", env = "PREFIXD_PEERS", value_delimiter = ',')]
    peers: Vec<String>,
    /// Nodes whose data directories are permanently lost
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    lost: Vec<String>,
    /// This node's certificate in PEM, if the node ports use mutual TLS
    #[arg(long, value_name = "FILE", env = "PREFIXD_NODE_TLS_CERT_FILE", requires_all = ["node_tls_key_file", "node_tls_ca_file"])]
    node_tls_cert_file: Option<PathBuf>,
    /// Private key of --node-tls-cert-file
    #[arg(long, value_name = "FILE", env = "PREFIXD_NODE_TLS_KEY_FILE", requires = "node_tls_cert_file")]
    node_tls_key_file: Option<PathBuf>,
    /// CA of all nodes' certificates
    #[arg(long, value_name = "FILE", env = "PREFIXD_NODE_TLS_CA_FILE", requires = "node_tls_cert_file")]
    node_tls_ca_file: Option<PathBuf>,
    /// Create the new cluster; without this flag, nothing is changed
    #[arg(long)]
    yes: bool,
    /// Create the new cluster even if the old cluster still has a quorum, which the new cluster then replaces
    #[arg(long, requires = "yes")]
    beside_a_living_cluster: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Args {
    fn peers(&self) -> Result<Vec<Peer>> {
        let items: Vec<&str> = self.peers.iter().map(|item| item.trim()).filter(|item| !item.is_empty()).collect();
        parse::peers(&items.join(",")).map_err(|expected| anyhow!("--peers: expected {expected}"))
    }

    /// Returns the TLS configuration for connections to other members; `None` without the flags.
    fn tls(&self) -> Result<Option<ClientTls>> {
        let files = (&self.node_tls_cert_file, &self.node_tls_key_file, &self.node_tls_ca_file);
        let (Some(cert), Some(key), Some(ca)) = files else { return Ok(None) };
        let file = |flag, path: &PathBuf| FlagFile { flag, path: path.clone() };
        let cert = file("node-tls-cert-file", cert);
        let key = file("node-tls-key-file", key);
        let config = client_config_from_files(&file("node-tls-ca-file", ca), Some(&IdentityFiles { cert, key }))?;
        Ok(Some(Arc::new(move || config.clone())))
    }
}

/// Runs the subcommand.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let peers = args.peers().map_err(usage)?;
    let tls = args.tls().map_err(usage)?;
    if !args.yes && prefixd_storage::needs_conversion(&args.data_dir) {
        bail!(
            "nothing was changed; this release must convert the directory to read it. Inspect it with the release that \
             wrote it, or run this again with --yes to convert and recover it"
        );
    }
    let data_dir = args.data_dir.clone();
    let disk = write_offline(&args.data_dir, move || SurvivingDisk::open(&data_dir)).await??;
    let summary = disk.summary();
    if !args.json {
        print::line(&describe(&summary));
    }
    let answers = disk.ask_members(&peers, &args.lost, tls).await?;
    let (assessment, confirmed) = match disk.assess(&answers) {
        RecoveryAssessment::Pointless(reason) => bail!(reason),
        RecoveryAssessment::Unsafe(reason) if !args.beside_a_living_cluster => bail!(reason),
        RecoveryAssessment::Unsafe(reason) => (reason, true),
        RecoveryAssessment::Lost(reason) => (reason, args.yes),
    };
    if !args.json {
        print::line(&format!("{assessment}."));
    }
    if !confirmed {
        bail!("nothing was changed; run this again with --yes to recover this disk");
    }
    let recovered = write_offline(&args.data_dir, move || disk.recover()).await??;
    if args.json {
        print::line(&print::pretty_json(&json!({
            "node_name": summary.node_name, "node_id": format!("{:016x}", summary.node_id),
            "index": recovered.index, "entries": recovered.entries,
            "old_cluster_id": summary.cluster_id.map(|id| format!("{id:032x}")),
            "cluster_id": format!("{:032x}", recovered.cluster_id), "digest": format!("{:032x}", recovered.digest),
        })));
        return Ok(ExitCode::SUCCESS);
    }
    let name = &summary.node_name;
    let dir = shell_word(args.data_dir.display());
    print::line(&format!(
        "\nrecovered: cluster {:032x} with one member, {name}; {} entries, digest {:032x}\n\
         next: start this node: prefixd serve --node-name={name} --data-dir={dir} --bootstrap=never --peers=…\n\
         then: start each other node with its old or an empty data directory, and with {name} in --peers.\n\
         \x20     It joins by itself if --peers of {name} names it; otherwise run: prefixd ctl member add NAME HOST:PORT",
        recovered.cluster_id, recovered.entries, recovered.digest
    ));
    Ok(ExitCode::SUCCESS)
}

fn describe(summary: &DiskSummary) -> String {
    let cluster = summary.cluster_id.map_or_else(|| "none".into(), |id| format!("{id:032x}"));
    let last =
        summary.last.map_or_else(|| "none".into(), |LogPos { term, index }| format!("term {term}, index {index}"));
    let members: Vec<String> = summary
        .members
        .iter()
        .map(|m| format!("{}={:016x}{}", m.name, m.node_id, if m.voter { "" } else { " (learner)" }))
        .collect();
    format!(
        "node      {} (id {:016x})\n\
         cluster   {cluster}\n\
         members   {}\n\
         last log  {last}; committed at least up to index {}\n\
         index     {} entries, digest {:032x}\n",
        summary.node_name,
        summary.node_id,
        members.join(", "),
        summary.committed.unwrap_or(0),
        summary.entries,
        summary.digest
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &str) -> Result<Args, clap::Error> {
        Args::try_parse_from(["recover", "--data-dir=d"].into_iter().chain(flags.split_whitespace()))
    }

    #[test]
    fn parses_peers() {
        let peers = parse("--peers=n0=a:1,,n1=b:2").unwrap().peers().unwrap();
        assert_eq!(peers[1], Peer { name: "n1".into(), addr: "b:2".into() });
        assert_eq!(parse("").unwrap().peers().unwrap(), []);
        for invalid in ["n0", "=a:1", "n0=a"] {
            let error = prefixd_net::error_chain(&*parse(&format!("--peers={invalid}")).unwrap().peers().unwrap_err());
            assert!(error.starts_with("--peers: expected members as name=host:port"), "{invalid}: {error}");
        }
    }

    #[test]
    fn requires_certificate_key_and_ca_together() {
        for flags in ["--node-tls-cert-file=c --node-tls-key-file=k", "--node-tls-ca-file=a", "--node-tls-key-file=k"] {
            assert!(parse(flags).is_err(), "{flags}");
        }
        let args = parse("--node-tls-cert-file=c --node-tls-key-file=k --node-tls-ca-file=/nowhere/ca").unwrap();
        assert!(args.tls().err().unwrap().to_string().contains("/nowhere/ca"));
        assert!(parse("").unwrap().tls().unwrap().is_none());
    }

    #[test]
    fn recovering_beside_a_living_cluster_needs_yes() {
        assert!(parse("--beside-a-living-cluster").is_err());
        assert!(parse("--beside-a-living-cluster --yes").unwrap().yes);
    }

    #[test]
    fn describes_the_data_directory() {
        let summary = DiskSummary {
            node_name: "n0".into(),
            node_id: 7,
            cluster_id: Some(5),
            members: Vec::new(),
            last: Some(LogPos { term: 3, index: 99 }),
            committed: Some(98),
            entries: 12,
            digest: 1,
        };
        let text = describe(&summary);
        for part in ["n0 (id 0000000000000007)", "term 3, index 99; committed at least up to index 98", "12 entries"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
