//! `prefixd ctl`: inspects and administers a node or its cluster through the admin service of one node port. It never
//! opens a data directory.

mod backup;
mod clear;
mod entries;
pub(crate) mod format;
mod input_file;
mod member;
pub(crate) mod node_port;
mod policy;
mod recover;
pub(crate) mod replicas;
mod restore;
mod status;
mod template;
mod tenant;

use crate::commands::help;
use crate::commands::ports::Discovery;
use crate::commands::router::ctl::engine::EngineArgs;
use crate::commands::router::ctl::{compare, request};
use crate::error::usage;
use crate::print;
use anyhow::{Result, anyhow};
use backup::Backup;
use clap::Subcommand;
use member::MemberCommand;
use node_port::{NodePort, NodeTls};
use policy::PolicyCommand;
use prefixd_client::flags::{Servers, TIMEOUTS};
use prefixd_net::duration::{flag_in_seconds, format_duration};
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{DigestRequest, SweepRequest, SweepResponse};
use prefixd_proto::call_failure::CallFailure;
use prefixd_proto::json::hex;
use prefixd_server::config::parse;
use serde_json::{Value, json};
use std::process::ExitCode;
use std::time::Duration;
use template::TemplateCommand;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Flags of `prefixd ctl`.
#[derive(Debug, clap::Args)]
#[command(help_template = help::template::<Command>("prefixd ctl", help::CTL_GROUPS))]
pub struct Args {
    #[command(flatten)]
    servers: Servers,
    /// Address of a node port (--node-addr), if the node in --server can't name it, as behind a port mapping
    #[arg(long, value_name = "HOST:PORT", value_parser = parse::argument(parse::host_port), global = true)]
    admin: Option<String>,
    #[command(flatten)]
    tls: NodeTls,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    /// Timeout of the call, in seconds unless it has a unit; a backup or a restore times out only after this time
    /// without progress
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = flag_in_seconds(TIMEOUTS), global = true)]
    timeout: Duration,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the status of the cluster and the node
    ///
    /// The first line summarizes the status and recommends an action. The exit code is 0 only if the node is ready,
    /// the cluster accepts writes, and requests don't fail.
    Status(status::ShowStatus),
    /// Show the digest of the node's state
    ///
    /// All nodes have the same digest at the same log index.
    Digest {
        /// Log index, which must be recent [default: the last applied index]
        #[arg(long, value_name = "INDEX")]
        at: Option<u64>,
    },
    /// List, add, drain and remove the router's engines, and send them commands
    Engine(EngineArgs),
    /// Compare prefixd's routing with another policy on live traffic
    ///
    /// All nodes alternate between both policies. They return to --routing at the deadline, or as soon as clients are
    /// harmed, even if this command is killed. The exit code is 1 after such harm. Without flags, the command shows the
    /// latest report.
    Compare(compare::Compare),
    /// List the engines (replicas) with their state, blocks and load, the largest first
    ///
    /// The table omits the columns that don't fit into the terminal. --json prints all values.
    Replicas {
        /// List only the replicas of this tenant
        #[arg(long, value_name = "NAME")]
        tenant: Option<String>,
        /// List only the replicas of this model
        #[arg(long, value_name = "NAME")]
        model: Option<String>,
    },
    /// List the entries of the index: which replica holds which prefix
    ///
    /// Entries that are added or removed while the command runs may or may not be listed.
    Entries(entries::Entries),
    /// Show the timings, token counts and candidate engines of a proxied request
    ///
    /// Nodes retain the most recent requests and the slowest requests of the last hour.
    Request {
        /// Value of the x-request-id header of the request or its response
        id: String,
    },
    /// Remove the entries of a tenant, a model or an engine from the index
    ///
    /// Policies, quotas and templates stay. The engines keep their caches, so a running engine will report again.
    Clear(clear::Clear),
    /// Remove all expired entries now
    Sweep,
    /// Save a backup of the cluster's state to a file or to standard output
    Backup(Backup),
    /// Replace the policies and templates of the running cluster by those of a backup, and add its entries
    ///
    /// The whole file is verified before anything changes. The current entries stay. If the restore is interrupted, the
    /// status says so, and the command can be repeated.
    Restore(restore::Restore),
    /// Make this node a new cluster, after a majority of the data directories was lost
    ///
    /// The node keeps its data, and nodes with empty data directories join it. The command is refused if a quorum may be
    /// alive, or if another node has newer data.
    Recover(recover::Recover),
    /// List the tenants, and change the quota or TTL of one tenant
    #[command(subcommand)]
    Tenant(tenant::TenantCommand),
    /// Show, set and validate policies and quotas of tenants
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Set, list and remove prompt templates of tenants
    #[command(subcommand)]
    Template(TemplateCommand),
    /// List, add, promote, update and remove members
    #[command(subcommand)]
    Member(MemberCommand),
    /// Transfer leadership to another voter
    TransferLeader {
        /// Name of the new leader, or its id as shown by `member list` [default: the voter with the most complete log]
        #[arg(long, value_name = "NAME", value_parser = parse::argument(parse::member_name))]
        to: Option<String>,
    },
}

impl Command {
    /// True if the command may have taken effect even though no response arrived.
    fn changes_state(&self) -> bool {
        match self {
            Self::Status(_)
            | Self::Digest { .. }
            | Self::Replicas { .. }
            | Self::Entries(_)
            | Self::Request { .. }
            | Self::Backup(_) => false,
            Self::Restore(command) => command.yes,
            Self::Clear(command) => command.yes,
            Self::Recover(command) => command.yes,
            Self::Compare(command) => command.changes_state(),
            Self::Engine(command) => command.changes_state(),
            Self::Tenant(command) => !matches!(command, tenant::TenantCommand::List),
            Self::Policy(command) => matches!(command, PolicyCommand::Set { .. }),
            Self::Template(command) => !matches!(command, TemplateCommand::List { .. }),
            Self::Member(command) => !matches!(command, MemberCommand::List),
            Self::Sweep | Self::TransferLeader { .. } => true,
        }
    }
}

/// Sends the request and prints the response. The exit code is 1 if the response shows a problem.
///
/// # Errors
/// Invalid flags, no response, or an error response.
pub async fn run(args: &Args) -> Result<ExitCode> {
    if let Command::Policy(PolicyCommand::Validate { file }) = &args.command {
        return policy::validate(args, file);
    }
    if let Command::Backup(backup) = &args.command {
        backup.check_file()?;
    }
    let discovery = Discovery::with_servers(&args.servers, args.tls.config().map_err(usage)?)?;
    let port = NodePort::select(args.admin.as_deref(), discovery, args.tls.clone()).await?;
    let node = port.connect(args.timeout).await?;
    send(args, node).await.map_err(|error| match error.downcast_ref::<Status>() {
        Some(status) => anyhow!(describe_error(args, &port, status)),
        None => error,
    })
}

/// Runs the subcommand on a connected node. A failed call returns its [`Status`], which [`run`] describes.
async fn send(args: &Args, mut node: AdminClient<Channel>) -> Result<ExitCode> {
    match &args.command {
        Command::Status(command) => command.run(args, node).await,
        Command::Digest { at } => {
            let digest = node.digest(DigestRequest { index: *at }).await?.into_inner();
            let hash = hex(&digest.digest);
            args.print(&format!("{hash} at index {}", digest.index), &json!({"index": digest.index, "digest": hash}));
            Ok(ExitCode::SUCCESS)
        }
        Command::Replicas { tenant, model } => replicas::run(args, node, tenant.as_deref(), model.as_deref()).await,
        Command::Entries(command) => command.run(args, node).await,
        Command::Compare(command) => command.run(node, args.timeout, args.json).await,
        Command::Engine(command) => command.run(node, args.timeout, args.json).await,
        Command::Request { id } => request::run(node, id, args.json).await,
        Command::Sweep => {
            let request = args.request(SweepRequest {});
            let SweepResponse { entries_removed, sweeps } = node.sweep(request).await?.into_inner();
            let text = format!("removed {entries_removed} expired entries (steps: {sweeps})");
            args.print(&text, &json!({"entries_removed": entries_removed, "sweeps": sweeps}));
            Ok(ExitCode::SUCCESS)
        }
        Command::Member(command) => member::run(args, command, node).await,
        Command::TransferLeader { to } => member::transfer_leader(args, to.as_deref(), node).await,
        Command::Backup(backup) => backup::run(args, backup, node).await,
        Command::Restore(command) => command.run(args, node).await,
        Command::Recover(command) => command.run(args, node).await,
        Command::Clear(command) => clear::run(args, command, node).await,
        Command::Tenant(command) => tenant::run(args, command, node).await,
        Command::Template(command) => template::run(args, command, node).await,
        Command::Policy(PolicyCommand::Get) => policy::get(args, node).await,
        Command::Policy(PolicyCommand::Set { file }) => policy::set(args, file, node).await,
        Command::Policy(PolicyCommand::Validate { file }) => policy::validate(args, file),
    }
}

impl Args {
    /// Creates a request that tells the node its deadline.
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    /// Prints a result in the form that `--json` selects.
    fn print(&self, text: &str, json: &Value) {
        if self.json {
            print::line(&print::pretty_json(json));
        } else {
            print::line(text);
        }
    }
}

/// Describes a failed call, with advice where a flag may be missing.
fn describe_error(args: &Args, port: &NodePort, status: &Status) -> String {
    let error = port.describe_error(status);
    let timeout = format_duration(args.timeout);
    match CallFailure::from_status(status) {
        CallFailure::Deadline if args.command.changes_state() => {
            format!("{error} (--timeout {timeout}); the change may still take effect")
        }
        CallFailure::Deadline => format!("{error} (--timeout {timeout})"),
        _ => error,
    }
}
