//! Requests to an engine's HTTP port.

use prefixd_kinds::PageReader;
use prefixd_net::http_client::{HttpClient, HttpError, HttpResponse};
use prefixd_net::{BaseUrl, UrlError};
use std::fmt;
use std::time::Duration;

/// Timeout for a page.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Largest page. The metrics of vLLM and the settings of SGLang grow with the number of ranks.
const MAX_PAGE_BYTES: usize = 8 << 20;

/// Invalid settings of an [`EngineApi`].
#[derive(Debug, thiserror::Error)]
pub enum EngineApiError {
    /// The URL is invalid.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The API key can't be sent in a header.
    #[error("the engine's key has characters that HTTP doesn't allow")]
    Key,
}

/// HTTP API of an engine.
#[derive(Clone)]
pub struct EngineApi {
    /// Address of the API.
    pub url: BaseUrl,
    authorization: Option<String>,
    client: HttpClient,
}

impl EngineApi {
    /// Creates a client for a URL like `http://10.0.0.7:8000`. `key` is for engines that were started with an API key.
    ///
    /// # Errors
    /// The URL is invalid, or a header can't contain the key.
    pub fn new(url: &str, key: Option<&str>) -> Result<Self, EngineApiError> {
        if key.is_some_and(|key| key.contains(char::is_control)) {
            return Err(EngineApiError::Key);
        }
        Ok(Self {
            url: url.parse()?,
            authorization: key.map(|key| format!("Bearer {key}")),
            client: HttpClient::default(),
        })
    }

    /// A reader for the pages of the engine's kind.
    pub fn reader(&self) -> PageReader<'_> {
        let authorization = self.authorization.as_deref();
        PageReader { client: &self.client, url: &self.url, authorization, max_bytes: MAX_PAGE_BYTES }
    }

    /// Requests a page.
    ///
    /// # Errors
    /// There is no response within 2 s.
    pub async fn get(&self, path: &str) -> Result<HttpResponse, HttpError> {
        self.client
            .get(&self.url, path)
            .authorization(self.authorization.as_deref())
            .max_bytes(MAX_PAGE_BYTES)
            .send(TIMEOUT)
            .await
    }

    /// Sends JSON.
    ///
    /// # Errors
    /// There is no response within `timeout`.
    pub async fn post(&self, path: &str, json: String, timeout: Duration) -> Result<HttpResponse, HttpError> {
        self.client
            .post(&self.url, path, json)
            .authorization(self.authorization.as_deref())
            .max_bytes(MAX_PAGE_BYTES)
            .send(timeout)
            .await
    }
}

impl fmt::Display for EngineApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.url.fmt(f)
    }
}

/// Leaves out the key.
impl fmt::Debug for EngineApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EngineApi({})", self.url)
    }
}
