//! Client of the Kubernetes TokenReview API (authentication.k8s.io/v1). A token is allowed if the API server returns
//! our audience and a user that the operator listed. The list is needed because any pod can request a token for any
//! audience. Allowed tokens are cached for a short time, rejected ones never.

use crate::auth::{TokenHash, token_hash};
use hyper::StatusCode;
use parking_lot::Mutex;
use prefixd_net::BaseUrl;
use prefixd_net::http_client::{HttpClient, HttpError, HttpResponse};
use prefixd_net::reload::Reloadable;
use serde::Deserialize;
use serde_json::json;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Maximum concurrent requests to the API server.
const MAX_CONCURRENT_REVIEWS: usize = 16;
/// Maximum allowed tokens in the cache.
const MAX_CACHED: usize = 1_024;
/// Time for which an allowed token is cached.
const CACHE_TTL: Duration = Duration::from_secs(10);
const DEFAULT_PATH: &str = "/apis/authentication.k8s.io/v1/tokenreviews";

/// Audience of a token, as in a Kubernetes TokenReview.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub enum Audience {
    /// Callers of /policy.
    Policy,
    /// Callers of the other paths, such as /snapshot and /probe.
    Controller,
}

impl Audience {
    fn name(self) -> &'static str {
        match self {
            Self::Policy => "inferencecache.io/policy",
            Self::Controller => "inferencecache.io/controller",
        }
    }
}

/// Result of a token review.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReviewResult {
    /// The token is valid for the audience and belongs to this listed user.
    Allowed(String),
    /// The token is valid for the audience, but its user isn't listed.
    UserNotListed,
    /// The token isn't valid for the audience.
    Invalid,
}

/// Why a token couldn't be reviewed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ReviewError {
    #[error("the token reviewer did not respond within {0:?}")]
    Timeout(Duration),
    #[error("the token reviewer at {url} failed: {source}")]
    Request { url: Box<BaseUrl>, source: HttpError },
    #[error("the token reviewer at {url} failed: status {status}")]
    Status { url: Box<BaseUrl>, status: StatusCode },
    /// The parser's error is dropped, because it may quote the token.
    #[error("the token reviewer at {url} failed: the response is not a TokenReview")]
    InvalidResponse { url: Box<BaseUrl> },
}

/// Configuration of a [`TokenReviewer`].
pub struct TokenReviewConfig {
    /// URL of the API server. If it has no path, the standard path of the TokenReview API is used.
    pub url: BaseUrl,
    /// TLS configuration that trusts the API server's CA; required for https.
    pub ca: Option<Arc<Reloadable<Arc<rustls::ClientConfig>>>>,
    /// Token that authenticates this node to the API server.
    pub own_token: Option<Arc<Reloadable<String>>>,
    /// Names of the allowed users.
    pub users: Vec<String>,
    /// Timeout of a review, including the wait for other reviews to finish.
    pub timeout: Duration,
}

#[derive(PartialEq, Eq, Hash)]
struct CacheKey {
    hash: TokenHash,
    audience: Audience,
}

impl CacheKey {
    fn new(token: &str, audience: Audience) -> Self {
        Self { hash: token_hash(token), audience }
    }
}

/// The review of an allowed token.
struct CachedReview {
    user: String,
    requested_at: Instant,
}

impl CachedReview {
    fn is_fresh(&self) -> bool {
        self.requested_at.elapsed() < CACHE_TTL
    }
}

/// Reviews tokens and caches the allowed ones.
pub struct TokenReviewer {
    config: TokenReviewConfig,
    permits: Semaphore,
    cache: Mutex<HashMap<CacheKey, CachedReview>>,
}

/// The fields of a TokenReview response that the node reads.
#[derive(Debug, Default, Deserialize)]
struct TokenReview {
    #[serde(default)]
    status: TokenReviewStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TokenReviewStatus {
    authenticated: bool,
    user: TokenUser,
    audiences: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TokenUser {
    username: String,
}

impl TokenReviewer {
    /// Creates a reviewer with an empty cache.
    pub fn new(config: TokenReviewConfig) -> Self {
        Self { config, permits: Semaphore::new(MAX_CONCURRENT_REVIEWS), cache: Mutex::default() }
    }

    /// Reviews a token, or takes the result from the cache.
    ///
    /// # Errors
    /// The API server can't be reached, is too slow, or returns an error.
    pub async fn review(&self, audience: Audience, token: &str) -> Result<ReviewResult, ReviewError> {
        let key = CacheKey::new(token, audience);
        if let Some(user) = self.cached_user(&key) {
            return Ok(ReviewResult::Allowed(user));
        }
        let requested_at = Instant::now();
        let timeout = self.config.timeout;
        let call = self.call_api_server(token, audience.name());
        let response = tokio::time::timeout(timeout, call).await.map_err(|_| ReviewError::Timeout(timeout))??;
        let result = self.evaluate(&response.status, audience.name());
        if let ReviewResult::Allowed(user) = &result {
            self.add_to_cache(key, user, requested_at);
        }
        Ok(result)
    }

    fn evaluate(&self, status: &TokenReviewStatus, audience: &str) -> ReviewResult {
        if !status.authenticated || !status.audiences.iter().any(|returned| returned == audience) {
            return ReviewResult::Invalid;
        }
        let user = &status.user.username;
        if self.config.users.contains(user) { ReviewResult::Allowed(user.clone()) } else { ReviewResult::UserNotListed }
    }

    fn cached_user(&self, key: &CacheKey) -> Option<String> {
        let cache = self.cache.lock();
        let review = cache.get(key)?;
        review.is_fresh().then(|| review.user.clone())
    }

    /// Caches a review, unless the cache is full of fresh ones.
    fn add_to_cache(&self, key: CacheKey, user: &str, requested_at: Instant) {
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED {
            cache.retain(|_, review| review.is_fresh());
        }
        if cache.len() < MAX_CACHED {
            cache.insert(key, CachedReview { user: user.to_owned(), requested_at });
        }
    }

    async fn call_api_server(&self, token: &str, audience: &str) -> Result<TokenReview, ReviewError> {
        // The semaphore is never closed, so this always holds a permit.
        let _permit = self.permits.acquire().await;
        let url = &self.config.url;
        let body = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenReview",
            "spec": {"token": token, "audiences": [audience]},
        });
        let authorization = self.config.own_token.as_ref().map(|own| format!("Bearer {}", own.current()));
        // The CA may have changed since the last review.
        let client = HttpClient::with_tls(self.config.ca.as_ref().map(|ca| ca.current().as_ref().clone()));
        let path_suffix = if url.path().is_empty() { DEFAULT_PATH } else { "" };
        let request = client.post(url, path_suffix, body.to_string());
        let response = request.authorization(authorization.as_deref()).send(self.config.timeout).await;
        let HttpResponse { status, body } =
            response.map_err(|source| ReviewError::Request { url: Box::new(url.clone()), source })?;
        if !status.is_success() {
            return Err(ReviewError::Status { url: Box::new(url.clone()), status });
        }
        serde_json::from_slice(&body).map_err(|_| ReviewError::InvalidResponse { url: Box::new(url.clone()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reviewer(users: &[&str]) -> TokenReviewer {
        TokenReviewer::new(TokenReviewConfig {
            url: "http://127.0.0.1:1".parse().unwrap(),
            ca: None,
            own_token: None,
            users: users.iter().map(|user| (*user).to_owned()).collect(),
            timeout: Duration::from_secs(1),
        })
    }

    #[test]
    fn allows_only_listed_users_with_our_audience() {
        let reviewer = reviewer(&["good"]);
        for (response, expected) in [
            (
                json!({"authenticated": true, "user": {"username": "good"}, "audiences": ["p", "x"]}),
                ReviewResult::Allowed("good".into()),
            ),
            (
                json!({"authenticated": true, "user": {"username": "bad"}, "audiences": ["p"]}),
                ReviewResult::UserNotListed,
            ),
            (json!({"authenticated": true, "user": {"username": "good"}, "audiences": ["c"]}), ReviewResult::Invalid),
            (json!({"authenticated": true, "user": {"username": "good"}}), ReviewResult::Invalid),
            (json!({"authenticated": false, "user": {"username": "good"}, "audiences": ["p"]}), ReviewResult::Invalid),
            (json!({}), ReviewResult::Invalid),
        ] {
            let status: TokenReviewStatus = serde_json::from_value(response.clone()).unwrap();
            assert_eq!(reviewer.evaluate(&status, "p"), expected, "{response}");
        }
    }

    #[test]
    fn limits_the_size_of_the_cache() {
        let reviewer = reviewer(&[]);
        for i in 0..MAX_CACHED + 10 {
            reviewer.add_to_cache(CacheKey::new(&i.to_string(), Audience::Policy), "good", Instant::now());
        }
        assert_eq!(reviewer.cache.lock().len(), MAX_CACHED);
        assert_eq!(reviewer.cached_user(&CacheKey::new("0", Audience::Policy)).as_deref(), Some("good"));
        assert_eq!(reviewer.cached_user(&CacheKey::new("0", Audience::Controller)), None);
    }

    #[test]
    fn each_review_expires_and_is_replaced_by_the_next() {
        let reviewer = reviewer(&[]);
        let key = || CacheKey::new("token", Audience::Policy);
        for user in ["first", "second"] {
            reviewer.add_to_cache(key(), user, Instant::now());
            assert_eq!(reviewer.cached_user(&key()).as_deref(), Some(user));
            reviewer.cache.lock().get_mut(&key()).unwrap().requested_at -= CACHE_TTL;
            assert_eq!(reviewer.cached_user(&key()), None);
        }
    }
}
