//! The HTTP client for streamed bodies. It sends the path and the headers unchanged. It limits only the time to
//! connect, so callers must limit the duration and the size of a response. Dropping a request or its response closes
//! the connection.

use crate::http_error::HttpError;
use crate::http_server::MAX_BUFFER_BYTES;
use crate::pem::IdentityFiles;
use crate::tls_config::client_config_with;
use crate::tls_trust::{system_certificates, trusting_client_config};
use crate::{BaseUrl, FlagFile, TlsError, environment};
use axum::body::Body;
use hyper::header::{HOST, HeaderValue};
use hyper::http::uri::InvalidUri;
use hyper::{Request, Response, Uri};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::{InvalidDnsNameError, ServerName};
use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which an unused connection is kept. vLLM and SGLang close theirs after 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of TLS servers with a pool of their own. Beyond that, all of these pools are discarded.
const MAX_TLS_SERVERS: usize = 4_096;
/// Interval of TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// A connection fails if its data or probes aren't acknowledged within this time, as when the server has lost power.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens connections for `http` and `https` URLs.
pub type Connector = HttpsConnector<HttpConnector>;

type Pool = Client<Connector, Body>;

/// HTTP/1.1 client that keeps connections alive. A connection runs on the runtime of the request that opened it.
#[derive(Debug, Default)]
pub struct StreamingClient {
    tls: Option<Arc<ClientConfig>>,
    http: OnceLock<Pool>,
    /// Created at its first use, because the CAs of the system take milliseconds to load.
    https: OnceLock<Pool>,
    /// Pools for `https` URLs with a [fixed address](BaseUrl::at), by TLS server name. Their URIs contain only the
    /// address, so each name needs its own connector.
    https_by_name: Mutex<HashMap<String, Pool>>,
}

impl StreamingClient {
    /// Creates a client with its own CA and certificate for `https`. With `None`, it trusts the CAs of the system.
    pub(crate) fn with_tls(tls: Option<Arc<ClientConfig>>) -> Self {
        Self { tls, ..Self::default() }
    }

    /// Sends a request to a server, and waits for the headers of the response. Of the request's URI only the path and
    /// the query are used. They are appended to the server's path. The header `Host` is set to the server's name.
    ///
    /// # Errors
    /// The server can't be reached, it closes the connection without a response, or the request's body fails.
    pub async fn send(&self, server: &BaseUrl, mut request: Request<Body>) -> Result<Response<Body>, HttpError> {
        if let Some(simulation) = environment::simulation() {
            return simulation.send(server, request).await;
        }
        let pool = self.pool(server).map_err(|error| HttpError::Connect(error.into()))?;
        *request.uri_mut() = absolute_uri(server, request.uri()).map_err(HttpError::invalid)?;
        let host = HeaderValue::from_str(server.authority()).map_err(HttpError::invalid)?;
        request.headers_mut().insert(HOST, host);
        let response = pool.request(request).await?;
        Ok(response.map(Body::new))
    }

    fn pool(&self, server: &BaseUrl) -> Result<Cow<'_, Pool>, InvalidDnsNameError> {
        if !server.is_https() {
            // The connector requires a TLS configuration, but never uses it.
            return Ok(Cow::Borrowed(self.http.get_or_init(|| new_pool(trusting_client_config(Vec::new()), None))));
        }
        if server.address().is_none() {
            return Ok(Cow::Borrowed(self.https.get_or_init(|| new_pool(self.tls_config(), None))));
        }
        let mut pools = self.https_by_name.lock();
        if let Some(pool) = pools.get(server.host()) {
            return Ok(Cow::Owned(pool.clone()));
        }
        if pools.len() >= MAX_TLS_SERVERS {
            pools.clear();
        }
        let name = ServerName::try_from(server.host().to_owned())?;
        let pool = new_pool(self.tls_config(), Some(name));
        pools.insert(server.host().to_owned(), pool.clone());
        Ok(Cow::Owned(pool))
    }

    fn tls_config(&self) -> Arc<ClientConfig> {
        if let Some(tls) = &self.tls {
            let mut tls = ClientConfig::clone(tls);
            // The configuration may be one for gRPC.
            tls.alpn_protocols.clear();
            return Arc::new(tls);
        }
        trusting_client_config(system_certificates())
    }
}

/// Returns the URI to connect to. A target that is not a path, such as `*`, becomes `/`.
fn absolute_uri(server: &BaseUrl, target: &Uri) -> Result<Uri, InvalidUri> {
    let path = target.path_and_query().map(|path| path.as_str()).filter(|path| path.starts_with('/'));
    let path = path.unwrap_or("/");
    let scheme = if server.is_https() { "https" } else { "http" };
    let uri = match server.address() {
        Some(address) => format!("{scheme}://{address}{}{path}", server.path()),
        None => [scheme, "://", server.authority(), server.path(), path].concat(),
    };
    Uri::try_from(uri)
}

/// Creates a connector for the HTTP or gRPC client of a library. For `https` it trusts the certificates in `ca`, or
/// else those of the system, and presents the certificate and key in `identity`.
///
/// # Errors
/// A file that can't be read or parsed.
pub fn connector(ca: Option<FlagFile>, identity: Option<IdentityFiles>, alpn: &[u8]) -> Result<Connector, TlsError> {
    let tls = client_config_with(ca.as_ref(), identity.as_ref(), alpn)?;
    Ok(HttpsConnector::from((tcp_connector(), tls)))
}

fn tcp_connector() -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
    tcp
}

/// Creates a pool of connections. Without `server_name`, TLS expects the host of each URI.
fn new_pool(tls: Arc<ClientConfig>, server_name: Option<ServerName<'static>>) -> Pool {
    let tcp = tcp_connector();
    let connector = match server_name {
        Some(name) => {
            let force_https = true;
            HttpsConnector::new(tcp, tls, force_https, Arc::new(FixedServerNameResolver::new(name)))
        }
        None => HttpsConnector::from((tcp, tls)),
    };
    Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .http1_max_buf_size(MAX_BUFFER_BYTES)
        .build(connector)
}
