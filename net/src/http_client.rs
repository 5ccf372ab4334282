//! The HTTP client for whole responses. Every request has a timeout and a limit for the size of the response. It
//! follows no redirect and uses no proxy, so a request only reaches the server that it names.

use crate::BaseUrl;
pub use crate::http_error::HttpError;
use crate::http_server::FOR_ENGINES_ONLY;
use crate::http_stream::StreamingClient;
use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures::StreamExt;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response};
use rustls::ClientConfig;
use std::sync::Arc;
use std::time::Duration;

pub use hyper::StatusCode;

/// Default size limit of a response. It is enough for a long tokenized prompt.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Causes of [`HttpError::Invalid`] that this client detects itself.
#[derive(Debug, thiserror::Error)]
enum InvalidCause {
    #[error("the token has characters that HTTP doesn't allow")]
    Token,
    #[error("it is larger than {max_bytes} bytes")]
    TooLarge { max_bytes: usize },
}

/// HTTP/1.1 client that keeps connections alive. Clones share them. By default it trusts the CAs of the system, or
/// those in the file that the variable `SSL_CERT_FILE` names. That file may also hold a server's own certificate.
#[derive(Clone, Debug, Default)]
pub struct HttpClient {
    streaming: Arc<StreamingClient>,
}

/// Request that is not sent yet.
#[derive(Debug)]
#[must_use]
pub struct HttpRequest<'a> {
    client: &'a HttpClient,
    server: &'a BaseUrl,
    path: &'a str,
    query: Option<&'a str>,
    /// The body of a POST request. A request without it is a GET.
    json: Option<Bytes>,
    authorization: Option<&'a str>,
    headers: Vec<(&'static str, &'a str)>,
    max_bytes: usize,
}

/// Complete response.
#[derive(Debug)]
pub struct HttpResponse {
    /// The status code, which may be an error.
    pub status: StatusCode,
    /// The whole body.
    pub body: Bytes,
}

impl HttpClient {
    /// Creates a client with its own CA and certificate for `https`. `None` gives the default.
    pub fn with_tls(tls: Option<Arc<ClientConfig>>) -> Self {
        Self { streaming: Arc::new(StreamingClient::with_tls(tls)) }
    }

    /// Prepares a GET request. `path` is empty or begins with a slash.
    pub fn get<'a>(&'a self, server: &'a BaseUrl, path: &'a str) -> HttpRequest<'a> {
        HttpRequest {
            client: self,
            server,
            path,
            query: None,
            json: None,
            authorization: None,
            headers: Vec::new(),
            max_bytes: MAX_RESPONSE_BYTES,
        }
    }

    /// Prepares a POST request with a JSON body.
    pub fn post<'a>(&'a self, server: &'a BaseUrl, path: &'a str, json: impl Into<Bytes>) -> HttpRequest<'a> {
        HttpRequest { json: Some(json.into()), ..self.get(server, path) }
    }
}

impl<'a> HttpRequest<'a> {
    /// Sets the query, without its question mark.
    pub fn query(self, query: &'a str) -> Self {
        Self { query: Some(query), ..self }
    }

    /// Sets the value of the Authorization header.
    pub fn authorization(self, authorization: Option<&'a str>) -> Self {
        Self { authorization, ..self }
    }

    /// Adds a header.
    pub fn header(mut self, name: &'static str, value: &'a str) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Closes the connection after the response, instead of keeping it alive.
    pub fn close_connection(self) -> Self {
        self.header("connection", "close")
    }

    /// Sets the size limit of the response's body.
    pub fn max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Sends the request, and returns the status without reading the body.
    ///
    /// # Errors
    /// There is no response within `timeout`.
    pub async fn status(self, timeout: Duration) -> Result<StatusCode, HttpError> {
        let head = tokio::time::timeout(timeout, self.response_head()).await;
        let response = head.map_err(|_| HttpError::Timeout(timeout))??;
        Ok(response.status())
    }

    /// Sends the request, and reads the whole response.
    ///
    /// # Errors
    /// There is no complete response within `timeout`. An error status is returned as a response.
    pub async fn send(self, timeout: Duration) -> Result<HttpResponse, HttpError> {
        tokio::time::timeout(timeout, self.whole_response()).await.map_err(|_| HttpError::Timeout(timeout))?
    }

    /// Sends the request, and waits for the headers of the response.
    async fn response_head(self) -> Result<Response<Body>, HttpError> {
        let target = self.server.request_target(self.path, self.query);
        let mut request = Request::builder().uri(target).header(ACCEPT, "*/*");
        if self.json.is_some() {
            request = request.method(Method::POST).header(CONTENT_TYPE, "application/json");
        }
        if self.server.is_for_engines_only() {
            // The address could be a port of prefixd, which refuses requests with this header.
            request = request.header(FOR_ENGINES_ONLY, "true");
        }
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        if let Some(authorization) = self.authorization {
            let mut value =
                HeaderValue::from_str(authorization).map_err(|_| HttpError::invalid(InvalidCause::Token))?;
            value.set_sensitive(true);
            request = request.header(AUTHORIZATION, value);
        }
        let body = Body::from(self.json.unwrap_or_default());
        let request = request.body(body).map_err(HttpError::invalid)?;
        // The target already begins with the server's path.
        self.client.streaming.send(&self.server.without_path(), request).await
    }

    /// Sends the request, and reads the response within the size limit.
    async fn whole_response(self) -> Result<HttpResponse, HttpError> {
        let max_bytes = self.max_bytes;
        let response = self.response_head().await?;
        let too_large = || HttpError::invalid(InvalidCause::TooLarge { max_bytes });
        if response.body().size_hint().lower() > max_bytes as u64 {
            return Err(too_large());
        }
        let status = response.status();
        let mut chunks = response.into_body().into_data_stream();
        let mut body = Vec::new();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(HttpError::invalid)?;
            if body.len() + chunk.len() > max_bytes {
                return Err(too_large());
            }
            body.extend_from_slice(&chunk);
        }
        Ok(HttpResponse { status, body: body.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::response::Redirect;
    use axum::routing::get;
    use futures::stream;
    use std::io;
    use tokio::time::timeout;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn paths_are_encoded_and_appended_to_the_path_of_the_server() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let echo = axum::Router::new().fallback(async |uri: hyper::Uri| uri.to_string());
        tokio::spawn(axum::serve(listener, echo).into_future());
        let client = HttpClient::default();
        for (base, path, expected) in [
            ("", "", "/?q=a%20b"),
            ("", "/metrics", "/metrics?q=a%20b"),
            ("/engine", "", "/engine?q=a%20b"),
            ("/engine/", "/metrics", "/engine/metrics?q=a%20b"),
            ("/engine", "/a b?c", "/engine/a%20b%3Fc?q=a%20b"),
        ] {
            let server: BaseUrl = format!("{address}{base}").parse().unwrap();
            let response = client.get(&server, path).query("q=a b").send(TIMEOUT).await.unwrap();
            assert_eq!(response.body, expected);
        }
    }

    #[tokio::test]
    async fn follows_no_redirect_and_tells_failures_apart() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server: BaseUrl = listener.local_addr().unwrap().to_string().parse().unwrap();
        let routes = axum::Router::new()
            .route("/moved", get(async || Redirect::temporary("/large")))
            .route("/large", get(async || vec![0; MAX_RESPONSE_BYTES + 1]))
            .route("/hang", get(std::future::pending::<()>));
        tokio::spawn(axum::serve(listener, routes).into_future());
        let client = HttpClient::default();
        let moved = client.get(&server, "/moved").send(TIMEOUT).await.unwrap();
        assert_eq!(moved.status, StatusCode::TEMPORARY_REDIRECT);
        let large = client.get(&server, "/large").send(TIMEOUT).await;
        assert!(matches!(large, Err(HttpError::Invalid(_))), "{:?}", large.map(|response| response.body.len()));
        let hanging = client.get(&server, "/hang").send(Duration::from_millis(10)).await;
        assert!(matches!(hanging, Err(HttpError::Timeout(_))), "{hanging:?}");
        let status = timeout(TIMEOUT, client.get(&server, "/hang").status(Duration::from_millis(10))).await;
        assert!(matches!(status, Ok(Err(HttpError::Timeout(_)))), "{status:?}");
        let closed = prefixd_test_support::ports::reserve_addr().to_string().parse().unwrap();
        let refused = client.get(&closed, "").send(TIMEOUT).await;
        assert!(matches!(refused, Err(HttpError::Refused)), "{refused:?}");
    }

    #[tokio::test]
    async fn limits_the_size_and_the_time_of_a_response_without_a_length() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server: BaseUrl = listener.local_addr().unwrap().to_string().parse().unwrap();
        let routes = axum::Router::new()
            .route("/chunks", get(async || Body::from_stream(stream::iter(["ab"; 5].map(io::Result::Ok)))))
            .route("/stall", get(async || Body::from_stream(stream::pending::<io::Result<Bytes>>())));
        tokio::spawn(axum::serve(listener, routes).into_future());
        let client = HttpClient::default();
        assert_eq!(client.get(&server, "/chunks").max_bytes(10).send(TIMEOUT).await.unwrap().body.len(), 10);
        let large = client.get(&server, "/chunks").max_bytes(9).send(TIMEOUT).await;
        assert!(matches!(large, Err(HttpError::Invalid(_))), "{large:?}");
        let stalled = timeout(TIMEOUT, client.get(&server, "/stall").send(Duration::from_millis(100))).await;
        assert!(matches!(stalled, Ok(Err(HttpError::Timeout(_)))), "{stalled:?}");
    }
}
