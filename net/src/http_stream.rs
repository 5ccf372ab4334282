//! The HTTP client for bodies that are streamed. It sends the path and the headers as they are given, and has no limits
//! of its own except for connecting: callers set them. Dropping a request or its response closes the connection.

use crate::BaseUrl;
use crate::http_client::{CONNECT_TIMEOUT, HttpError, IDLE_TIMEOUT, default_tls};
use crate::http_server::MAX_BUFFER_BYTES;
use axum::body::Body;
use hyper::{Request, Response};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use std::sync::OnceLock;
use std::time::Duration;

/// Interval of TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a connection fails whose data or probes aren't acknowledged, as when the server has lost power.
const USER_TIMEOUT: Duration = Duration::from_secs(10);

type Pool = Client<HttpsConnector<HttpConnector>, Body>;

/// HTTP/1.1 client that keeps connections alive. A connection runs on the runtime of the request that opened it.
#[derive(Debug, Default)]
pub struct StreamingClient {
    /// Connections for `http` and for `https`.
    pools: [OnceLock<Result<Pool, String>>; 2],
}

impl StreamingClient {
    /// Sends a request to a server, and waits for the headers of the response. Of the request's URI only the path and
    /// the query count.
    ///
    /// # Errors
    /// The server can't be reached, or closes the connection without a response. The request's body fails.
    pub async fn send(&self, server: &BaseUrl, mut request: Request<Body>) -> Result<Response<Body>, HttpError> {
        let pool = self.pools[usize::from(server.is_https())].get_or_init(|| pool(server.is_https()));
        let pool = pool.as_ref().map_err(|error| HttpError::Connect(error.clone()))?;
        let path = request.uri().path_and_query().map(|path| path.as_str()).filter(|path| path.starts_with('/'));
        let uri = format!("{server}{}", path.unwrap_or("/")).parse();
        *request.uri_mut() = uri.map_err(|error| HttpError::new(&error, false))?;
        let response = pool.request(request).await.map_err(|error| HttpError::new(&error, error.is_connect()))?;
        Ok(response.map(Body::new))
    }
}

fn pool(is_https: bool) -> Result<Pool, String> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_tcp_user_timeout(Some(USER_TIMEOUT));
    Ok(Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .http1_max_buf_size(MAX_BUFFER_BYTES)
        .build(HttpsConnector::from((tcp, default_tls(is_https)?))))
}
