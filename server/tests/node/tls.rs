//! TLS on the gRPC port and the internal HTTP port, including certificates that change under load.

use super::*;
use prefixd_net::tls::{ClientTls, connector};
use prefixd_net::{FlagFile, IdentityFiles};
use prefixd_test_support::certs::{TestCa, TestCertificate, TestFiles};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// TLS configuration of a client that trusts `ca` and presents the certificate `own`, if given.
pub(super) fn client_tls(files: &TestFiles, ca: &str, own: Option<&TestCertificate>) -> ClientTls {
    let source = |flag, path: String| FlagFile { flag, path: PathBuf::from(path) };
    let ca = source("tls-ca", files.write("dial-ca.crt", ca));
    let own = own.map(|own| files.pair("dial", own));
    let own = own.map(|(cert, key)| IdentityFiles { cert: source("tls-cert", cert), key: source("tls-key", key) });
    let config = prefixd_net::client_config_from_files(&ca, own.as_ref()).unwrap();
    Arc::new(move || config.clone())
}

/// Connects to an address with TLS.
pub(super) async fn connect(addr: SocketAddr, name: Option<&str>, tls: ClientTls) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_timeout(TIMEOUT);
    let connector = connector(addr.to_string(), name.map(str::to_owned), tls);
    endpoint.connect_with_connector(connector).await.map_err(|error| format!("{error:?}"))
}

pub(super) async fn lookup_reason(channel: Channel) -> Result<String, String> {
    let response = InferenceCacheClient::new(channel).lookup_route(lookup("p")).await;
    response.map(|response| response.into_inner().reason_code).map_err(|status| status.to_string())
}

#[tokio::test]
async fn clients_must_trust_the_certificate_and_its_name() {
    let (files, ca, other) = (TestFiles::new(), TestCa::new(), TestCa::new());
    let (cert, key) = files.pair("grpc", &ca.issue(&["127.0.0.1", "prefixd.example"]));
    let server = Server::start_with(&[("tls_cert_file", &cert), ("tls_key_file", &key)]).await;
    assert_eq!(server.metric("inferencecache_server_grpc_tls_enabled").await, Some(1.0));
    let expiry = server.metric("prefixd_tls_certificate_expiry_timestamp_seconds{port=\"grpc\"}").await.unwrap();
    assert_eq!(expiry, 64_060_588_800.0, "the year 4000");
    let trusting = client_tls(&files, &ca.pem(), None);
    for name in [None, Some("prefixd.example")] {
        let channel = connect(server.bound.grpc, name, trusting.clone()).await.unwrap();
        lookup_reason(channel).await.unwrap();
    }
    let wrong_name = connect(server.bound.grpc, Some("elsewhere.example"), trusting).await.unwrap_err();
    assert!(wrong_name.contains("NotValidForName"), "{wrong_name}");
    let wrong_ca = connect(server.bound.grpc, None, client_tls(&files, &other.pem(), None)).await.unwrap_err();
    // Both CAs have the same name and differ only in their keys.
    assert!(wrong_ca.contains("BadSignature"), "{wrong_ca}");
    let in_clear = Endpoint::from_shared(format!("http://{}", server.bound.grpc)).unwrap().connect_lazy();
    assert!(lookup_reason(in_clear).await.is_err(), "connections without TLS must fail");
    let failures = "prefixd_tls_handshake_failures_total{port=\"grpc\"}";
    wait_until("failed handshakes are counted", async || server.metric(failures).await >= Some(3.0)).await;
    server.stop().await;
}

#[tokio::test]
async fn requires_client_certificates_if_a_client_ca_is_set() {
    let (files, ca, clients, other) = (TestFiles::new(), TestCa::new(), TestCa::new(), TestCa::new());
    let (cert, key) = files.pair("grpc", &ca.issue(&["127.0.0.1"]));
    let client_ca = files.write("clients.crt", &clients.pem());
    let flags = [("tls_cert_file", &*cert), ("tls_key_file", &key), ("tls_client_ca_file", &client_ca)];
    let server = Server::start_with(&flags).await;
    let good = clients.issue(&["gateway"]);
    let channel = connect(server.bound.grpc, None, client_tls(&files, &ca.pem(), Some(&good))).await.unwrap();
    lookup_reason(channel).await.unwrap();
    for (what, own) in [
        ("none", None),
        ("expired", Some(clients.issue_until(&["gateway"], 2001))),
        ("of another CA", Some(other.issue(&["gateway"]))),
        ("of the server's CA", Some(ca.issue(&["gateway"]))),
    ] {
        let connected = connect(server.bound.grpc, None, client_tls(&files, &ca.pem(), own.as_ref())).await;
        // In TLS 1.3 a client only notices a rejected certificate when it first reads.
        let response = match connected {
            Ok(channel) => lookup_reason(channel).await,
            Err(error) => Err(error),
        };
        assert!(response.is_err(), "{what}: {response:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn the_client_library_supports_tls_and_tokens() {
    let (files, ca, clients) = (TestFiles::new(), TestCa::new(), TestCa::new());
    let (cert, key) = files.pair("grpc", &ca.issue(&["localhost", "127.0.0.1"]));
    let (client_ca, tokens) = (files.write("clients.crt", &clients.pem()), files.write("tenants", "secret t\n"));
    let server = Server::start_with(&[
        ("tls_cert_file", &*cert),
        ("tls_key_file", &key),
        ("tls_client_ca_file", &client_ca),
        ("tenant_token_file", &tokens),
    ])
    .await;
    let config = || {
        let mut config = prefixd_client::ClientConfig::new([format!("https://localhost:{}", server.bound.grpc.port())]);
        config.tls = Some(client_tls(&files, &ca.pem(), Some(&clients.issue(&["gateway"])))());
        config.read_deadline = TIMEOUT;
        config
    };
    let allowed = prefixd_client::Client::new(config().with_token("secret").unwrap()).unwrap();
    allowed.report(vec![update("p", 100)]).await.unwrap();
    assert_eq!(allowed.lookup(lookup("p")).await.unwrap().message.reason_code, "PREFIX_MATCH");
    let without_token = prefixd_client::Client::new(config()).unwrap();
    let error = without_token.lookup(lookup("p")).await.unwrap_err();
    assert!(!error.is_transient() && error.to_string().contains("Unauthenticated"), "{error}");
    server.stop().await;
}

#[tokio::test]
async fn replaces_certificates_under_load_without_a_failed_call() {
    let (files, old, new) = (TestFiles::new(), TestCa::new(), TestCa::new());
    let (cert, key) = files.pair("grpc", &old.issue(&["127.0.0.1"]));
    let flags = [("tls_cert_file", &*cert), ("tls_key_file", &key), ("reload_interval", "20ms")];
    let server = Server::start_with(&flags).await;
    let both = client_tls(&files, &format!("{}{}", old.pem(), new.pem()), None);
    let (stop, calls) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let load: Vec<_> = (0..4)
        .map(|_| {
            let (addr, both, stop, calls) = (server.bound.grpc, both.clone(), stop.clone(), calls.clone());
            tokio::spawn(async move {
                let mut kept = connect(addr, None, both.clone()).await.unwrap();
                while !stop.load(Ordering::Relaxed) {
                    lookup_reason(kept.clone()).await.unwrap();
                    let fresh = connect(addr, None, both.clone()).await.unwrap();
                    lookup_reason(fresh.clone()).await.unwrap();
                    kept = if calls.fetch_add(1, Ordering::Relaxed).is_multiple_of(8) { fresh } else { kept };
                }
            })
        })
        .collect();
    let only_new = client_tls(&TestFiles::new(), &new.pem(), None);
    assert!(connect(server.bound.grpc, None, only_new.clone()).await.is_err());
    // The new key doesn't match the old certificate, so both old files stay in use until the certificate is replaced
    // too.
    let next = new.issue(&["127.0.0.1"]);
    files.write("grpc.key", &next.key);
    let failed_reloads = "prefixd_file_reloads_total{file=\"tls-cert-file\",result=\"error\"}";
    wait_until("the reload of the mismatched files fails", async || server.metric(failed_reloads).await == Some(1.0))
        .await;
    assert!(connect(server.bound.grpc, None, only_new.clone()).await.is_err());
    files.write("grpc.crt", &next.cert);
    wait_until("the new certificate is used", async || {
        connect(server.bound.grpc, None, only_new.clone()).await.is_ok()
    })
    .await;
    files.write("grpc.crt", &new.issue_until(&["127.0.0.1"], 2001).cert);
    wait_until("the reload of an expired certificate fails", async || server.metric(failed_reloads).await >= Some(2.0))
        .await;
    let before = calls.load(Ordering::Relaxed);
    wait_until("calls still succeed", async || calls.load(Ordering::Relaxed) > before + 8).await;
    stop.store(true, Ordering::Relaxed);
    for one in load {
        one.await.expect("no call failed");
    }
    server.stop().await;
}

#[tokio::test]
async fn reports_an_invalid_certificate_file_with_its_flag() {
    let (files, ca) = (TestFiles::new(), TestCa::new());
    let (cert, key) = files.pair("grpc", &ca.issue(&["127.0.0.1"]));
    let (_, other_key) = files.pair("other", &ca.issue(&["127.0.0.1"]));
    let expired = files.pair("expired", &ca.issue_until(&["127.0.0.1"], 2001));
    let none = files.write("none", "hello");
    let unknown_kind = files.write("unknown.key", "-----BEGIN PRIVATE KEY-----\nMAA=\n-----END PRIVATE KEY-----\n");
    let (dir, missing) = (files.path("").display().to_string(), "/nonexistent/c".to_owned());
    let open = |port: &str, cert: &str, key: &str, ca: Option<(&str, &str)>| {
        let mut args = ServeArgs::default();
        let files = [(format!("{port}tls_cert_file"), cert), (format!("{port}tls_key_file"), key)];
        let ca = ca.map(|(flag, path)| (flag.to_owned(), path));
        for (flag, path) in files.into_iter().chain(ca) {
            args.overrides.flags.insert(flag, path.into());
        }
        prefixd_server::config::credentials::Credentials::open(&Config::resolve(&args, None).unwrap())
            .err()
            .unwrap()
            .to_string()
    };
    for (cert, key, at_fault, part) in [
        (&missing, &key, "cert", "No such file"),
        (&cert, &missing, "key", "No such file"),
        (&dir, &key, "cert", "directory"),
        (&none, &key, "cert", "no certificate in PEM"),
        (&cert, &none, "key", "no private key in PEM"),
        (&cert, &other_key, "key", "is not the key of --"),
        (&cert, &unknown_kind, "key", "ECDSA with P-256 or P-384"),
        (&expired.0, &expired.1, "cert", "has expired"),
    ] {
        let path = if at_fault == "cert" { cert } else { key };
        let good_ca = files.write("ca.crt", &ca.pem());
        for (port, ca) in [("", None), ("internal_", None), ("node_", Some(("node_tls_ca_file", &*good_ca)))] {
            let error = open(port, cert, key, ca);
            let start = format!("--{}tls-{at_fault}-file {path}: ", port.replace('_', "-"));
            assert!(error.starts_with(&start) && error.contains(part), "{start}{part}: {error}");
        }
    }
    for (port, flag) in [("", "tls_client_ca_file"), ("node_", "node_tls_ca_file")] {
        for path in [&missing, &none, &dir] {
            let error = open(port, &cert, &key, Some((flag, path)));
            assert!(error.starts_with(&format!("--{} {path}: ", flag.replace('_', "-"))), "{error}");
        }
    }
}

#[test]
fn commands_report_an_invalid_certificate_file_with_its_flag() {
    use clap::Parser;
    let (files, ca) = (TestFiles::new(), TestCa::new());
    let (cert, key) = files.pair("own", &ca.issue(&["operator"]));
    let (_, other_key) = files.pair("other", &ca.issue(&["operator"]));
    let (trusted, none) = (files.write("ca.crt", &ca.pem()), files.write("none", ""));
    for (flags, start) in [
        (vec!["--tls-ca", "/nonexistent/ca"], "--tls-ca /nonexistent/ca: No such file".to_owned()),
        (vec!["--tls-ca", &none], format!("--tls-ca {none}: no certificate in PEM")),
        (
            vec!["--tls-ca", &trusted, "--tls-cert", &cert, "--tls-key", &other_key],
            format!("--tls-key {other_key}: is not the key of --tls-cert {cert}"),
        ),
        (
            vec!["--tls-ca", &trusted, "--tls-cert", &none, "--tls-key", &key],
            format!("--tls-cert {none}: no certificate in PEM"),
        ),
        (vec!["--token-file", &none], format!("--token-file {none}: contains no token")),
    ] {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            target: prefixd_client::flags::Target,
        }
        let line = Line::try_parse_from([&["client"], &flags[..]].concat()).map_err(|error| error.to_string()).unwrap();
        let error = line.target.client().err().unwrap().to_string();
        assert!(error.starts_with(&start), "{flags:?}: {error}");
    }
}

/// Sends GET to the internal HTTP port over TLS. Returns the status line.
pub(super) async fn get_from_internal_port(addr: SocketAddr, path: &str, ca: &str) -> Result<String, String> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut stream =
        prefixd_net::tls::dial(&addr.to_string(), None, prefixd_net::client_config_from_ca(ca.as_bytes()).unwrap())
            .await
            .map_err(|e| e.to_string())?;
    let request =
        format!("GET {path} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer sesame\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.map_err(|e| e.to_string())?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.map_err(|e| e.to_string())?;
    Ok(response.lines().next().unwrap_or_default().to_owned())
}

#[tokio::test]
async fn the_internal_port_requires_tls_if_it_has_a_certificate() {
    let (files, old, new) = (TestFiles::new(), TestCa::new(), TestCa::new());
    let (cert, key) = files.pair("internal", &old.issue(&["127.0.0.1"]));
    let tokens = files.write("tokens", "sesame\n");
    let flags = [
        ("internal_tls_cert_file", &*cert),
        ("internal_tls_key_file", &key),
        ("policy_token_file", &files.write("policy-tokens", "other\n")),
        ("controller_token_file", &tokens),
        ("reload_interval", "20ms"),
    ];
    let server = Server::start_with(&flags).await;
    let status_line = async |ca: &TestCa| get_from_internal_port(server.bound.internal, "/snapshot", &ca.pem()).await;
    assert_eq!(status_line(&old).await.unwrap(), "HTTP/1.1 200 OK");
    assert!(status_line(&new).await.is_err(), "signed by another CA");
    let mut clear = tokio::net::TcpStream::connect(server.bound.internal).await.unwrap();
    let mut response = Vec::new();
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    clear.write_all(b"GET /snapshot HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    // The server may reset the connection instead of sending an alert.
    let _ = clear.read_to_end(&mut response).await;
    assert!(!response.starts_with(b"HTTP"), "connections without TLS must fail");
    let failures = "prefixd_tls_handshake_failures_total{port=\"internal\"}";
    wait_until("failed handshakes are counted", async || server.metric(failures).await >= Some(2.0)).await;
    let next = new.issue(&["127.0.0.1"]);
    files.write("internal.key", &next.key);
    files.write("internal.crt", &next.cert);
    wait_until("the new certificate is used", async || status_line(&new).await.is_ok()).await;
    assert!(status_line(&old).await.is_err());
    server.stop().await;
}
