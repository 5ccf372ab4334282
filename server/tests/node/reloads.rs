//! Files that change more than once while a node runs.

use super::*;
use crate::node_tls::node_name;
use crate::tls::{client_tls, connect, get_from_internal_port, lookup_reason};
use prefixd_test_support::certs::{TestCa, TestFiles};

#[tokio::test]
async fn each_port_follows_each_rotation_of_its_certificate_and_its_ca() {
    let files = TestFiles::new();
    let rotate = |ca: &TestCa, year| {
        let (cert, key) = files.pair("own", &ca.issue_until(&["127.0.0.1"], year));
        (cert, key, files.write("ca.crt", &ca.pem()))
    };
    let mut previous = TestCa::new();
    let (cert, key, ca_file) = rotate(&previous, 4000);
    let server = Server::start_with(&[
        ("tls_cert_file", &*cert),
        ("tls_key_file", &key),
        ("tls_client_ca_file", &ca_file),
        ("internal_tls_cert_file", &cert),
        ("internal_tls_key_file", &key),
        ("node_tls_cert_file", &cert),
        ("node_tls_key_file", &key),
        ("node_tls_ca_file", &ca_file),
        ("reload_interval", "20ms"),
    ])
    .await;
    // Whether the gRPC port and the node port serve a client that trusts `ca`, and has a certificate of `issuer`.
    let serve = async |ca: &TestCa, issuer: &TestCa| {
        let own = issuer.issue(&["client"]);
        let grpc = match connect(server.bound.grpc, None, client_tls(&files, &ca.pem(), Some(&own))).await {
            Ok(channel) => lookup_reason(channel).await,
            Err(error) => Err(error),
        };
        [grpc.is_ok(), node_name(server.bound.node, ca, Some(&own)).await.is_ok()]
    };
    let internal_serves = async |ca: &TestCa| get_from_internal_port(server.bound.internal, "/", &ca.pem()).await;
    assert_eq!(serve(&previous, &previous).await, [true; 2]);
    internal_serves(&previous).await.unwrap();
    for (year, unix_seconds) in [(2100, 4_102_444_800.0), (2200, 7_258_118_400.0)] {
        let ca = TestCa::new();
        rotate(&ca, year);
        for port in ["grpc", "internal", "node"] {
            let expiry = format!("prefixd_tls_certificate_expiry_timestamp_seconds{{port=\"{port}\"}}");
            wait_until(&expiry, async || server.metric(&expiry).await == Some(unix_seconds)).await;
        }
        // The gRPC port may have read the certificate before the CA was written.
        wait_until("clients of the new CA are served", async || serve(&ca, &ca).await == [true; 2]).await;
        assert_eq!(serve(&ca, &previous).await, [false; 2], "the previous CA is still trusted");
        internal_serves(&ca).await.unwrap();
        previous = ca;
    }
    server.stop().await;
}

#[tokio::test]
async fn each_edit_of_the_settings_file_applies_also_if_it_restores_the_first_values() {
    let files = TestFiles::new();
    let edit = |token: &str, members: &str| {
        let tokens = files.write(token, token);
        files.write("settings", &format!("controller_token_file = '{tokens}'\nmembers = '{members}'"))
    };
    let alone = "prefixd=127.0.0.1:1";
    let with_absent = format!("{alone},absent={}", ports::reserve_addr());
    let settings = edit("first", alone);
    let policy_tokens = files.write("policy", "policy");
    let flags = [("config", &*settings), ("policy_token_file", &policy_tokens), ("reload_interval", "20ms")];
    let server = Server::start_with(&flags).await;
    let member_missing = r#"prefixd_findings{code="member_missing",severity="degraded"}"#;
    for (token, members, is_missing) in [("second", &*with_absent, true), ("first", alone, false)] {
        edit(token, members);
        let is_accepted = async || server.status_with_token("GET", "/snapshot", token, "").await == 200;
        wait_until("the new path is used", is_accepted).await;
        wait_until("the new members apply", async || server.metric(member_missing).await.is_some() == is_missing).await;
    }
    server.stop().await;
}
