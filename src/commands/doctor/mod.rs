//! `prefixd doctor`: displays the findings of a node, and checks what no node can know: whether this machine reaches the
//! nodes and the engines, and whether a lookup with the given names finds a cached prompt. The checks of the router run
//! only on a cluster that has one.
//!
//! Each check returns what it found, or a problem with its cure. What later checks need is kept in [`setup::Setup`].

mod engine_settings;
pub(super) mod engines;
mod findings;
pub(super) mod lookups;
mod node_metrics;
mod nodes;
mod producers;
mod replicated;
pub(super) mod report;
pub(super) mod request;
pub(super) mod setup;
mod sidecar;
pub(super) mod tokenizer;

use crate::commands::router;
use crate::error::usage;
use anyhow::Result;
use prefixd_proto::finding::Severity;
use report::{Failed, Outcome, Problem, Report};
use setup::Setup;
use std::process::ExitCode;

pub use setup::Args;
pub(super) use sidecar::{NAME_THE_ADDRESS, NO_ADDRESS, run as check_sidecar};
pub use tokenizer::TOKENIZER_TEXT;

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Checks a cluster, stops at the first problem that prevents cache hits, and recommends a fix. Pass the gRPC address of \
one node; the other ports and nodes are discovered automatically.

The command shows the findings of the nodes, lists the tenants and models of the index, and looks up a \
cached prefix on every node. It writes nothing to the index. It then inspects the engines that have a known address. \
If the nodes run the router, it also checks the router's ports.

The command sends no inference requests unless you pass --send-request. If you use a gateway, run the command on the \
gateway's host with the gateway's settings.

Exit code: 0 if cache hits are possible; 1 if a problem prevents them, calls fail, or the findings can't be read \
from a node port; 2 for invalid flags.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd doctor
  prefixd doctor --server prefixd:9090 --tenant acme
  prefixd doctor --server node1:9090,node2:9090 --tenant acme --engine http://10.0.0.7:8000 --send-request
  prefixd doctor --server prefixd:9090 --tenant acme --picker prefixd:9002 --route http://prefixd:8090";

/// Runs the subcommand.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let mut setup = Setup::new(args).map_err(usage)?;
    let mut report = if setup.args.json { Report::json() } else { Report::text() };
    let result = check(&mut setup, &mut report).await;
    Ok(report.finish(result, setup.verdict.as_ref()))
}

async fn check(setup: &mut Setup, report: &mut Report) -> Result<(), Failed> {
    report.add("nodes", nodes::check_access(setup).await)?;
    let mut status = Ok(());
    for result in nodes::read_status(setup).await {
        status = report.add("status", result).and(status);
    }
    // The probes may find the cause of failing requests, and need no node port. They add nothing to another outage.
    if setup.verdict.as_ref().is_some_and(|verdict| verdict.severity() != Some(Severity::Failing)) {
        status?;
    }
    probe(setup, report).await.and(status)
}

async fn probe(setup: &mut Setup, report: &mut Report) -> Result<(), Failed> {
    report.add_unless_skipped("clocks", Ok(nodes::check_clocks(setup).await))?;
    nodes::read_metrics(setup).await;
    for result in producers::check(setup).await {
        report.add("producers", result)?;
    }
    let has_tenant = setup.select_tenant().await;
    if has_tenant || setup.admin.is_some() {
        for result in replicated::check(setup).await {
            report.add("lookups", result)?;
        }
    }
    if !has_tenant {
        let problem = Problem::new(
            "the token's tenant is unknown, so no lookup was sent over gRPC",
            "Pass the token's tenant with --tenant.",
        );
        return report.add("lookups", Ok(Outcome::Warning(problem)));
    }
    if setup.has_router() {
        router::doctor::check(setup, report).await
    } else {
        check_without_router(setup, report).await
    }
}

/// An index doesn't need to know any engine, so the checks that don't apply are left out.
async fn check_without_router(setup: &mut Setup, report: &mut Report) -> Result<(), Failed> {
    report.add_unless_skipped("engines", engines::check_engines(setup).await)?;
    report.add_unless_skipped("sidecars", engines::check_sidecars(setup).await)?;
    report.add_unless_skipped("tokenizer", tokenizer::check(setup).await)?;
    report.add_unless_skipped("lookups", lookups::check(setup).await)?;
    if setup.args.send_request {
        report.add("request", request::check(setup).await)?;
    }
    Ok(())
}
