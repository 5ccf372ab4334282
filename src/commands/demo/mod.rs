//! `prefixd demo`: shows what prefixd does, with nothing but the binary. Three nodes run as child processes (`site`),
//! first as the index alone (`index`), and then as routers in front of simulated engines (`router::demo`).

mod index;
pub(super) mod site;

use crate::commands::router;
use crate::commands::sidecar::stop_signal;
use anyhow::Result;
use site::Site;
use std::process::ExitCode;

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Demonstrates prefixd without a model or a GPU. Each of the two parts runs three nodes, and kills the leader and then \
all nodes.

The first part runs the index alone. A producer reports prompts while a gateway looks them up. The demo prints their \
failed and slowest calls, and checks that every node finds every acknowledged report.

The second part routes multi-turn conversations to four simulated engines. For comparison, the same conversations are \
sent round-robin to four other engines. The demo prints the cache hit rate and the time to first token.

The demo then keeps running until you press Ctrl-C, so that you can open the overview page and call the proxy. It \
listens on 127.0.0.1 only and deletes its data on exit.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd demo
  prefixd demo --once";

/// Flags of `prefixd demo`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Exit after the measurements
    #[arg(long)]
    once: bool,
}

/// Runs the subcommand until SIGTERM or SIGINT. Exit code: 1 if a node doesn't start, a call fails, or an
/// acknowledged report is lost.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let stopped = stop_signal()?;
    let mut site = Site::new().await?;
    let result = tokio::select! {
        result = show(&mut site, args.once) => result,
        () = stopped => Ok(()),
    };
    site.kill_all().await;
    result.map(|()| ExitCode::SUCCESS)
}

async fn show(site: &mut Site, once: bool) -> Result<()> {
    index::show(site).await?;
    router::demo::show(site, once).await
}
