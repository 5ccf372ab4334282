//! The router's subcommands of `prefixd ctl`, and its tip below `prefixd ctl status`.

pub(crate) mod compare;
pub(crate) mod engine;
pub(crate) mod request;

use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{ReadJournalRequest, StatusResponse};
use prefixd_routing::journal::{Cause, Summary};
use tonic::transport::Channel;

/// Advice on the largest avoidable cause of computed tokens, if it is large.
pub(crate) async fn tip(node: &mut AdminClient<Channel>, status: &StatusResponse) -> Option<String> {
    let response = node.read_journal(ReadJournalRequest::default()).await.ok()?;
    let summary: Summary = serde_json::from_str(&response.get_ref().document).ok()?;
    let advice = summary.advice.filter(|advice| advice.is_notable)?;
    let mut tip = format!("{}: {}.", advice.finding, advice.remedy);
    let has_unknown_cause = summary.causes.iter().any(|row| row.cause == Cause::Unknown);
    if has_unknown_cause && status.engines.as_ref().is_some_and(|engines| engines.events_off > 0) {
        tip += " To enable KV cache events, see docs/connect-engines.md.";
    }
    Some(tip)
}
