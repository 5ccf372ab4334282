use super::*;
use crate::test_nodes::PATIENCE;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use tokio::net::TcpListener;
use tokio::net::TcpStream;

/// A peer, and a resolver whose lookups wait for the answers of the test.
struct Fixture {
    resolver: Resolver,
    answers: mpsc::Sender<io::Result<Vec<SocketAddr>>>,
    lookups: Arc<AtomicUsize>,
    listener: TcpListener,
    addr: SocketAddr,
    target: String,
}

async fn fixture() -> Fixture {
    let (answers, received) = mpsc::channel::<io::Result<Vec<SocketAddr>>>();
    let received = Mutex::new(received);
    let lookups = Arc::new(AtomicUsize::new(0));
    let counted = lookups.clone();
    let resolver = Resolver::new(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        received.lock().recv().map_err(io::Error::other)?
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    Fixture { resolver, answers, lookups, listener, addr, target: format!("peer:{}", addr.port()) }
}

async fn connect(resolver: &Resolver, target: &str) -> io::Result<SocketAddr> {
    tokio::time::timeout(PATIENCE, resolver.connect(target, TcpStream::connect)).await.unwrap()?.peer_addr()
}

async fn wait_for_lookup(resolver: &Resolver, target: &str) {
    while resolver.host(target).lock().pending_since.is_some() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn a_late_lookup_is_shared_and_its_result_outlasts_dns() {
    let Fixture { resolver, answers, lookups, listener: _listener, addr, target } = fixture().await;
    for _ in 0..3 {
        assert!(
            tokio::time::timeout(Duration::from_millis(10), resolver.connect(&target, TcpStream::connect))
                .await
                .is_err()
        );
    }
    answers.send(Ok(vec![addr])).unwrap();
    wait_for_lookup(&resolver, &target).await;
    assert_eq!(lookups.load(Ordering::Relaxed), 1);

    resolver.start_lookup(&target, &resolver.host(&target), Duration::ZERO);
    answers.send(Err(io::Error::other("DNS is down"))).unwrap();
    wait_for_lookup(&resolver, &target).await;
    assert_eq!(connect(&resolver, &target).await.unwrap(), addr);
}

#[tokio::test]
async fn a_known_address_connects_and_fails_without_waiting_for_dns() {
    let Fixture { resolver, answers: _answers, listener, addr, target, .. } = fixture().await;
    let record_source = async { resolver.record_source(&target, addr.ip()) };
    let (connected, ()) = tokio::join!(connect(&resolver, &target), record_source);
    assert_eq!(connected.unwrap(), addr);
    drop(listener);
    assert_eq!(connect(&resolver, &target).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
}

#[tokio::test]
async fn an_address_of_another_program_is_tried_last() {
    let Fixture { resolver, answers, listener: _listener, addr, target, .. } = fixture().await;
    let stranger = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let former = stranger.local_addr().unwrap();
    answers.send(Ok(vec![former])).unwrap();
    assert_eq!(connect(&resolver, &target).await.unwrap(), former);
    resolver.record_source(&target, addr.ip());
    resolver.mark_suspect(&target);
    assert_eq!(resolver.host(&target).lock().addresses(), [addr, former]);
}

#[tokio::test]
async fn slow_lookups_are_reported_until_dns_recovers() {
    let Fixture { resolver, answers, addr, target, .. } = fixture().await;
    let problem_at = |now| finding(&resolver.slow_lookups(now)).map(|finding| finding.problem);
    let start = Instant::now();
    resolver.refresh(&target);
    resolver.refresh(&addr.to_string());
    assert_eq!(problem_at(start), None);
    let later = Instant::now() + SLOW_LOOKUP * 2;
    assert_eq!(resolver.slow_lookups(later).len(), 1, "an IP address needs no lookup");
    assert!(problem_at(later).unwrap().contains(&format!("{target} has had no answer")));

    answers.send(Err(io::Error::other("timed out"))).unwrap();
    wait_for_lookup(&resolver, &target).await;
    let ended = Instant::now();
    let set_duration = |duration| {
        let error = Some(Arc::new(io::Error::other("timed out")));
        resolver.host(&target).lock().last_lookup = Some(FinishedLookup { ended, duration, error });
    };
    set_duration(Duration::from_secs(5));
    assert!(problem_at(ended).unwrap().contains("failed after 5.0 s (timed out)"));
    assert_eq!(problem_at(ended + REPORT_PERIOD), None, "the name is no longer in use");
    set_duration(Duration::from_millis(5));
    assert_eq!(problem_at(ended), None, "the name of a stopped pod fails at once");
}
