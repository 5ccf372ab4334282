//! Sends single HTTP requests, each on a connection of its own.

use crate::tls;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use std::error::Error;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Reason why there was no response.
pub type SendError = Box<dyn Error + Send + Sync>;

/// Sends a request to host:port, with TLS if it is configured. Returns the status and the body of the response.
///
/// # Errors
/// The connection failed, the server isn't trusted, or the response is invalid or too large.
pub async fn send(
    authority: &str,
    tls: Option<Arc<rustls::ClientConfig>>,
    request: Request<Full<Bytes>>,
) -> Result<(StatusCode, Bytes), SendError> {
    match tls {
        Some(config) => exchange(tls::dial(authority, None, config).await?, request).await,
        None => exchange(TcpStream::connect(authority).await?, request).await,
    }
}

async fn exchange(
    io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Full<Bytes>>,
) -> Result<(StatusCode, Bytes), SendError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(io)).await?;
    // Ends when `sender` and the response are dropped.
    tokio::spawn(connection);
    let response = sender.send_request(request).await?;
    let status = response.status();
    Ok((status, Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await?.to_bytes()))
}
