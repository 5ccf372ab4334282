//! Metrics pages of nodes.

use anyhow::{Result, ensure};
use prefixd_net::BaseUrl;
use prefixd_net::http_client::{HttpClient, HttpResponse};
use prefixd_net::metrics_text::{Sample, samples};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Metrics page of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct MetricsPage {
    /// host:port of the page.
    pub(crate) address: String,
    pub(crate) text: String,
}

impl MetricsPage {
    /// Reads the page at an HTTP port (`--http-addr`).
    pub(crate) async fn read(address: &str) -> Result<Self> {
        let url = address.parse::<BaseUrl>()?;
        let HttpResponse { status, body } = HttpClient::default().get(&url, "/metrics").send(TIMEOUT).await?;
        ensure!(status.is_success(), "HTTP status {status}");
        Ok(Self { address: address.to_owned(), text: String::from_utf8_lossy(&body).into_owned() })
    }

    /// Series of a metric.
    pub(crate) fn series(&self, name: &str) -> impl Iterator<Item = Sample<'_>> {
        samples(&self.text).filter(move |sample| sample.name == name)
    }

    /// Sum of the series of a metric that have this value of a label.
    pub(crate) fn sum(&self, name: &str, label: &str, value: &str) -> f64 {
        self.series(name).filter(|sample| sample.has_label(label, value)).map(|sample| sample.value).sum()
    }
}
