//! TCP proxy between nodes. Each direction of each pair of nodes is a link with a delay, losses, a rate limit and a cut
//! of its own, which can be changed at any time. Nodes use it because their `--peers` name its ports.
//!
//! On a connection from node i to node j the requests take link (i, j) and the answers link (j, i). A cut link holds
//! bytes and delivers them when it heals, as retransmissions do. A connection can only be opened while both links are
//! open.

use crate::network::Network;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

const CHUNK_BYTES: usize = 16 << 10;
/// Chunks in flight in one direction of a connection.
const MAX_CHUNKS_IN_FLIGHT: usize = 64;
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(250);

/// Faults of one link.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct LinkFaults {
    pub is_cut: bool,
    /// Cuts only the connections that the link's sender opens, in both directions, as a firewall does.
    pub holds_calls: bool,
    pub delay: Duration,
    /// Probability that a chunk is retransmitted, which delays it and everything behind it.
    pub loss: f64,
    /// Probability that a chunk resets its connection.
    pub reset: f64,
    /// Bytes a second; 0 means unlimited.
    pub rate: u64,
}

/// Direction between two nodes.
struct Link {
    faults: watch::Sender<LinkFaults>,
    carried_bytes: AtomicU64,
    /// Chunks that were held by a cut, retransmitted, or reset their connection.
    affected: AtomicU64,
}

struct Links {
    size: usize,
    links: Vec<Link>,
    targets: Vec<String>,
    next_seed: AtomicU64,
    /// Changes when the open connections are lost.
    losses: watch::Sender<()>,
}

/// The proxy of one cluster. It has a thread of its own and stops when it is dropped.
pub struct Proxy {
    links: Arc<Links>,
    runtime: Option<Runtime>,
}

/// Address at which node `from` reaches node `to` through the proxy.
pub fn proxy_addr(from_host: &str, to: usize) -> String {
    format!("{from_host}:{}", 9100 + to)
}

impl Proxy {
    /// Links between the nodes at these hosts.
    pub fn new(hosts: &[String], seed: u64) -> Self {
        let size = hosts.len();
        let link = || Link { faults: watch::Sender::default(), carried_bytes: 0.into(), affected: 0.into() };
        let links = Arc::new(Links {
            size,
            links: (0..size * size).map(|_| link()).collect(),
            targets: hosts.iter().map(|host| format!("{host}:9091")).collect(),
            next_seed: seed.into(),
            losses: watch::Sender::default(),
        });
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        for (from, host) in hosts.iter().enumerate() {
            for to in (0..size).filter(|to| *to != from) {
                let addr: SocketAddr = proxy_addr(host, to).parse().unwrap();
                let listener = std::net::TcpListener::bind(addr).unwrap();
                listener.set_nonblocking(true).unwrap();
                runtime.spawn(accept(links.clone(), listener, from, to));
            }
        }
        Self { links, runtime: Some(runtime) }
    }

    /// Changes the faults of one link.
    pub fn set(&self, from: usize, to: usize, change: impl Fn(&mut LinkFaults)) {
        self.links.get(from, to).faults.send_modify(change);
    }

    /// Changes the faults of both links between a node and each other node.
    pub fn set_around(&self, node: usize, change: impl Fn(&mut LinkFaults)) {
        for other in (0..self.links.size).filter(|other| *other != node) {
            self.set(node, other, &change);
            self.set(other, node, &change);
        }
    }

    /// Keeps the present connections open, but carries nothing on them any more. New connections work.
    pub fn lose_connections(&self) {
        self.links.losses.send_replace(());
    }

    /// Changes the faults of all links.
    pub fn set_all(&self, change: impl Fn(&mut LinkFaults)) {
        self.links.links.iter().for_each(|link| link.faults.send_modify(&change));
    }
}

impl Network for Proxy {
    fn size(&self) -> usize {
        self.links.size
    }

    fn cut(&self, from: usize, to: usize) {
        self.set(from, to, |faults| faults.is_cut = true);
    }

    fn heal(&self) {
        self.set_all(|faults| *faults = LinkFaults::default());
    }

    fn carried_bytes(&self) -> u64 {
        self.links.links.iter().map(|link| link.carried_bytes.load(Ordering::SeqCst)).sum()
    }

    fn affected(&self) -> u64 {
        self.links.links.iter().map(|link| link.affected.load(Ordering::SeqCst)).sum()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // Tests drop it within a runtime, where a blocking shutdown is not allowed.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Links {
    fn get(&self, from: usize, to: usize) -> &Link {
        &self.links[from * self.size + to]
    }
}

impl Link {
    /// Waits while the link is cut.
    async fn wait_open(&self) {
        self.wait_while(|faults| faults.is_cut).await;
    }

    /// Waits while the link holds the connections that its sender opens.
    async fn wait_calls_pass(&self) {
        self.wait_while(|faults| faults.holds_calls).await;
    }

    async fn wait_while(&self, is_held: fn(LinkFaults) -> bool) {
        let mut faults = self.faults.subscribe();
        if is_held(*faults.borrow_and_update()) {
            self.affected.fetch_add(1, Ordering::SeqCst);
            let _is_open = faults.wait_for(|faults| !is_held(*faults)).await.is_ok();
        }
    }
}

async fn accept(links: Arc<Links>, listener: std::net::TcpListener, from: usize, to: usize) {
    let listener = TcpListener::from_std(listener).unwrap();
    loop {
        let Ok((client, _)) = listener.accept().await else { continue };
        tokio::spawn(connect(links.clone(), client, from, to));
    }
}

async fn connect(links: Arc<Links>, client: TcpStream, from: usize, to: usize) {
    let caller = links.get(from, to);
    caller.wait_calls_pass().await;
    // A handshake takes both links.
    for (from, to) in [(from, to), (to, from)] {
        links.get(from, to).wait_open().await;
    }
    let connecting = TcpStream::connect(&links.targets[to]);
    let Ok(Ok(server)) = tokio::time::timeout(Duration::from_secs(2), connecting).await else { return };
    if client.set_nodelay(true).and(server.set_nodelay(true)).is_err() {
        return;
    }
    let ((client_read, client_write), (server_read, server_write)) = (client.into_split(), server.into_split());
    // The end of one direction ends both: a node that died has no half-open connections.
    tokio::select! {
        () = carry(&links, caller, client_read, server_write, from, to) => {}
        () = carry(&links, caller, server_read, client_write, to, from) => {}
    }
}

/// Carries one direction of a connection until either end closes or a fault resets it. `caller` is the link over which
/// the connection was opened.
async fn carry(
    links: &Links,
    caller: &Link,
    mut read: OwnedReadHalf,
    mut write: OwnedWriteHalf,
    from: usize,
    to: usize,
) {
    let link = links.get(from, to);
    let mut rng = StdRng::seed_from_u64(links.next_seed.fetch_add(1, Ordering::SeqCst));
    let (send, mut receive) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_CHUNKS_IN_FLIGHT);
    let reading = async move {
        let mut last_due = Instant::now();
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let Ok(length @ 1..) = read.read(&mut chunk).await else { return };
            chunk.truncate(length);
            let faults = *link.faults.borrow();
            let is_lost = faults.loss > 0.0 && rng.random_bool(faults.loss);
            let is_reset = faults.reset > 0.0 && rng.random_bool(faults.reset);
            link.affected.fetch_add(u64::from(is_lost || is_reset), Ordering::SeqCst);
            if is_reset {
                return;
            }
            let delay = faults.delay + if is_lost { RETRANSMISSION_DELAY } else { Duration::ZERO };
            last_due = last_due.max(Instant::now() + delay);
            if send.send((last_due, chunk)).await.is_err() {
                return;
            }
        }
    };
    let losses = links.losses.subscribe();
    let writing = async {
        while let Some((due, chunk)) = receive.recv().await {
            if losses.has_changed().unwrap() {
                continue;
            }
            tokio::time::sleep_until(due).await;
            link.wait_open().await;
            caller.wait_calls_pass().await;
            let rate = link.faults.borrow().rate;
            if rate > 0 {
                tokio::time::sleep(Duration::from_secs_f64(chunk.len() as f64 / rate as f64)).await;
            }
            // Counted first, so that whoever has received a byte finds it counted.
            link.carried_bytes.fetch_add(chunk.len() as u64, Ordering::SeqCst);
            if write.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(reading, writing);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addresses::AddressRange;

    /// A server that sends back every byte.
    async fn echo(listener: TcpListener) {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                let (mut read, mut write) = stream.split();
                let _closed = tokio::io::copy(&mut read, &mut write).await;
            });
        }
    }

    async fn exchange(stream: &mut TcpStream, byte: u8) -> u8 {
        stream.write_all(&[byte]).await.unwrap();
        stream.read_u8().await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_link_is_delayed_and_cut_separately() {
        let addresses = AddressRange::reserve();
        let hosts = [addresses.host(0), addresses.host(1)];
        tokio::spawn(echo(TcpListener::bind(format!("{}:9091", hosts[1])).await.unwrap()));
        let proxy = Proxy::new(&hosts, 1);
        let carried = |from, to| proxy.links.get(from, to).carried_bytes.load(Ordering::SeqCst);
        let wait_affected = async |more_than| {
            while proxy.affected() <= more_than {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let mut stream = TcpStream::connect(proxy_addr(&hosts[0], 1)).await.unwrap();
        assert_eq!(exchange(&mut stream, b'a').await, b'a');

        let delay = Duration::from_millis(80);
        proxy.set(0, 1, |faults| faults.delay = delay);
        let began = Instant::now();
        assert_eq!(exchange(&mut stream, b'b').await, b'b');
        assert!(began.elapsed() >= delay);
        assert_eq!((carried(0, 1), carried(1, 0)), (2, 2));

        proxy.heal();
        proxy.cut(1, 0);
        stream.write_all(b"c").await.unwrap();
        // The answer has come as far as the cut.
        wait_affected(0).await;
        assert_eq!((carried(0, 1), carried(1, 0)), (3, 2), "only the answer is held");
        let mut second = TcpStream::connect(proxy_addr(&hosts[0], 1)).await.unwrap();
        second.write_all(b"d").await.unwrap();
        wait_affected(1).await;
        assert_eq!(carried(0, 1), 3, "no connection is opened over a cut link");

        proxy.heal();
        assert_eq!(stream.read_u8().await.unwrap(), b'c');
        assert_eq!(second.read_u8().await.unwrap(), b'd');
    }
}
