//! Tests over real sockets, with routes that return large or late responses.

use super::*;
use crate::single_flight::SingleFlight;
use axum::http::StatusCode;
use axum::routing::get;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::Semaphore;

const TIMEOUT: Duration = Duration::from_secs(60);
/// HTTP timeout that no test reaches.
const NO_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Larger than the socket buffers.
const LARGE_BYTES: usize = 32 << 20;

struct TestPort {
    addr: SocketAddr,
    limiter: ConnectionLimiter,
    /// /late responds once this has a permit.
    late_permits: Arc<Semaphore>,
    _closing: tokio_util::sync::DropGuard,
}

impl TestPort {
    fn open(connections: usize, timeout: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let limiter = ConnectionLimiter::evicting_oldest(connections);
        let (closing, late_permits) = (CancellationToken::new(), Arc::new(Semaphore::new(0)));
        let late = late_permits.clone();
        let late = move || async move { late.acquire().await.map(|_| "late\n").map_err(|_| StatusCode::GONE) };
        let routes = Router::new()
            .route("/healthz", get(async || "ok\n"))
            .route("/large", get(async || "x".repeat(LARGE_BYTES)))
            .route("/late", get(late));
        let limits = HttpLimits { connections: limiter.clone(), timeout };
        tokio::spawn(serve(listener, None, routes, limits, closing.clone()));
        Self { addr, limiter, late_permits, _closing: closing.drop_guard() }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.addr).await.unwrap()
    }

    /// Connects a client that requests /large and doesn't read the response.
    async fn connect_stalled(&self) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4 << 10).unwrap();
        let mut stream = socket.connect(self.addr).await.unwrap();
        request(&mut stream, "/large").await;
        stream
    }

    async fn wait_until(&self, what: &str, condition: impl Fn(&ConnectionLimiter) -> bool) {
        let end = tokio::time::Instant::now() + TIMEOUT;
        while !condition(&self.limiter) {
            assert!(tokio::time::Instant::now() < end, "not within {TIMEOUT:?}: {what}: {:?}", self.limiter);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

async fn request(stream: &mut TcpStream, path: &str) {
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes()).await.unwrap();
}

/// Reads until the response ends with `end`. If the connection is closed first, returns the number of bytes read.
async fn read_until(stream: &mut TcpStream, end: &str) -> Result<(), usize> {
    let mut received = Vec::new();
    let reading = async {
        while !received.ends_with(end.as_bytes()) {
            match stream.read_buf(&mut received).await {
                Ok(0) | Err(_) => return Err(received.len()),
                Ok(_) => {}
            }
        }
        Ok(())
    };
    tokio::time::timeout(TIMEOUT, reading).await.expect("neither the response nor the connection ended in time")
}

/// Reads until the connection is closed. Returns the number of bytes read.
async fn read_until_closed(stream: &mut TcpStream) -> usize {
    read_until(stream, "not in any response").await.unwrap_err()
}

#[tokio::test]
async fn closes_the_connection_of_a_stalled_client_but_not_of_a_slow_one() {
    let port = TestPort::open(8, Duration::from_secs(1));
    let mut stalled = port.connect_stalled().await;
    let mut slow = port.connect().await;
    request(&mut slow, "/large").await;
    let mut received = 0;
    let mut buffer = vec![0; 256 << 10];
    // Reads slowly until the stalled connection is closed.
    let reading = async {
        while port.limiter.open_count() == 2 || received < buffer.len() {
            received += slow.read(&mut buffer).await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, reading).await.expect("the stalled connection was not closed");
    while received < LARGE_BYTES {
        let more = slow.read(&mut buffer).await.unwrap();
        assert!(more > 0, "the slow connection was closed after {received} bytes");
        received += more;
    }
    let received = read_until_closed(&mut stalled).await;
    assert!(received < LARGE_BYTES, "{received}");
}

#[tokio::test]
async fn new_connections_replace_idle_and_stalled_ones_at_the_limit() {
    let port = TestPort::open(4, NO_TIMEOUT);
    let mut silent = port.connect().await;
    let mut incomplete = port.connect().await;
    incomplete.write_all(b"GET /healthz HT").await.unwrap();
    let (mut stalled, mut kept) = (port.connect_stalled().await, port.connect().await);
    request(&mut kept, "/healthz").await;
    read_until(&mut kept, "ok\n").await.unwrap();
    port.wait_until("the limit is reached", |limiter| limiter.open_count() == 4).await;
    let mut probes = Vec::new();
    for evicted in 1..=3 {
        let mut probe = port.connect().await;
        request(&mut probe, "/healthz").await;
        read_until(&mut probe, "ok\n").await.unwrap();
        port.wait_until("one connection is evicted", |limiter| limiter.closed_at_limit() == evicted).await;
        probes.push(probe);
    }
    for closed in [&mut silent, &mut incomplete, &mut stalled] {
        read_until_closed(closed).await;
    }
    request(&mut kept, "/healthz").await;
    read_until(&mut kept, "ok\n").await.expect("the newest of the four stays open");
    let mut again = port.connect().await;
    request(&mut again, "/healthz").await;
    read_until(&mut again, "ok\n").await.unwrap();
    // Now it is the oldest one.
    read_until_closed(&mut kept).await;
    let mut kept = port.connect().await;
    for _ in 0..3 {
        request(&mut kept, "/healthz").await;
        read_until(&mut kept, "ok\n").await.expect("a client that reconnects is served");
    }
}

#[tokio::test]
async fn evicts_idle_connections_before_one_with_a_running_request() {
    let port = TestPort::open(4, NO_TIMEOUT);
    let mut waiting = port.connect().await;
    request(&mut waiting, "/late").await;
    let mut others = Vec::new();
    for _ in 0..8 {
        let mut other = port.connect().await;
        request(&mut other, "/healthz").await;
        read_until(&mut other, "ok\n").await.unwrap();
        others.push(other);
    }
    assert_eq!(port.limiter.closed_at_limit(), 5);
    port.late_permits.add_permits(1);
    read_until(&mut waiting, "late\n").await.unwrap();
}

#[tokio::test]
async fn runs_no_scan_for_clients_that_disconnected() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let (end, may_end) = std::sync::mpsc::channel::<()>();
    let may_end = Arc::new(std::sync::Mutex::new(may_end));
    let (single_flight, requests) = (SingleFlight::<&str>::default(), Arc::new(AtomicUsize::new(0)));
    let received = requests.clone();
    let handler = move || {
        let (single_flight, started, may_end) = (single_flight.clone(), started.clone(), may_end.clone());
        received.fetch_add(1, SeqCst);
        async move {
            let scan = move || {
                started.send(()).unwrap();
                // Locked while another scan runs.
                may_end.try_lock().expect("two scans at once").recv_timeout(TIMEOUT).unwrap();
                "scanned\n"
            };
            single_flight.run(scan).await.unwrap()
        }
    };
    let limiter = ConnectionLimiter::evicting_oldest(200);
    let limits = HttpLimits { connections: limiter.clone(), timeout: NO_TIMEOUT };
    tokio::spawn(serve(listener, None, Router::new().route("/scan", get(handler)), limits, CancellationToken::new()));
    let port = TestPort { addr, limiter, ..TestPort::open(1, NO_TIMEOUT) };
    for n in 1..=100 {
        let mut client = port.connect().await;
        request(&mut client, "/scan").await;
        port.wait_until("the request is received", |_| requests.load(SeqCst) == n).await;
    }
    starts.recv().await.unwrap();
    port.wait_until("all clients have disconnected", |limiter| limiter.open_count() == 0).await;
    let mut last = port.connect().await;
    request(&mut last, "/scan").await;
    port.wait_until("the last request is received", |_| requests.load(SeqCst) == 101).await;
    assert!(starts.try_recv().is_err(), "the first scan is still running");
    end.send(()).unwrap();
    end.send(()).unwrap();
    read_until(&mut last, "scanned\n").await.unwrap();
    starts.recv().await.unwrap();
    assert!(starts.try_recv().is_err(), "no scan runs for the disconnected clients");
}
