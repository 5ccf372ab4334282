use super::*;
use crate::BaseUrl;
use crate::http_client::{HttpClient, HttpError};
use prefixd_test_support::certs::{TestCa, TestCertificate};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

const HOST: &str = "engine.test";

/// Creates a certificate like that of `openssl req -x509`.
fn self_signed(host: &str, change: impl FnOnce(&mut CertificateParams)) -> TestCertificate {
    let mut params = CertificateParams::new([host.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    TestCertificate { cert: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
}

fn parse(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::unwrap).collect()
}

/// Starts a server for one request. The key needn't belong to the certificate.
async fn serve(certificate: &TestCertificate) -> BaseUrl {
    let key = PrivateKeyDer::from_pem_slice(certificate.key.as_bytes()).unwrap();
    let key = crypto_provider().key_provider.load_private_key(key).unwrap();
    let resolver = SingleCertAndKey::from(CertifiedKey::new(parse(&certificate.cert), key));
    let builder = ServerConfig::builder_with_provider(crypto_provider()).with_safe_default_protocol_versions().unwrap();
    let config = builder.with_no_client_auth().with_cert_resolver(Arc::new(resolver));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (tcp, _) = listener.accept().await?;
        let mut stream = TlsAcceptor::from(Arc::new(config)).accept(tcp).await?;
        stream.read_u8().await?;
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
        stream.flush().await?;
        stream.read_to_end(&mut Vec::new()).await
    });
    format!("https://{HOST}").parse::<BaseUrl>().unwrap().at(address)
}

async fn request(served: &TestCertificate, trusted: &str) -> Result<(), HttpError> {
    let url = serve(served).await;
    let client = HttpClient::with_tls(Some(trusting_client_config(parse(trusted))));
    client.get(&url, "/").send(Duration::from_secs(60)).await.map(drop)
}

async fn assert_refused(served: &TestCertificate, trusted: &str, reason: &str) {
    let error = request(served, trusted).await.unwrap_err().to_string();
    assert!(error.contains(reason), "expected {reason:?} in {error:?}");
}

#[tokio::test]
async fn a_private_ca_vouches_for_valid_certificates_only() {
    let ca = TestCa::new();
    request(&ca.issue(&[HOST]), &ca.pem()).await.unwrap();
    assert_refused(&ca.issue(&["other.test"]), &ca.pem(), "not valid for name").await;
    assert_refused(&ca.issue_until(&[HOST], 2001), &ca.pem(), "expired").await;
}

#[tokio::test]
async fn a_ca_file_may_be_the_server_s_own_certificate() {
    let certificate = self_signed(HOST, |_| {});
    for (ca, is_accepted) in [(&certificate.cert, true), (&self_signed(HOST, |_| {}).cert, false)] {
        let client = HttpClient::with_tls(Some(crate::client_config_from_ca(ca.as_bytes()).unwrap()));
        let response = client.get(&serve(&certificate).await, "/").send(Duration::from_secs(60)).await;
        assert_eq!(response.is_ok(), is_accepted);
    }
}

#[test]
fn an_encrypted_key_is_named_as_such() {
    let file =
        |text: &str| crate::FileContent { file: crate::FlagFile { flag: "f", path: "f".into() }, bytes: text.into() };
    let TestCertificate { cert, key } = self_signed(HOST, |_| {});
    let parsed = crate::Identity::parse(&file(&cert), &file(&key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY")));
    assert!(parsed.err().unwrap().to_string().contains("the key is encrypted"));
}

#[tokio::test]
async fn a_trusted_self_signed_certificate_is_accepted() {
    for certificate in [self_signed(HOST, |_| {}), self_signed(HOST, |params| params.is_ca = IsCa::NoCa)] {
        request(&certificate, &(TestCa::new().pem() + &certificate.cert)).await.unwrap();
    }
}

#[tokio::test]
async fn a_trusted_self_signed_certificate_is_still_verified() {
    let other_key = KeyPair::generate().unwrap().serialize_pem();
    let for_clients = vec![ExtendedKeyUsagePurpose::ClientAuth];
    for (certificate, reason) in [
        (self_signed("other.test", |_| {}), "not valid for name"),
        (self_signed(HOST, |params| params.not_after = date_time_ymd(2001, 1, 1)), "Expired"),
        (self_signed(HOST, |params| params.not_before = date_time_ymd(4000, 1, 1)), "NotValidYet"),
        (self_signed(HOST, |params| params.extended_key_usages = for_clients), "InvalidPurpose"),
        (TestCertificate { key: other_key, ..self_signed(HOST, |_| {}) }, "BadSignature"),
    ] {
        assert_refused(&certificate, &certificate.cert, reason).await;
    }
}

#[tokio::test]
async fn a_trusted_server_vouches_for_no_other_server() {
    let mut params = CertificateParams::new(["other.test".to_owned()]).unwrap();
    params.is_ca = IsCa::ExplicitNoCa;
    let server = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let forged = CertificateParams::new([HOST.to_owned()]).unwrap().signed_by(&key, &server).unwrap();
    let forged = TestCertificate { cert: forged.pem(), key: key.serialize_pem() };
    assert_refused(&forged, &server.pem(), "isn't trusted").await;
}

#[tokio::test]
async fn the_error_for_an_untrusted_certificate_names_the_variable() {
    let namesake = self_signed(HOST, |_| {});
    for certificate in [self_signed(HOST, |_| {}), TestCa::new().issue(&[HOST])] {
        assert_refused(&certificate, "", "SSL_CERT_FILE").await;
        assert_refused(&certificate, &namesake.cert, "SSL_CERT_FILE").await;
    }
}
