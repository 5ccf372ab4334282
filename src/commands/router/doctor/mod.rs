//! The checks of `prefixd doctor` on a cluster that runs the router. They follow those of the nodes and the producers.

mod features;
mod gateway;
mod hit_rate;

use crate::commands::doctor::report::{Failed, Report};
use crate::commands::doctor::setup::Setup;
use crate::commands::doctor::{engines, lookups, request, tokenizer};
use prefixd_proto::admin::ReadJournalRequest;
use prefixd_routing::journal::Summary;

/// Runs the checks until one fails.
pub(crate) async fn check(setup: &mut Setup, report: &mut Report) -> Result<(), Failed> {
    report.add("engines", engines::check_engines(setup).await)?;
    for result in engines::check_other_engines(setup).await {
        report.add("engines", result)?;
    }
    report.add("features", Ok(features::check(&setup.inspected).await))?;
    report.add("sidecars", engines::check_sidecars(setup).await)?;
    report.add("tokenizer", tokenizer::check(setup).await)?;
    report.add("lookups", lookups::check(setup).await)?;
    report.add("picker", gateway::check_picker(setup).await)?;
    report.add("route", gateway::check_route(setup).await)?;
    report.add("proxy", Ok(gateway::check_proxy(setup).await))?;
    report.add("request", request::check(setup).await)?;
    report.add("hit rate", Ok(hit_rate::describe(recent_requests(setup).await)))
}

/// The recent requests to the proxies of all nodes, if a node port answers.
async fn recent_requests(setup: &Setup) -> Option<Summary> {
    let response = setup.admin.clone()?.read_journal(ReadJournalRequest::default()).await.ok()?;
    serde_json::from_str(&response.get_ref().document).ok()
}
