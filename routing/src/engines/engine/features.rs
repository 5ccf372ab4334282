//! The optional features of an engine process, derived from its settings and from the outcomes of transfers.

use crate::engines::backoff::Backoff;
use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::pulls::SourceHealth;
use prefixd_kinds::settings::{Connector, Settings};
use prefixd_net::http_client::HttpClient;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often the settings are read, and how soon again if the engine didn't answer.
const READ_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Failed transfers in a row after which an engine takes part in none, and for how long.
const MAX_FAILED_TRANSFERS: u32 = 3;
type TransferBackoff = Backoff<30>;
/// Time for which a transfer shows that its prefill engine works.
const RECENT_TRANSFER: Duration = Duration::from_secs(30);

const NO_CONNECTOR: PrefillProblem = PrefillProblem {
    what: "has no NixlConnector in its --kv-transfer-config",
    fix: "add the connector, or remove the role",
};
const NO_BLOCKS: PrefillProblem = PrefillProblem {
    what: "offers no blocks after a prefill",
    fix: "start it with NixlConnector in --kv-transfer-config",
};
const CANNOT_READ: PrefillProblem =
    PrefillProblem { what: "can't read blocks that other decode engines can", fix: "check its log" };
const UNREADABLE_BLOCKS: PrefillProblem = PrefillProblem {
    what: "offers blocks that decode engines can't read",
    fix: "check its VLLM_NIXL_SIDE_CHANNEL_HOST",
};

/// Why an engine can't take part in a separate prefill.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PrefillProblem {
    /// The end of a sentence that begins with the engine.
    pub(crate) what: &'static str,
    /// What the operator should do.
    pub(crate) fix: &'static str,
}

/// The detected features of an engine.
#[derive(Debug, Default)]
pub(crate) struct Features {
    pub(crate) settings: Settings,
    next_read_at: Option<Instant>,
    pub(crate) transfers: Transfers,
    pub(crate) pull_source: SourceHealth,
}

/// The results of the latest separate prefills on an engine.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    failures_in_a_row: u32,
    backoff: TransferBackoff,
    problem: PrefillProblem,
    /// The decode engine that has last read blocks from this engine, and when.
    last_reader: Option<(Arc<str>, Instant)>,
}

impl Transfers {
    /// Records a prefill whose response didn't offer its blocks.
    pub(crate) fn record_missing_blocks(&mut self) {
        self.add_failure(NO_BLOCKS);
    }

    fn add_failure(&mut self, problem: PrefillProblem) {
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        self.backoff.start();
        self.problem = problem;
    }

    fn keep_failing(&self) -> bool {
        self.failures_in_a_row >= MAX_FAILED_TRANSFERS
    }
}

impl Features {
    /// True if the process hasn't been asked for its settings.
    pub(super) fn are_unread(&self) -> bool {
        self.next_read_at.is_none()
    }

    /// Why the engine can't take part in a separate prefill.
    pub(crate) fn transfer_problem(&self) -> Option<PrefillProblem> {
        if self.settings.connector == Connector::Other {
            return Some(NO_CONNECTOR);
        }
        self.transfers.keep_failing().then_some(self.transfers.problem)
    }
}

impl Engine {
    /// Records that a decode engine has read blocks from this engine.
    pub(crate) fn record_transfer_to(&self, decoder: &Self) {
        let last_reader = Some((Arc::clone(&decoder.id), Instant::now()));
        self.features().transfers = Transfers { last_reader, ..Transfers::default() };
        decoder.features().transfers = Transfers::default();
    }

    /// Records that a decode engine couldn't read blocks. It is at fault if another decode engine recently could.
    pub(crate) fn record_failed_transfer_to(&self, decoder: &Self) {
        let last_reader = self.features().transfers.last_reader.clone();
        let serves_others = last_reader.is_some_and(|(id, at)| id != decoder.id && at.elapsed() < RECENT_TRANSFER);
        if serves_others && self.condition() == Condition::Healthy {
            decoder.features().transfers.add_failure(CANNOT_READ);
        } else {
            self.features().transfers.add_failure(UNREADABLE_BLOCKS);
        }
    }

    /// True if the proxy may use the engine for one step of a request.
    pub(crate) fn can_transfer(&self) -> bool {
        let is_supported = self.kind().profile().supports_separate_prefill;
        let Features { settings, transfers, .. } = &*self.features();
        is_supported
            && settings.connector != Connector::Other
            && !(transfers.keep_failing() && transfers.backoff.is_active())
    }

    /// Reads the engine's settings, if that is due.
    pub(crate) async fn read_settings(&self, client: &HttpClient) {
        let now = Instant::now();
        if self.features().next_read_at > Some(now) {
            return;
        }
        self.features().next_read_at = Some(now + RETRY_INTERVAL);
        let key = self.key();
        let kind = self.kind();
        let Some(probe) = self.probe_with(client, key.as_deref()) else { return };
        let reader = probe.reader();
        if let Ok(pages) = reader.pages(kind, kind.profile().settings_pages).await {
            let settings = kind.settings(&pages);
            let mut features = self.features();
            features.settings = settings;
            features.next_read_at = Some(now + READ_INTERVAL);
        }
    }
}
