//! Names with several addresses, and with addresses that change.

use super::{Behavior, client, look_up, serve};
use crate::{Client, ClientConfig};
use prefixd_api::inferencecache as pb;
use prefixd_test_support::certs::TestCa;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tonic::Code;

const NAME: &str = "nodes.invalid:1";

/// Lets every name resolve to these addresses, or fail if there are none. Returns the number of resolutions.
fn resolve_to(client: &mut Client, addresses: Vec<SocketAddr>) -> Arc<AtomicU32> {
    let resolutions = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&resolutions);
    Arc::get_mut(&mut client.inner).unwrap().resolve = Box::new(move |_: &str, _: u16| {
        counter.fetch_add(1, Ordering::SeqCst);
        if addresses.is_empty() { Err(io::Error::other("no such host")) } else { Ok(addresses.clone()) }
    });
    resolutions
}

/// Returns a client of a name that had these addresses, and no longer resolves.
fn client_with_addresses(addresses: &[&String]) -> Client {
    let mut client = client(&[&NAME.to_owned()]);
    resolve_to(&mut client, Vec::new());
    client.inner.set_addresses(NAME, addresses.iter().map(|address| address.parse().unwrap()).collect());
    client
}

#[tokio::test]
async fn each_address_is_a_node_and_outlasts_the_name() {
    let (a, address_a, _a) = serve("a", Behavior::Accept).await;
    let (b, address_b, _b) = serve("b", Behavior::Accept).await;
    let previous = client_with_addresses(&[&address_a, &address_b, &address_a]);
    let client = client_with_addresses(&[]);
    client.copy_addresses(&previous);
    for _ in 0..10 {
        let answer = client.lookup(pb::LookupRouteRequest::default()).await.unwrap();
        assert_eq!(&*answer.endpoint, NAME);
    }
    assert_eq!((a.calls(), b.calls()), (5, 5));
}

#[tokio::test]
async fn a_call_finds_a_node_at_a_new_address() {
    for behavior in [Behavior::Hang, Behavior::Fail(Code::Unavailable)] {
        let (_, old, _old) = serve("old", behavior).await;
        let (_, moved, _moved) = serve("moved", Behavior::Accept).await;
        let mut client = Client::new(ClientConfig::new([NAME])).unwrap();
        resolve_to(&mut client, vec![moved.parse().unwrap()]);
        client.inner.set_addresses(NAME, vec![old.parse().unwrap()]);
        let answer = client.lookup(pb::LookupRouteRequest::default()).await.unwrap();
        assert_eq!(*answer.node, format!("{NAME} ({moved})"));
    }
}

#[tokio::test]
async fn a_name_is_resolved_again_and_again() {
    let current = Arc::new(Mutex::new(Vec::new()));
    let mut client = client(&[&NAME.to_owned()]);
    let addresses = Arc::clone(&current);
    Arc::get_mut(&mut client.inner).unwrap().resolve = Box::new(move |_, _| Ok(addresses.lock().unwrap().clone()));
    let mut now = Instant::now();
    // A name is due after 10 s, or after 1 s if a call has failed.
    for (port, seconds, attempts) in [(1, 0, 0), (2, 10, 0), (3, 10, 0), (4, 1, 1), (5, 1, 1)] {
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        *current.lock().unwrap() = vec![address];
        now += Duration::from_secs(seconds);
        let deadline = Instant::now() + Duration::from_secs(30);
        while *client.inner.all()[0].description != format!("{NAME} ({address})") {
            assert!(Instant::now() < deadline, "the name was never resolved to {address}");
            client.inner.refresh(now, attempts);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test]
async fn writes_stay_on_their_node_when_addresses_are_added() {
    let (first, address, _task) = serve("first", Behavior::Accept).await;
    let client = client_with_addresses(&[&address]);
    let mut addresses: Vec<SocketAddr> = vec![address.parse().unwrap()];
    for _ in 0..6 {
        let (_, added, _task) = serve("added", Behavior::Accept).await;
        addresses.push(added.parse().unwrap());
        client.inner.set_addresses(NAME, addresses.clone());
        client.publish(pb::CacheEvent::default()).await.unwrap();
    }
    assert_eq!(first.calls(), 6);
}

#[tokio::test]
async fn localhost_is_one_node() {
    let (_, address, _task) = serve("local", Behavior::Accept).await;
    let mut client = client(&[&address.replace("127.0.0.1", "localhost")]);
    let resolutions = resolve_to(&mut client, Vec::new());
    assert_eq!(look_up(&client).await.unwrap(), "local");
    assert_eq!(resolutions.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_name_that_is_not_expanded_is_one_node() {
    let (node, address, _task) = serve("resolved", Behavior::Accept).await;
    let read_deadline = Duration::from_millis(200);
    let mut client =
        Client::new(ClientConfig { expands_names: false, read_deadline, ..ClientConfig::new([NAME]) }).unwrap();
    let resolutions = resolve_to(&mut client, vec![address.parse().unwrap()]);
    assert!(look_up(&client).await.is_err());
    assert_eq!((resolutions.load(Ordering::SeqCst), node.calls()), (0, 0));
}

#[tokio::test]
async fn tls_verifies_the_name_and_not_the_address() {
    let ca = TestCa::new();
    let issued = ca.issue(&["nodes.invalid"]);
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, see docs/secure-a-cluster.md")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let chain = vec![CertificateDer::from_pem_slice(issued.cert.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap();
    let server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider));
    let server = server.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server.with_single_cert(chain, key).unwrap()));
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.pem().as_bytes()).unwrap()).unwrap();
    let tls = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let tls = Arc::new(tls.with_root_certificates(roots).with_no_client_auth());

    for (name, is_valid) in [(NAME, true), ("other.invalid:1", false)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client =
            Client::new(ClientConfig { tls: Some(Arc::clone(&tls)), ..ClientConfig::new([name]) }).unwrap();
        resolve_to(&mut client, vec![listener.local_addr().unwrap()]);
        let _lookup = tokio::spawn(async move { look_up(&client).await });
        let (connection, _) = listener.accept().await.unwrap();
        assert_eq!(acceptor.accept(connection).await.is_ok(), is_valid, "{name}");
    }
}
