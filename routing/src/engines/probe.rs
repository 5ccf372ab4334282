//! Requests with which a node examines an engine.

use crate::engines::health::{Canary, Condition};
use prefixd_net::BaseUrl;
use prefixd_net::engine_metrics::Metrics;
use prefixd_net::engine_models::{ServedModel, parse_models};
use prefixd_net::http_client::{HttpClient, HttpError, StatusCode};
use serde_json::json;
use std::time::Duration;

/// Timeout for a page that takes no work.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a canary. It waits in the engine's queue like any request, and may make the engine load its model.
const CANARY_TIMEOUT: Duration = Duration::from_secs(120);
/// Header with the data-parallel rank that is to compute a request.
pub(crate) const RANK_HEADER: &str = "x-data-parallel-rank";
/// Largest list of models, and largest metrics page. An engine chooses their size, and may belong to a tenant.
pub(crate) const MAX_MODELS_BYTES: usize = 1 << 20;
const MAX_METRICS_BYTES: usize = 4 << 20;

/// Requests to one engine.
#[derive(Copy, Clone, Debug)]
pub struct Probe<'a> {
    /// Client that sends them.
    pub client: &'a HttpClient,
    /// The engine.
    pub url: &'a BaseUrl,
    /// Authorization header, if the engine needs one.
    pub authorization: Option<&'a str>,
}

/// Reason why an engine's models aren't known.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum NoModels {
    NeedsKey,
    Unavailable,
}

impl Probe<'_> {
    /// Reads `/health`. An engine without that page counts as healthy.
    pub async fn health(self) -> Condition {
        match self.get("/health", MAX_MODELS_BYTES).await {
            Ok((status, _)) if status.is_server_error() => Condition::Unhealthy,
            Ok(_) => Condition::Healthy,
            Err(HttpError::Refused | HttpError::Connect(_)) => Condition::Unreachable,
            Err(HttpError::Timeout(_) | HttpError::Invalid(_)) => Condition::Hanging,
        }
    }

    /// False if `/health` fails or breaks the connection. A slow answer is no sign of a crash.
    pub(crate) async fn is_alive(self) -> bool {
        match self.get("/health", MAX_MODELS_BYTES).await {
            Ok((status, _)) => !status.is_server_error(),
            Err(error) => matches!(error, HttpError::Timeout(_)),
        }
    }

    /// Reads `/metrics`. `None` if there is no answer; empty if the page isn't that of a known engine.
    pub async fn metrics(self) -> Option<Metrics> {
        let (_, page) = self.get("/metrics", MAX_METRICS_BYTES).await.ok()?;
        Some(Metrics::parse(&String::from_utf8_lossy(&page)).unwrap_or_default())
    }

    /// Reads the names under which the engine serves its model and its adapters.
    pub(crate) async fn models(self) -> Result<Vec<ServedModel>, NoModels> {
        match self.get("/v1/models", MAX_MODELS_BYTES).await {
            Ok((StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _)) => Err(NoModels::NeedsKey),
            Ok((StatusCode::OK, page)) => {
                parse_models(&page).filter(|models| !models.is_empty()).ok_or(NoModels::Unavailable)
            }
            _ => Err(NoModels::Unavailable),
        }
    }

    /// Asks a model for one token, or for an embedding if it generates none. `rank` is the value of [`RANK_HEADER`].
    pub(crate) async fn canary(self, model: Option<&str>, rank: Option<u32>) -> Canary {
        let rank = rank.map(|rank| rank.to_string());
        for (path, body) in [
            ("/v1/completions", json!({"model": model, "prompt": "ping", "max_tokens": 1})),
            ("/v1/embeddings", json!({"model": model, "input": "ping"})),
        ] {
            let mut request = self.client.post(self.url, path, body.to_string()).authorization(self.authorization);
            if let Some(rank) = &rank {
                request = request.header(RANK_HEADER, rank);
            }
            let Ok(response) = request.max_bytes(MAX_MODELS_BYTES).send(CANARY_TIMEOUT).await else {
                return Canary::Unanswered;
            };
            match response.status {
                StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED => {}
                StatusCode::SERVICE_UNAVAILABLE => return Canary::Refused,
                status if status.is_server_error() => return Canary::Failed,
                status if status.is_success() => return Canary::Passed,
                _ => return Canary::Refused,
            }
        }
        Canary::Refused
    }

    /// True if the engine has stored a response of the Responses API.
    pub(crate) async fn has_response(self, id: &str) -> bool {
        let path = format!("/v1/responses/{id}");
        let status = self.client.get(self.url, &path).authorization(self.authorization).status(TIMEOUT).await;
        status.is_ok_and(|status| status == StatusCode::OK)
    }

    async fn get(self, path: &str, max_bytes: usize) -> Result<(StatusCode, bytes::Bytes), HttpError> {
        let request = self.client.get(self.url, path).authorization(self.authorization).max_bytes(max_bytes);
        request.send(TIMEOUT).await.map(|response| (response.status, response.body))
    }
}
