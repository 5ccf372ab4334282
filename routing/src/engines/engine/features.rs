//! The optional features of one process of an engine: what its settings say, and how it has handled slices.

use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::probe::Probe;
use prefixd_kinds::settings::Settings;
use prefixd_net::http_client::HttpClient;
use std::time::{Duration, Instant};

/// How often the settings are read, and how soon again if the engine didn't answer.
const READ_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which an engine gets no slices after one was useless.
const SLICE_BACKOFF: Duration = Duration::from_secs(30);

/// What a node knows of an engine's features.
#[derive(Debug, Default)]
pub(crate) struct Features {
    pub(crate) settings: Settings,
    next_read_at: Option<Instant>,
    /// Whether the response to a slice has the cached tokens; `None` before the first response.
    pub(crate) slices_have_usage: Option<bool>,
    slice_failed_at: Option<Instant>,
}

impl Features {
    /// Records a slice that failed, or whose result the engine didn't keep.
    pub(crate) fn record_useless_slice(&mut self) {
        self.slice_failed_at = Some(Instant::now());
    }

    /// False for some time after a useless slice.
    pub(crate) fn accepts_slices(&self) -> bool {
        self.slice_failed_at.is_none_or(|at| at.elapsed() >= SLICE_BACKOFF)
    }
}

impl Engine {
    /// Reads the engine's settings, if that is due.
    pub(crate) async fn read_settings(&self, client: &HttpClient) {
        let now = Instant::now();
        if self.condition() != Condition::Healthy || self.features().next_read_at > Some(now) {
            return;
        }
        self.features().next_read_at = Some(now + RETRY_INTERVAL);
        let key = self.key();
        let kind = self.kind();
        let reader = Probe { client, url: &self.url, authorization: key.as_deref() }.reader();
        if let Ok(pages) = reader.pages(kind, kind.settings_pages()).await {
            let settings = kind.settings(&pages);
            let mut features = self.features();
            features.settings = settings;
            features.next_read_at = Some(now + READ_INTERVAL);
        }
    }
}
