//! `prefixd ctl recover`: makes a running node a new cluster after its cluster has lost its quorum, and waits for the
//! nodes with empty disks to join.

use crate::commands::ctl::Args;
use crate::print;
use anyhow::{Result, bail};
use prefixd_net::duration::format_duration;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{RecoverRequest, StatusRequest, StatusResponse};
use prefixd_proto::json::hex;
use serde_json::json;
use std::process::ExitCode;
use std::time::Duration;
use tonic::transport::Channel;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Flags of `prefixd ctl recover`.
#[derive(Debug, clap::Args)]
pub(super) struct Recover {
    /// Voters that don't answer, and whose data directories are permanently lost
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    lost: Vec<String>,
    /// Create the new cluster; without this flag, nothing is changed
    #[arg(long)]
    pub(super) yes: bool,
}

impl Recover {
    /// Runs the command and prints its result.
    pub(super) async fn run(&self, args: &Args, mut node: AdminClient<Channel>) -> Result<ExitCode> {
        let old = node.status(StatusRequest {}).await?.into_inner();
        let response =
            node.recover(RecoverRequest { lost: self.lost.clone(), confirmed: self.yes }).await?.into_inner();
        if !args.json {
            print::line(&format!("{}.", response.assessment));
        }
        if !self.yes {
            bail!("nothing was changed; run this again with --yes to recover this node");
        }
        let has_restarted = |status: &StatusResponse| {
            status.start_id != old.start_id && (status.ready || status.cluster_id == old.cluster_id)
        };
        let Some(restarted) = wait_for(args, &mut node, has_restarted).await else {
            bail!(
                "the node isn't back after {}; the recovery continues, see `prefixd ctl status`",
                format_duration(args.timeout)
            );
        };
        if restarted.cluster_id == old.cluster_id {
            bail!("the recovery failed or was interrupted; see the log of {}, and run this again", old.node_name);
        }
        let have_joined = |status: &StatusResponse| voters(status).len() > response.waiting_nodes as usize;
        let new = wait_for(args, &mut node, have_joined).await.unwrap_or(restarted);
        let mut missing = voters(&old);
        missing.retain(|name| !voters(&new).contains(name));
        if args.json {
            print::line(&print::pretty_json(&json!({
                "old_cluster_id": hex(&old.cluster_id), "cluster_id": hex(&new.cluster_id), "entries": new.entries,
                "voters": voters(&new), "missing": missing,
            })));
            return Ok(ExitCode::SUCCESS);
        }
        let names = voters(&new).join(", ");
        print::line(&format!(
            "recovered: cluster {} with {} entries; voters: {names}",
            hex(&new.cluster_id),
            new.entries
        ));
        if !missing.is_empty() {
            print::line(&format!("not joined yet: {}; they join by themselves if they run", missing.join(", ")));
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn voters(status: &StatusResponse) -> Vec<&str> {
    status.members.iter().filter(|member| member.voter).map(|member| member.name.as_str()).collect()
}

/// Returns the first status that meets a condition; `None` after the timeout. A recovering node doesn't answer.
async fn wait_for(
    args: &Args,
    node: &mut AdminClient<Channel>,
    is_met: impl Fn(&StatusResponse) -> bool,
) -> Option<StatusResponse> {
    let poll = async {
        loop {
            if let Ok(status) = node.status(StatusRequest {}).await
                && is_met(status.get_ref())
            {
                return status.into_inner();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(args.timeout, poll).await.ok()
}
