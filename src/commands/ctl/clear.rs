//! `prefixd ctl clear`: removes the entries of a tenant, a model or an engine from the index.

use crate::commands::ctl::Args;
use crate::table;
use anyhow::{Result, ensure};
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{ClearRequest, ClearedReplica};
use serde_json::json;
use std::process::ExitCode;
use tonic::transport::Channel;

const NOTE: &str = "A running engine keeps its cache and will report again: a sidecar resends all\n\
                    blocks within seconds. To remove the entries for good, stop the engine first.";

/// Flags of `prefixd ctl clear`.
#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("names").required(true).multiple(true))]
pub(super) struct Clear {
    /// Clear only the replicas of this tenant
    #[arg(long, value_name = "NAME", group = "names")]
    tenant: Option<String>,
    /// Clear only the replicas of this model
    #[arg(long, value_name = "NAME", group = "names")]
    model: Option<String>,
    /// Clear only this engine, as `prefixd ctl replicas` names it
    #[arg(long, value_name = "NAME", group = "names")]
    replica: Option<String>,
    /// Remove the entries; without this flag, the command only shows what it would remove
    #[arg(long)]
    pub(super) yes: bool,
}

/// Runs the command and prints its result.
pub(super) async fn run(args: &Args, command: &Clear, mut node: AdminClient<Channel>) -> Result<ExitCode> {
    let Clear { tenant, model, replica, yes } = command.clone();
    let response = node.clear(args.request(ClearRequest { tenant, model, replica, confirmed: yes })).await?;
    let mut rows = vec![["tenant", "model", "replica", "entries"].map(str::to_owned)];
    let mut replicas = Vec::new();
    let mut total = 0;
    for ClearedReplica { tenant, model, replica, entries } in response.into_inner().replicas {
        replicas.push(json!({"tenant": tenant, "model": model, "replica": replica, "entries": entries}));
        rows.push([tenant, model, replica, entries.to_string()]);
        total += entries;
    }
    let verb = if yes { "Removed" } else { "Would remove" };
    let text = format!("{}\n{verb} {total} entries.\n{NOTE}", table::render(&rows));
    args.print(&text, &json!({"cleared": yes, "entries": total, "replicas": replicas}));
    ensure!(yes, "nothing was changed; run this again with --yes to remove the entries");
    Ok(ExitCode::SUCCESS)
}
