//! Metrics pages of nodes, which list the engines in the router's pools.

use anyhow::{Result, ensure};
use prefixd_net::BaseUrl;
use prefixd_net::http_client::{HttpClient, HttpResponse};
use prefixd_net::metrics_text::{Sample, samples};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Metrics page of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct MetricsPage {
    text: String,
}

impl MetricsPage {
    /// Reads the page at an HTTP port (`--http-addr`).
    pub(crate) async fn read(address: &str) -> Result<Self> {
        let url = address.parse::<BaseUrl>()?;
        let HttpResponse { status, body } = HttpClient::default().get(&url, "/metrics").send(TIMEOUT).await?;
        ensure!(status.is_success(), "HTTP status {status}");
        Ok(Self { text: String::from_utf8_lossy(&body).into_owned() })
    }

    /// Series of a metric.
    pub(crate) fn series(&self, name: &str) -> impl Iterator<Item = Sample<'_>> {
        samples(&self.text).filter(move |sample| sample.name == name)
    }
}
