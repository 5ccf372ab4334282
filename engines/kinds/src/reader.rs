//! Requests the pages that a dialect names.

use crate::kind::Kind;
use crate::metrics::Metrics;
use crate::models::ServedModel;
use crate::pages::Pages;
use futures::future::join_all;
use prefixd_net::BaseUrl;
use prefixd_net::http_client::{HttpClient, HttpError, StatusCode};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for a page.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A result of [`PageReader::load`] that several components of a node share.
#[derive(Clone, Debug)]
pub struct LoadReading {
    /// The kind whose pages were read.
    pub kind: Kind,
    /// Their content.
    pub metrics: Arc<Metrics>,
    /// When they were received.
    pub read_at: Instant,
}

/// Reads the pages of one engine.
#[derive(Copy, Clone)]
pub struct PageReader<'a> {
    /// Client that sends the requests.
    pub client: &'a HttpClient,
    /// The engine.
    pub url: &'a BaseUrl,
    /// Authorization header, if the engine needs one.
    pub authorization: Option<&'a str>,
    /// Size limit of a page. A larger page is considered absent.
    pub max_bytes: usize,
}

impl PageReader<'_> {
    /// Finds the kind of the engine. `models` is empty if they aren't known.
    ///
    /// # Errors
    /// The engine doesn't answer.
    pub async fn recognize(self, models: &[ServedModel]) -> Result<Kind, HttpError> {
        if let Some(kind) = Kind::of_models(models) {
            return Ok(kind);
        }
        for kind in Kind::KNOWN {
            if kind.has_signature(&self.pages(kind, kind.profile().signature_pages).await?) {
                return Ok(kind);
            }
        }
        Ok(Kind::Unknown)
    }

    /// Reads the load, which is empty if the engine reports none.
    ///
    /// # Errors
    /// The engine doesn't answer.
    pub async fn load(self, kind: Kind) -> Result<Metrics, HttpError> {
        let pages = self.pages(kind, kind.profile().load_pages).await?;
        Ok(kind.load(&pages).unwrap_or_default())
    }

    /// Requests pages concurrently.
    ///
    /// # Errors
    /// The engine can't be reached, or a page takes longer than 2 s.
    pub async fn pages(self, kind: Kind, paths: &[&'static str]) -> Result<Pages, HttpError> {
        let mut requests = Vec::new();
        for path in paths {
            let (path, query) = path.split_once('?').unwrap_or((path, ""));
            let mut request = self.client.get(self.url, path).authorization(self.authorization);
            if !query.is_empty() {
                request = request.query(query);
            }
            if !kind.profile().allows_keep_alive {
                request = request.close_connection();
            }
            requests.push(request.max_bytes(self.max_bytes).send(TIMEOUT));
        }
        let responses = join_all(requests).await;
        let mut pages = Pages::default();
        for (path, response) in paths.iter().zip(responses) {
            match response {
                Ok(response) if response.status == StatusCode::OK => _ = pages.0.insert(path, response.body),
                Ok(_) | Err(HttpError::Invalid(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(pages)
    }
}
