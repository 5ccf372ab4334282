//! The HTTP client for whole responses. Every request has a timeout and a limit for the size of the response. It follows no
//! redirect and uses no proxy, so a request only reaches the server that it names.

use crate::BaseUrl;
use crate::environment::{self, Simulation};
pub use crate::http_error::HttpError;
use crate::http_server::FOR_ENGINES_ONLY;
use crate::tls_config::client_config;
use bytes::Bytes;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use reqwest::{Client, Method, redirect};
use rustls::{ClientConfig, RootCertStore};
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use reqwest::StatusCode;

/// Default limit of a response, such as the token ids of a long prompt with their texts.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which an unused connection is kept. vLLM and SGLang close theirs after 5 s.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of TLS servers with a client of their own. Beyond that, all of these clients are created again.
pub(crate) const MAX_TLS_SERVERS: usize = 4_096;

/// HTTP/1.1 client that keeps connections alive. Clones share them. By default it trusts the CAs of the system, or
/// those in the file that the variable `SSL_CERT_FILE` names.
#[derive(Clone, Debug, Default)]
pub struct HttpClient {
    tls: Option<Arc<ClientConfig>>,
    /// Clients for `http` and for `https`, created at their first use, because the CAs of the system take milliseconds
    /// to load.
    clients: Arc<[OnceLock<Result<Client, String>>; 2]>,
    /// Clients for `https` URLs with an address. A client resolves a name in one way, so each address needs its own.
    by_address: Arc<Mutex<HashMap<BaseUrl, Client>>>,
}

/// Request that is not sent yet.
#[derive(Debug)]
#[must_use]
pub struct HttpRequest<'a> {
    client: &'a HttpClient,
    server: &'a BaseUrl,
    path: &'a str,
    query: Option<&'a str>,
    json: Option<Bytes>,
    authorization: Option<&'a str>,
    headers: Vec<(&'static str, &'a str)>,
    max_bytes: usize,
}

/// Complete response.
#[derive(Debug)]
pub struct HttpResponse {
    /// Status.
    pub status: StatusCode,
    /// Body.
    pub body: Bytes,
}

impl HttpClient {
    /// Creates a client with its own CA and certificate for `https`. `None` gives the default.
    pub fn with_tls(tls: Option<Arc<ClientConfig>>) -> Self {
        Self { tls, ..Self::default() }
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

    fn client(&self, server: &BaseUrl) -> Result<Client, String> {
        let is_https = server.is_https();
        if !is_https || server.address().is_none() {
            return self.clients[usize::from(is_https)].get_or_init(|| self.build(server)).clone();
        }
        let mut clients = self.by_address.lock();
        if let Some(client) = clients.get(server) {
            return Ok(client.clone());
        }
        if clients.len() >= MAX_TLS_SERVERS {
            clients.clear();
        }
        let client = self.build(server)?;
        clients.insert(server.clone(), client.clone());
        Ok(client)
    }

    fn build(&self, server: &BaseUrl) -> Result<Client, String> {
        let is_https = server.is_https();
        let mut tls = Arc::unwrap_or_clone(match &self.tls {
            Some(tls) => Arc::clone(tls),
            None => default_tls(is_https)?,
        });
        // The configuration may be one for gRPC.
        tls.alpn_protocols.clear();
        let mut builder =
            Client::builder().tls_backend_preconfigured(tls).no_proxy().redirect(redirect::Policy::none());
        if is_https && let Some(address) = server.address() {
            builder = builder.resolve(server.host(), address);
        }
        builder
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build()
            .map_err(|error| error.to_string())
    }
}

/// Trusts the CAs of the system, which are only loaded for `https`.
pub(crate) fn default_tls(is_https: bool) -> Result<Arc<ClientConfig>, String> {
    let mut roots = RootCertStore::empty();
    if is_https {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    client_config(roots, None, None)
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

    /// Sets whether the connection may be used again. By default it may.
    pub fn keep_alive(self, is_allowed: bool) -> Self {
        if is_allowed { self } else { self.header("connection", "close") }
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
        Ok(tokio::time::timeout(timeout, self.start()).await.map_err(|_| HttpError::Timeout(timeout))??.status())
    }

    /// Sends the request, and reads the whole response.
    ///
    /// # Errors
    /// There is no complete response within `timeout`. A response is no error, whatever its status.
    pub async fn send(self, timeout: Duration) -> Result<HttpResponse, HttpError> {
        tokio::time::timeout(timeout, self.exchange()).await.unwrap_or(Err(HttpError::Timeout(timeout)))
    }

    async fn start(self) -> Result<reqwest::Response, HttpError> {
        let method = if self.json.is_some() { Method::POST } else { Method::GET };
        let client = self.client.client(self.server).map_err(HttpError::Connect)?;
        let mut page = self.server.page(self.path);
        page.set_query(self.query);
        if let Some(address) = self.server.address().filter(|_| !self.server.is_https()) {
            // This fails only for URLs without a host.
            _ = page.set_ip_host(address.ip());
        }
        let mut request = client.request(method, page).header(HOST, self.server.authority());
        if let Some(json) = self.json {
            request = request.header(CONTENT_TYPE, "application/json").body(json);
        }
        if self.server.is_unverified() {
            request = request.header(FOR_ENGINES_ONLY, "true");
        }
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        if let Some(authorization) = self.authorization {
            let value = HeaderValue::from_str(authorization);
            let mut value =
                value.map_err(|_| HttpError::Invalid("the token has characters that HTTP doesn't allow".into()))?;
            value.set_sensitive(true);
            request = request.header(AUTHORIZATION, value);
        }
        match environment::simulation() {
            Some(world) => Box::pin(send_in_simulation(&*world, self.server, request)).await,
            None => request.send().await.map_err(classify),
        }
    }

    async fn exchange(self) -> Result<HttpResponse, HttpError> {
        let max_bytes = self.max_bytes;
        let mut response = self.start().await?;
        let too_large = || HttpError::Invalid(format!("it is larger than {max_bytes} bytes"));
        if response.content_length().is_some_and(|length| length > max_bytes as u64) {
            return Err(too_large());
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(classify)? {
            if body.len() + chunk.len() > max_bytes {
                return Err(too_large());
            }
            body.extend_from_slice(&chunk);
        }
        Ok(HttpResponse { status: response.status(), body: body.into() })
    }
}

async fn send_in_simulation(
    world: &dyn Simulation,
    server: &BaseUrl,
    request: reqwest::RequestBuilder,
) -> Result<reqwest::Response, HttpError> {
    let request: hyper::Request<reqwest::Body> = request.build().and_then(TryInto::try_into).map_err(classify)?;
    let (head, body) = world.send(server, request.map(axum::body::Body::new)).await?.into_parts();
    let body = axum::body::to_bytes(body, MAX_RESPONSE_BYTES).await.map_err(|error| HttpError::new(&error, false))?;
    Ok(hyper::Response::from_parts(head, body).into())
}

fn classify(error: reqwest::Error) -> HttpError {
    HttpError::new(&error, error.is_connect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::response::Redirect;
    use axum::routing::get;

    const TIMEOUT: Duration = Duration::from_secs(20);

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
        assert_eq!(client.get(&server, "/moved").send(TIMEOUT).await.unwrap().status, StatusCode::TEMPORARY_REDIRECT);
        assert!(matches!(client.get(&server, "/large").send(TIMEOUT).await, Err(HttpError::Invalid(_))));
        let hanging = client.get(&server, "/hang").send(Duration::from_millis(10)).await;
        assert!(matches!(hanging, Err(HttpError::Timeout(_))));
        let closed = prefixd_test_support::ports::reserve_addr().to_string().parse().unwrap();
        assert!(matches!(client.get(&closed, "").send(TIMEOUT).await, Err(HttpError::Refused)));
    }
}
