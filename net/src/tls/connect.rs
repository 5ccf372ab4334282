//! Outgoing TLS connections.

use super::ClientTls;
use hyper::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use std::io;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Connects to host:port with TLS. The server's certificate must be valid for `name`, or for the host if `name` is
/// `None`.
///
/// # Errors
/// The connection failed, or the server is not trusted.
pub async fn dial(
    addr: &str,
    name: Option<&str>,
    config: Arc<rustls::ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(addr).await?;
    tcp.set_nodelay(true)?;
    handshake(tcp, addr, name, config).await
}

/// Starts TLS on a connection to `addr`, as [`dial`] does.
///
/// # Errors
/// The connection failed, or the server is not trusted.
pub async fn handshake(
    tcp: TcpStream,
    addr: &str,
    name: Option<&str>,
    config: Arc<rustls::ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    let name = name.unwrap_or(host).trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(name).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    TlsConnector::from(config).connect(name, tcp).await
}

/// Connector for tonic channels. It always connects to `addr`, whatever the URI of the channel.
pub fn connector(
    addr: String,
    name: Option<String>,
    tls: ClientTls,
) -> impl tower::Service<Uri, Response = TokioIo<TlsStream<TcpStream>>, Error = io::Error, Future: Send> + Send + 'static
{
    tower::service_fn(move |_: Uri| {
        let addr = addr.clone();
        let name = name.clone();
        let config = tls();
        async move { Ok(TokioIo::new(dial(&addr, name.as_deref(), config).await?)) }
    })
}
