//! IP addresses at which peers were reached recently, so that connections don't depend on DNS alone.
//!
//! DNS may return a former address for some time after a pod was replaced, and may not answer while the machine of the former
//! leader is down, which is when votes matter. So a connection tries the recent address and DNS at once, and uses what answers
//! first. An address comes from a successful connection, or from the peer's own requests.

use futures::future::{FutureExt, select_ok};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// Age at which an address is no longer used: another host may have it.
const MAX_AGE: Duration = Duration::from_secs(60);
const MAX_ADDRESSES: usize = 256;

/// Recent IP address of each host:port.
#[derive(Debug, Default)]
pub(crate) struct RecentAddresses(Mutex<HashMap<String, (IpAddr, Instant)>>);

impl RecentAddresses {
    /// Records that the peer with the address `target` (host:port) has this IP address now.
    pub(crate) fn record(&self, target: &str, ip: IpAddr) {
        let mut addresses = self.0.lock();
        if addresses.len() >= MAX_ADDRESSES {
            addresses.clear();
        }
        addresses.insert(target.to_owned(), (ip, Instant::now()));
    }

    /// Forgets the address of a peer where another node answers.
    pub(crate) fn forget(&self, target: &str) {
        self.0.lock().remove(target);
    }

    /// Connects to host:port.
    pub(crate) async fn connect(&self, target: &str) -> io::Result<TcpStream> {
        let by_name = TcpStream::connect(target.to_owned()).boxed();
        let tcp = match self.recent(target) {
            Some(recent) => select_ok([by_name, TcpStream::connect(recent).boxed()]).await?.0,
            None => by_name.await?,
        };
        tcp.set_nodelay(true)?;
        self.record(target, tcp.peer_addr()?.ip());
        Ok(tcp)
    }

    fn recent(&self, target: &str) -> Option<SocketAddr> {
        let port = target.rsplit_once(':')?.1.parse().ok()?;
        let addresses = self.0.lock();
        let (ip, at) = addresses.get(target)?;
        (at.elapsed() < MAX_AGE).then(|| SocketAddr::new(*ip, port))
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test that cannot go on says so by panicking")]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn connects_to_a_recent_address_when_the_name_does_not_resolve() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let target = format!("gone.invalid:{port}");
        let addresses = RecentAddresses::default();
        assert!(addresses.connect(&target).await.is_err());
        addresses.record(&target, "127.0.0.1".parse().unwrap());
        assert_eq!(addresses.connect(&target).await.unwrap().peer_addr().unwrap().port(), port);
        let old = Instant::now().checked_sub(MAX_AGE).unwrap();
        addresses.0.lock().insert(target.clone(), ("127.0.0.1".parse().unwrap(), old));
        assert!(addresses.recent(&target).is_none());
    }
}
