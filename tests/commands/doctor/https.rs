//! An engine behind https, with a certificate like that of `openssl req -x509`.

use super::deployment::{MODEL, post, servers};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{prefixd, prefixd_with};
use prefixd_test_support::certs::TestFiles;
use prefixd_test_support::stub_engine::StubEngine;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// Terminates TLS in front of an engine. Returns the URL, and the certificate in PEM.
async fn serve_tls(engine: SocketAddr) -> (String, String) {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, see docs/secure-a-cluster.md")]
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let handshake = acceptor.accept(tcp);
            tokio::spawn(async move {
                let mut client = handshake.await?;
                let mut server = TcpStream::connect(engine).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    (url, certificate.pem())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_and_the_doctor_reach_a_listed_engine() {
    let engine = StubEngine::with_model(MODEL);
    engine.set_page("/v1/completions", json!({"choices": [{"text": "Hello"}]}));
    let (url, certificate) = serve_tls(engine.address).await;
    let files = TestFiles::new();
    let trusted = files.write("engine.pem", &certificate);
    let mut cluster = Cluster::new(1, &[&format!("--engines={url}")]);
    let proxy = format!("{}:8000", cluster.nodes[0].host);
    cluster.nodes[0].flags.push(format!("--proxy-addr={proxy}"));
    cluster.nodes[0].env.push(("SSL_CERT_FILE".to_owned(), trusted.clone()));
    cluster.start().await;
    let complete = || post(format!("http://{proxy}/v1/completions"), json!({"model": MODEL, "prompt": "Hello"}));
    cluster.wait("the engine behind the proxy", complete).await;

    let servers = servers(&cluster);
    let doctor = ["doctor", "--server", servers.as_str()];
    let with_file = prefixd_with(&[("SSL_CERT_FILE", trusted.as_str())], &doctor).await.text();
    assert!(with_file.contains(&format!("{url} (")), "{with_file}");
    let without_file = prefixd(&doctor).await.text();
    assert!(without_file.contains("SSL_CERT_FILE"), "{without_file}");
}
