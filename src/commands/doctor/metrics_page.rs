//! Metrics pages of nodes.

use http_body_util::Full;
use hyper::Request;
use hyper::header::HOST;
use prefixd_net::http_client;
use prefixd_sidecar::Sample;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Metrics page of a node.
#[derive(Clone, Debug, Default)]
pub(super) struct MetricsPage {
    /// host:port of the page.
    pub(super) address: String,
    pub(super) text: String,
}

impl MetricsPage {
    /// Reads the page at an HTTP port (`--http-addr`).
    pub(super) async fn read(address: &str) -> Result<Self, String> {
        let request = Request::get("/metrics").header(HOST, address).body(Full::default());
        let request = request.map_err(|error| error.to_string())?;
        let response = tokio::time::timeout(TIMEOUT, http_client::send(address, None, request)).await;
        let (status, body) = response.map_err(|_| "no answer".to_owned())?.map_err(|error| error.to_string())?;
        match status.is_success() {
            true => Ok(Self { address: address.to_owned(), text: String::from_utf8_lossy(&body).into_owned() }),
            false => Err(format!("HTTP status {status}")),
        }
    }

    /// Series of a metric.
    pub(super) fn series(&self, name: &str) -> impl Iterator<Item = Sample<'_>> {
        let lines = self.text.lines().filter(move |line| line.starts_with(name));
        lines.filter_map(Sample::parse).filter(move |sample| sample.name == name)
    }

    /// Sum of the series of a metric that have this value of a label.
    pub(super) fn sum(&self, name: &str, label: (&str, &str)) -> f64 {
        self.series(name).filter(|sample| sample.label(label.0) == Some(label.1)).map(|sample| sample.value).sum()
    }
}
