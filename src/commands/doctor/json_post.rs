//! HTTP requests with JSON.

use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode, Uri};
use prefixd_net::http_client::send;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// Time for an answer. An engine may have many requests before this one.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends JSON to a URL. Returns the status and the JSON of the response, which is null if it has none. `tls` is for https.
pub(super) async fn post_json(
    url: &str,
    body: &Value,
    authorization: Option<&str>,
    tls: Option<&Arc<rustls::ClientConfig>>,
) -> Result<(StatusCode, Value), String> {
    let uri: Uri = url.parse().map_err(|error| format!("{url:?} is no URL: {error}"))?;
    let (default_port, tls) = match uri.scheme_str() {
        Some("http") => (80, None),
        Some("https") => {
            let mut config = rustls::ClientConfig::clone(tls.ok_or("https needs --tls-ca")?);
            // The configuration is for gRPC.
            config.alpn_protocols.clear();
            (443, Some(Arc::new(config)))
        }
        _ => return Err(format!("{url:?}: use http://HOST:PORT or https://HOST:PORT")),
    };
    let authority = format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(default_port));
    let mut request = Request::post(uri.path()).header(HOST, &authority).header(CONTENT_TYPE, "application/json");
    if let Some(authorization) = authorization {
        request = request.header(AUTHORIZATION, authorization);
    }
    let request = request.body(Bytes::from(body.to_string()).into()).map_err(|error| error.to_string())?;
    let response = tokio::time::timeout(TIMEOUT, send(&authority, tls, request)).await;
    let (status, body) =
        response.map_err(|_| format!("no answer in {} s", TIMEOUT.as_secs()))?.map_err(|error| error.to_string())?;
    Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
}
