//! Requests with which a node examines an engine.

use crate::engines::health::{Canary, Condition};
use prefixd_net::BaseUrl;
use prefixd_net::engine_metrics::Metrics;
use prefixd_net::http_client::{HttpClient, HttpError, StatusCode};
use serde::Deserialize;
use serde_json::json;
use std::time::Duration;

/// Timeout for a page that takes no work.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);
const CANARY_TIMEOUT: Duration = Duration::from_secs(4);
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

/// Entry of an engine's `/v1/models`.
#[derive(Debug, Deserialize)]
pub(crate) struct ServedModel {
    pub(crate) id: String,
    /// Base model, if this is an adapter.
    pub(crate) parent: Option<String>,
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

    /// Reads `/metrics`. `None` if there is no answer; empty if the page isn't that of a known engine.
    pub async fn metrics(self) -> Option<Metrics> {
        let (_, page) = self.get("/metrics", MAX_METRICS_BYTES).await.ok()?;
        Some(Metrics::parse(&String::from_utf8_lossy(&page)).unwrap_or_default())
    }

    /// Reads the names under which the engine serves its model and its adapters.
    pub(crate) async fn models(self) -> Result<Vec<ServedModel>, NoModels> {
        #[derive(Deserialize)]
        struct List {
            data: Vec<ServedModel>,
        }
        match self.get("/v1/models", MAX_MODELS_BYTES).await {
            Ok((StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _)) => Err(NoModels::NeedsKey),
            Ok((StatusCode::OK, page)) => {
                let models = serde_json::from_slice(&page).map(|list: List| list.data);
                models.ok().filter(|models| !models.is_empty()).ok_or(NoModels::Unavailable)
            }
            _ => Err(NoModels::Unavailable),
        }
    }

    /// Asks the base model for one token, or for an embedding if it generates none.
    pub(crate) async fn canary(self) -> Canary {
        let models = self.models().await.unwrap_or_default();
        let model = models.iter().find(|model| model.parent.is_none()).map(|model| &model.id);
        for (path, body) in [
            ("/v1/completions", json!({"model": model, "prompt": "ping", "max_tokens": 1})),
            ("/v1/embeddings", json!({"model": model, "input": "ping"})),
        ] {
            let request = self.client.post(self.url, path, body.to_string()).authorization(self.authorization);
            match request.max_bytes(MAX_MODELS_BYTES).send(CANARY_TIMEOUT).await.map(|response| response.status) {
                Ok(StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED) => {}
                Ok(status) if status.is_server_error() => return Canary::Failed,
                Ok(_) => break,
                Err(_) => return Canary::Unanswered,
            }
        }
        Canary::Passed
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
