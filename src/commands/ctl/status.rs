//! `prefixd ctl status`: shows the status of a node or of all nodes, below a summary of the findings.

use crate::commands::ctl::{Args, format, member};
use crate::commands::router;
use crate::{print, table};
use anyhow::Result;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{ListMembersRequest, StatusRequest};
use prefixd_proto::finding::Severity;
use prefixd_server::advice::summary::StatusSummary;
use std::process::ExitCode;
use tonic::transport::Channel;

/// Flags of `prefixd ctl status`.
#[derive(Debug, clap::Args)]
pub(super) struct ShowStatus {
    /// Show only the summary, the findings and the table of all nodes
    #[arg(long)]
    cluster: bool,
}

impl ShowStatus {
    /// Prints the status. The exit code is 0 if the node is ready, knows a leader, and reports no outage.
    pub(super) async fn run(&self, args: &Args, mut node: AdminClient<Channel>) -> Result<ExitCode> {
        let status = node.status(StatusRequest {}).await?.into_inner();
        let list = node.list_members(ListMembersRequest::default()).await?.into_inner();
        let summary = StatusSummary::of(&status, &list);
        let table = member::list_text(&list);
        if self.cluster {
            let findings = format::finding_lines(summary.findings());
            args.print(&format!("{summary}\n{findings}{table}"), &member::list_json(&list, Some(&summary)));
        } else {
            let details = format::status(&status, summary.findings());
            args.print(&format!("{summary}\n{details}\n{table}"), &format::status_json(&status, &summary));
        }
        if !args.json
            && let Some(tip) = router::ctl::tip(&mut node, &status).await
        {
            print::line(&format!("\nTip: {}", table::escape(&tip)));
        }
        let has_outage = summary.severity().is_some_and(|severity| severity >= Severity::WritesDown);
        let is_healthy = status.ready && status.leader.is_some() && !has_outage;
        Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}
