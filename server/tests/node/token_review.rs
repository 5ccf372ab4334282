//! Tokens reviewed by a Kubernetes API server, played by a small HTTP server.

use super::*;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use prefixd_net::tls::AcceptConfig;
use prefixd_test_support::certs::{TestCa, TestFiles};
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// State of the simulated API server.
#[derive(Default)]
struct ApiServer {
    requests: AtomicU64,
    fails: AtomicBool,
}

/// Authenticates tokens of the form "USER/AUDIENCE".
async fn review(
    State(api): State<Arc<ApiServer>>,
    headers: HeaderMap,
    body: axum::body::Bytes,
) -> (StatusCode, String) {
    api.requests.fetch_add(1, Ordering::Relaxed);
    if api.fails.load(Ordering::Relaxed) {
        return (StatusCode::INTERNAL_SERVER_ERROR, "{}".into());
    }
    if headers.get("authorization").is_none_or(|token| token != "Bearer own") {
        return (StatusCode::UNAUTHORIZED, r#"{"kind":"Status"}"#.into());
    }
    let request: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!((&request["apiVersion"], &request["kind"]), (&json!("authentication.k8s.io/v1"), &json!("TokenReview")));
    let token = request["spec"]["token"].as_str().unwrap();
    let status = match token.split_once('/') {
        Some((user, audience)) if request["spec"]["audiences"] == json!([audience]) => {
            json!({"authenticated": true, "user": {"username": user, "groups": ["g"]}, "audiences": [audience]})
        }
        _ => json!({"authenticated": false, "error": "no such token"}),
    };
    let response = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "status": status});
    (StatusCode::CREATED, response.to_string())
}

fn routes(api: Arc<ApiServer>) -> axum::Router {
    let path = "/apis/authentication.k8s.io/v1/tokenreviews";
    axum::Router::new().route(path, axum::routing::post(review)).with_state(api)
}

async fn start(api: Arc<ApiServer>) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, routes(api)).await.unwrap() });
    url
}

#[tokio::test]
async fn allows_listed_users_with_the_right_audience() {
    let (files, api) = (TestFiles::new(), Arc::new(ApiServer::default()));
    let (url, own) = (start(api.clone()).await, files.write("own", "own\n"));
    let server = Server::start_with(&[
        ("token_review_url", &*url),
        ("token_review_token_file", &own),
        ("token_review_users", "ctl,operator"),
    ])
    .await;
    for (token, snapshot, policy) in [
        ("", 401, 401),
        ("nonsense", 401, 401),
        ("ctl/inferencecache.io/controller", 200, 401),
        ("ctl/inferencecache.io/policy", 401, 204),
        ("guest/inferencecache.io/controller", 403, 401),
        ("guest/inferencecache.io/policy", 401, 403),
        ("ctl/elsewhere", 401, 401),
    ] {
        assert_eq!(server.status_with_token("GET", "/snapshot", token, "").await, snapshot, "{token}");
        assert_eq!(server.status_with_token("POST", "/policy", token, r#"{"version":7}"#).await, policy, "{token}");
    }
    let requests = api.requests.load(Ordering::Relaxed);
    assert_eq!(server.status_with_token("GET", "/snapshot", "ctl/inferencecache.io/controller", "").await, 200);
    assert_eq!(api.requests.load(Ordering::Relaxed), requests, "an allowed token must be cached");
    api.fails.store(true, Ordering::Relaxed);
    assert_eq!(server.status_with_token("GET", "/snapshot", "ctl/inferencecache.io/controller", "").await, 200);
    assert_eq!(server.status_with_token("GET", "/snapshot", "guest/inferencecache.io/controller", "").await, 503);
    assert_eq!(
        server.status_with_token("DELETE", "/policy", "operator/inferencecache.io/policy", "").await,
        503,
        "the token must be checked before the method"
    );
    assert_eq!(server.metric("inferencecache_snapshot_auth_total{result=\"error\"}").await, Some(1.0));
    server.stop().await;
}

#[tokio::test]
async fn returns_503_when_the_api_server_is_unreachable_or_silent() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let urls = [silent.local_addr().unwrap(), ports::reserve_addr()].map(|addr| format!("http://{addr}"));
    for url in &urls {
        let flags =
            [("token_review_url", url.as_str()), ("token_review_token_file", ""), ("token_review_users", "ctl")];
        let limits = FixedLimits { token_review_timeout: Duration::from_millis(100), ..FixedLimits::default() };
        let server = Server::start_with_limits(&flags, limits).await;
        assert_eq!(
            server.status_with_token("GET", "/snapshot", "ctl/inferencecache.io/controller", "").await,
            503,
            "{url}"
        );
        server.stop().await;
    }
}

#[tokio::test]
async fn each_review_uses_the_current_ca_and_the_current_own_token() {
    let (files, ca, other) = (TestFiles::new(), TestCa::new(), TestCa::new());
    let (cert, key) = files.pair("api", &ca.issue(&["127.0.0.1"]));
    let port = prefixd_net::certificates::PortCertificates::grpc(cert.into(), key.into(), None).unwrap();
    let AcceptConfig::Standard(tls) = (port.server_tls().accept_config)() else { unreachable!() };
    let mut tls = rustls::ServerConfig::clone(&tls);
    tls.alpn_protocols = Vec::new();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let inner = start(Arc::default()).await.replace("http://", "");
    // TLS proxy in front of the HTTP server.
    tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let (acceptor, inner) = (acceptor.clone(), inner.clone());
            tokio::spawn(async move {
                let Ok(mut outer) = acceptor.accept(tcp).await else { return };
                let mut inner = tokio::net::TcpStream::connect(inner).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut outer, &mut inner).await;
            });
        }
    });
    let server = Server::start_with(&[
        ("token_review_url", &*url),
        ("token_review_ca_file", &files.write("ca", &ca.pem())),
        ("token_review_token_file", &files.write("own", "own")),
        ("token_review_users", "ctl"),
        ("reload_interval", "20ms"),
    ])
    .await;
    assert_eq!(server.status_with_token("GET", "/snapshot", "ctl/inferencecache.io/controller", "").await, 200);
    // The review of a user that isn't listed is never cached.
    let status = async || server.status_with_token("GET", "/snapshot", "guest/inferencecache.io/controller", "").await;
    for (file, wrong, right) in [("ca", other.pem(), ca.pem()), ("own", "expired".into(), "own".into())] {
        for (content, expected) in [(wrong, 503), (right, 403)] {
            files.write(file, &content);
            wait_until(&format!("{expected} after a change of {file}"), async || status().await == expected).await;
        }
    }
    server.stop().await;
}
