//! Requests the pages that a dialect names.

use crate::health::EngineHealth;
use crate::kind::Kind;
use crate::metrics::Metrics;
use crate::models::ServedModel;
use crate::pages::Pages;
use futures::future::join_all;
use prefixd_net::BaseUrl;
use prefixd_net::http_client::{HttpClient, HttpError, HttpResponse, StatusCode};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for a page.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A result of [`PageReader::load`] that several components of a node share.
#[derive(Clone, Debug)]
pub struct LoadReading {
    /// The kind whose pages were read.
    pub kind: Kind,
    /// The engine's health at that time.
    pub health: EngineHealth,
    /// The content of the pages.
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

    /// Reads the health page. An engine without that page counts as ready.
    pub async fn health(self, kind: Kind) -> EngineHealth {
        match self.get(kind, kind.profile().health_page).await {
            Ok(response) if response.status.is_server_error() => EngineHealth::Unhealthy,
            Ok(_) => EngineHealth::Ready,
            Err(HttpError::Refused | HttpError::Connect(_)) => EngineHealth::Unreachable,
            Err(HttpError::Timeout(_) | HttpError::Invalid(_)) => EngineHealth::Hanging,
        }
    }

    /// Requests pages concurrently.
    ///
    /// # Errors
    /// The engine can't be reached, or a page takes longer than 2 s.
    pub async fn pages(self, kind: Kind, paths: &[&'static str]) -> Result<Pages, HttpError> {
        let responses = join_all(paths.iter().map(|path| self.get(kind, path))).await;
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

    /// Requests one page, whose path may have a query.
    pub(crate) async fn get(self, kind: Kind, path: &str) -> Result<HttpResponse, HttpError> {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let mut request = self.client.get(self.url, path).authorization(self.authorization);
        if !query.is_empty() {
            request = request.query(query);
        }
        if !kind.profile().allows_keep_alive {
            request = request.close_connection();
        }
        request.max_bytes(self.max_bytes).send(TIMEOUT).await
    }
}
