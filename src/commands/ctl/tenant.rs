//! `prefixd ctl tenant`: lists the tenants, and changes the quota or TTL of one tenant.

use crate::commands::ctl::{Args, format};
use crate::table::{self, known};
use anyhow::{Context, Result};
use prefixd_index::TenantStatus;
use prefixd_net::duration::format_duration;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{ChangeTenantRequest, ListTenantsRequest, TenantLimit};
use prefixd_server::config::parse;
use serde_json::json;
use std::process::ExitCode;
use std::time::Duration;
use tonic::transport::Channel;

/// Subcommands of `prefixd ctl tenant`.
#[derive(Debug, clap::Subcommand)]
pub(super) enum TenantCommand {
    /// List the tenants with their entries, memory, quota, TTL and evictions
    ///
    /// The quota limits the prefixes. The last column counts the entries that the quota or a full index has evicted,
    /// since the node loaded its snapshot or the tenant was last empty.
    List,
    /// Change the quota or TTL of one tenant; requires nodes with --policy-source=push
    #[command(group = clap::ArgGroup::new("limits").required(true).multiple(true))]
    Set {
        /// Name of the tenant
        name: String,
        /// Maximum number of distinct prefixes, or "unlimited"; 0 allows none
        #[arg(long, value_name = "PREFIXES", value_parser = parse_quota, group = "limits")]
        quota: Option<TenantLimit>,
        /// Time to live of entries, such as 1h, or "default" for the nodes' --default-ttl
        #[arg(long, value_name = "DURATION", value_parser = parse_ttl_us, group = "limits")]
        ttl: Option<TenantLimit>,
        /// Accept a tenant that the cluster doesn't know yet
        #[arg(long)]
        new: bool,
    },
}

fn parse_quota(given: &str) -> Result<TenantLimit, &'static str> {
    match given.parse() {
        Ok(prefixes) => Ok(TenantLimit { value: Some(prefixes) }),
        Err(_) if given == "unlimited" => Ok(TenantLimit { value: None }),
        Err(_) => Err("expected \"unlimited\" or a whole number"),
    }
}

fn parse_ttl_us(given: &str) -> Result<TenantLimit, String> {
    match parse::tenant_ttl(given) {
        Ok(ttl) => Ok(TenantLimit { value: Some(ttl.as_micros() as u64) }),
        Err(_) if given == "default" => Ok(TenantLimit { value: None }),
        Err(expected) => Err(format!("expected \"default\" or {expected}")),
    }
}

/// Runs a subcommand.
pub(super) async fn run(args: &Args, command: &TenantCommand, mut node: AdminClient<Channel>) -> Result<ExitCode> {
    match command {
        TenantCommand::List => {
            let document = node.list_tenants(ListTenantsRequest {}).await?.into_inner().document;
            let tenants: Vec<TenantStatus> = serde_json::from_str(&document).context("the node sent invalid JSON")?;
            args.print(list_table(&tenants).trim_end(), &json!({"tenants": tenants}));
        }
        TenantCommand::Set { name, quota, ttl, new } => {
            let request = ChangeTenantRequest { tenant: name.clone(), quota: *quota, ttl_us: *ttl, allow_new: *new };
            let index = node.change_tenant(args.request(request)).await?.into_inner().index;
            args.print(&format!("changed tenant {name:?} at log index {index}"), &json!({"index": index}));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn list_table(tenants: &[TenantStatus]) -> String {
    let mut rows = vec![["tenant", "entries", "memory", "prefixes", "quota", "ttl", "evictions"].map(str::to_owned)];
    for status in tenants {
        let mark = if status.is_quota_full { " (full)" } else { "" };
        rows.push([
            status.tenant.clone(),
            status.entries.to_string(),
            known(status.memory_bytes.map(format::bytes)),
            status.prefixes.to_string(),
            known(status.quota) + mark,
            format_duration(Duration::from_micros(status.ttl_us)),
            status.evicted_entries.to_string(),
        ]);
    }
    table::render(&rows)
}
