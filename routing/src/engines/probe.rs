//! Requests with which a node examines an engine.

use crate::engines::health::{Canary, Condition};
use crate::response::is_empty_abort;
use prefixd_kinds::instructions::RANK_HEADER;
use prefixd_kinds::models::{ServedModel, parse_models};
use prefixd_kinds::{Kind, PageReader};
use prefixd_net::BaseUrl;
use prefixd_net::http_client::{HttpClient, HttpError, StatusCode};
use serde_json::json;
use std::time::Duration;

/// Timeout for a page that takes no work.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a canary. It waits in the engine's queue like any request, and may make the engine load its model.
const CANARY_TIMEOUT: Duration = Duration::from_secs(120);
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

impl<'a> Probe<'a> {
    /// Reads the health page. An engine without that page is considered healthy.
    pub async fn health(self, kind: Kind) -> Condition {
        self.reader().health(kind).await.into()
    }

    /// False if the health page fails or breaks the connection. A slow answer is no sign of a crash.
    pub(crate) async fn is_alive(self, kind: Kind) -> bool {
        let profile = kind.profile();
        match self.get(profile.health_page, profile.allows_keep_alive).await {
            Ok((status, _)) => !status.is_server_error(),
            Err(error) => matches!(error, HttpError::Timeout(_)),
        }
    }

    /// A reader for the pages of the engine's kind.
    pub(crate) fn reader(self) -> PageReader<'a> {
        PageReader {
            client: self.client,
            url: self.url,
            authorization: self.authorization,
            max_bytes: MAX_METRICS_BYTES,
        }
    }

    /// Reads the names under which the engine serves its model and its adapters.
    /// It fails unless the engine accepts the key, also if the list is public.
    pub(crate) async fn models(self) -> Result<Vec<ServedModel>, NoModels> {
        let models = self.list_models().await?;
        let Some(page) = Kind::of_models(&models).and_then(|kind| kind.profile().key_page) else { return Ok(models) };
        match self.get(page, false).await {
            Ok((StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _)) => Err(NoModels::NeedsKey),
            Ok(_) => Ok(models),
            Err(_) => Err(NoModels::Unavailable),
        }
    }

    /// Reads `/v1/models`.
    pub(super) async fn list_models(self) -> Result<Vec<ServedModel>, NoModels> {
        match self.get("/v1/models", true).await {
            Ok((StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _)) => Err(NoModels::NeedsKey),
            Ok((StatusCode::OK, page)) => parse_models(&page).ok_or(NoModels::Unavailable),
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
                status if status.is_server_error() || is_empty_abort(&response.body) => return Canary::Failed,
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

    /// Reads a small page.
    pub(super) async fn get(self, path: &str, keep_alive: bool) -> Result<(StatusCode, bytes::Bytes), HttpError> {
        let request = self.client.get(self.url, path).authorization(self.authorization);
        let request = if keep_alive { request } else { request.close_connection() };
        request.max_bytes(MAX_MODELS_BYTES).send(TIMEOUT).await.map(|response| (response.status, response.body))
    }
}
