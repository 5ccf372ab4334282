//! `prefixd lookup`: sends a lookup, or with `--explain` asks the admin service of one node.

mod explanation;
mod json;
mod request;

use crate::commands::ctl::node_port::{AdminTls, NodePort};
use crate::commands::ports::Discovery;
use crate::error::usage;
use crate::input::Tokens;
use crate::print;
use anyhow::{Result, anyhow};
use prefixd_proto::admin::{ExplainRouteRequest, ExplainRouteResponse};
use prefixd_proto::inferencecache::LookupRouteRequest;
use prefixd_server::advice;
use prefixd_server::config::parse;
use std::process::ExitCode;
use std::time::Duration;
use tonic::Request;

pub use request::{EXAMPLES, LONG_ABOUT};

/// Timeout of the call for --explain.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Flags of `prefixd lookup`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    lookup: request::Args,
    #[command(flatten)]
    explain: ExplainArgs,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Explanation")]
struct ExplainArgs {
    /// Print each replica's cached blocks and score, and the reason for a missing hint. Needs access to the node port
    #[arg(long, conflicts_with = "require_match")]
    explain: bool,
    /// Address of a node port (--node-addr), if the node in --server can't name it, as behind a port mapping
    #[arg(long, value_name = "HOST:PORT", requires = "explain", value_parser = parse::argument(parse::host_port))]
    admin: Option<String>,
    #[command(flatten)]
    tls: AdminTls,
}

/// Runs the subcommand.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    if !args.explain.explain {
        return request::run(args.lookup).await;
    }
    print::line(&explain(&args).await?);
    Ok(ExitCode::SUCCESS)
}

/// Asks a node to explain the lookup, and returns the output.
///
/// # Errors
/// An invalid request, no response, or an error response.
pub async fn explain(args: &Args) -> Result<String> {
    let mut request = args.lookup.request().map_err(usage)?;
    let admin = args.explain.admin.as_deref();
    let discovery = Discovery::with_target(&args.lookup.target)?;
    if !request.prompt_text.is_empty() && request.token_ids.is_empty() && request.block_hashes.is_empty() {
        // The service that explains lookups has no tokenizer.
        if admin.is_some() && discovery.is_none() {
            return Err(usage("only the gRPC port tokenizes a text: pass its address with --server"));
        }
        request.token_ids = Tokens::of_text(&args.lookup.target, request.clone()).await?.0;
    }
    let port = NodePort::select(admin, discovery, args.explain.tls.files()).await?;
    let response = ask(&port, request.clone()).await?;
    Ok(if args.lookup.json {
        print::pretty_json(&advice::lookup::to_json(&request, &response))
    } else {
        explanation::text(&request, &response)
    })
}

async fn ask(port: &NodePort, lookup: LookupRouteRequest) -> Result<ExplainRouteResponse> {
    let mut node = port.connect(TIMEOUT).await?;
    let response = node.explain_route(Request::new(ExplainRouteRequest { lookup: Some(lookup) })).await;
    response.map(tonic::Response::into_inner).map_err(|status| anyhow!(port.describe_error(&status)))
}
