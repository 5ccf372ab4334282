//! `prefixd ctl restore`: sends a backup to a node, which verifies it and restores it into the running cluster.

use crate::commands::ctl::Args;
use crate::commands::restore::describe_age;
use crate::error::usage;
use anyhow::{Context, Result, anyhow, bail};
use indicatif::{ProgressBar, ProgressStyle};
use prefixd_net::duration::format_duration;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::restore_plan::Counts;
use prefixd_proto::admin::{RestorePlan, RestoreProgress, RestoreRequest};
use prefixd_raft::backup::BackupAge;
use serde_json::{Value, json};
use std::error::Error;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;
use std::process::ExitCode;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

/// Size of one message.
const PART_BYTES: u64 = 256 << 10;
/// Messages that are read ahead.
const PARTS_AHEAD: usize = 4;

/// Flags of `prefixd ctl restore`.
#[derive(Debug, clap::Args)]
pub(super) struct Restore {
    /// The backup file, or - for standard input
    file: PathBuf,
    /// Restore the backup; without this flag, the command only says what it would replace
    #[arg(long)]
    pub(super) yes: bool,
}

impl Restore {
    /// Runs the command and prints its result.
    pub(super) async fn run(&self, args: &Args, mut node: AdminClient<Channel>) -> Result<ExitCode> {
        let input = self.open()?;
        let (parts, upload) = mpsc::channel(PARTS_AHEAD);
        let (read_result, was_read) = oneshot::channel();
        let is_confirmed = self.yes;
        // Not `spawn_blocking`: the runtime waits for its threads at shutdown, and standard input may never end.
        std::thread::spawn(move || read_result.send(send_parts(input, is_confirmed, &parts)));
        let responses = node.restore(ReceiverStream::new(upload)).await?.into_inner();
        let progress = tokio::select! {
            biased;
            Ok(Err(error)) = was_read => return Err(error).context(self.file.display().to_string()),
            progress = show_progress(args, responses) => progress?,
        };
        let plan = progress.plan.unwrap_or_default();
        args.print(&to_text(&plan, &progress), &to_json(&plan, &progress));
        if !progress.finished {
            bail!("nothing was changed; run this again with --yes to restore the backup");
        }
        Ok(ExitCode::SUCCESS)
    }

    fn open(&self) -> Result<Box<dyn Read + Send>> {
        if self.file.as_os_str() != "-" {
            return Ok(Box::new(File::open(&self.file).with_context(|| self.file.display().to_string())?));
        }
        if io::stdin().is_terminal() {
            return Err(usage("standard input is a terminal: redirect it, and pass -i but not -t to kubectl exec"));
        }
        Ok(Box::new(io::stdin()))
    }
}

/// Sends the input in parts, followed by an empty part. Only that last part carries the confirmation, so an incomplete
/// upload restores nothing. Blocking.
fn send_parts(mut input: impl Read, is_confirmed: bool, parts: &mpsc::Sender<RestoreRequest>) -> io::Result<()> {
    loop {
        let mut data = Vec::new();
        let is_last = input.by_ref().take(PART_BYTES).read_to_end(&mut data)? == 0;
        // If the call has ended, its status says why.
        if parts.blocking_send(RestoreRequest { data, confirmed: is_last && is_confirmed }).is_err() || is_last {
            return Ok(());
        }
    }
}

/// Shows the progress on a terminal, and returns the last message.
async fn show_progress(args: &Args, mut responses: Streaming<RestoreProgress>) -> Result<RestoreProgress> {
    let bar =
        ProgressBar::new_spinner().with_style(ProgressStyle::with_template("{spinner} sending and verifying {bytes}")?);
    let restoring = ProgressStyle::with_template("{bar} {human_pos} of {human_len} entries")?;
    let silent = |_| {
        let timeout = format_duration(args.timeout);
        anyhow!("the node was silent for {timeout}; `prefixd ctl status` shows an unfinished restore")
    };
    let mut last = RestoreProgress::default();
    loop {
        let progress = match tokio::time::timeout(args.timeout, responses.message()).await.map_err(silent)? {
            Ok(Some(progress)) => progress,
            Ok(None) => return Ok(last),
            Err(status) if status.source().is_some() => {
                bail!("the connection to the node was lost; `prefixd ctl status` shows an unfinished restore")
            }
            Err(status) => return Err(status.into()),
        };
        match progress.plan.and_then(|plan| plan.backup) {
            Some(backup) => {
                bar.set_style(restoring.clone());
                bar.set_length(backup.entries);
                bar.set_position(progress.processed_entries);
            }
            None => bar.set_position(progress.received_bytes),
        }
        last = progress;
    }
}

fn to_text(plan: &RestorePlan, progress: &RestoreProgress) -> String {
    let settings = |Counts { policies, quotas, templates, .. }| {
        format!("{policies} policies, {quotas} quotas, {templates} templates")
    };
    let backup = plan.backup.unwrap_or_default();
    let current = plan.current.unwrap_or_default();
    let backup_age = BackupAge { age_us: plan.age_us, expired_entries: plan.expired_entries };
    let mut lines = vec![
        format!("backup    {} entries, {}", backup.entries, settings(backup)),
        format!("age       {}", describe_age(backup_age, backup.entries)),
        format!("replaces  {}", settings(current)),
        format!("keeps     the {} current entries", current.entries),
    ];
    if plan.keeps_policies {
        lines.push("keeps     the policies and quotas, because they come from a file or from Kubernetes".into());
    }
    if progress.finished {
        lines.push(format!("restored  {} entries", progress.restored_entries));
    }
    lines.join("\n")
}

fn to_json(plan: &RestorePlan, progress: &RestoreProgress) -> Value {
    let mut json = json!(plan);
    json["finished"] = json!(progress.finished);
    json["restored_entries"] = json!(progress.restored_entries);
    json
}
