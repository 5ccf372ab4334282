//! gRPC channels to peers.
//!
//! The peer list of this node overrides the address that a member announced. The [`Resolver`] finds the IP
//! addresses of host names. With mutual TLS, a peer's certificate must be valid for the host name in its address.

use crate::config::Peer;
use crate::environment::{self, Channel};
use crate::transport::address_book::AddressBook;
use crate::transport::checked_stream::CheckedStream;
use crate::transport::limits::{BULK_STALL_TIMEOUT, KEEPALIVE_TIMEOUT, PING_INTERVAL, STALL_TIMEOUT, limit_stalls};
use crate::transport::peer_error::PeerError;
use crate::transport::resolver::{Resolver, SlowLookup};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prefixd_net::tls::{self, ClientTls};
use prefixd_proto::call_failure::{self, ServerPort};
use prefixd_proto::node::node_client::NodeClient;
use socket2::SockRef;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::codegen::http::Uri;
use tonic::transport::Endpoint;
use tower::service_fn;

/// Maximum size of a message on the node port.
pub(crate) const MAX_NODE_MESSAGE_BYTES: usize = 64 << 20;
/// Time limit of opening a TCP connection, and then of the TLS handshake. A name lookup continues beyond it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of cached channels. Above it, the cache is emptied; channels in use stay open.
const MAX_CHANNELS: usize = 256;

/// Kind of calls on a channel. Each kind has its own connection, so that large transfers don't delay heartbeats.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    /// Log entries.
    Raft,
    /// Heartbeats, votes, forwarded commands, status, bootstrap and membership. Status requests keep it open.
    Requests,
    /// Snapshots, and the saved blocks of engines.
    Bulk,
    /// Live state.
    Live,
}

/// Opens and caches the channels to peers.
pub(crate) struct Dialer {
    /// Addresses of the peer list, by name.
    peer_list: HashMap<String, String>,
    tls: Option<ClientTls>,
    pub(crate) address_book: AddressBook,
    pub(crate) resolver: Arc<Resolver>,
    channels: Mutex<HashMap<(String, Purpose), Channel>>,
}

impl Dialer {
    pub(crate) fn new(peers: &[Peer], tls: Option<ClientTls>) -> Self {
        let peer_list = peers.iter().map(|peer| (peer.name.clone(), peer.addr.clone())).collect();
        Self {
            peer_list,
            tls,
            address_book: AddressBook::default(),
            resolver: Arc::default(),
            channels: Mutex::default(),
        }
    }

    /// Returns the address at which to call a member. The peer list takes precedence over `announced`, the member's
    /// address in the current or an earlier membership. A missing address is empty, as in the stored membership, and
    /// calls to it fail with [`PeerError::NoAddress`].
    pub(crate) fn addr(&self, name: &str, announced: &str) -> String {
        match self.peer_list.get(name) {
            Some(addr) => addr.clone(),
            None => self.address_book.current_address(name, announced),
        }
    }

    /// Returns a member with its [address](Self::addr).
    pub(crate) fn peer(&self, name: &str, announced: &str) -> Peer {
        Peer { name: name.to_owned(), addr: self.addr(name, announced) }
    }

    /// Returns a channel that connects on its first use.
    ///
    /// # Errors
    /// The address is empty or invalid.
    pub(crate) fn channel(&self, addr: &str, purpose: Purpose) -> Result<Channel, PeerError> {
        if addr.is_empty() {
            return Err(PeerError::NoAddress);
        }
        let mut channels = self.channels.lock();
        let key = (addr.to_owned(), purpose);
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        if channels.len() >= MAX_CHANNELS {
            channels.clear();
        }
        let stall_timeout = match purpose {
            Purpose::Bulk => BULK_STALL_TIMEOUT,
            Purpose::Raft | Purpose::Requests | Purpose::Live => STALL_TIMEOUT,
        };
        let resolver = self.resolver.clone();
        let connector = Connector { resolver, addr: addr.to_owned(), stall_timeout, tls: self.tls.clone() };
        let channel = Channel::try_from(connector)?;
        channels.insert(key, channel.clone());
        Ok(channel)
    }

    /// Drops the channels to an address at which the wrong node has answered. The next connection prefers another IP
    /// address.
    pub(crate) fn forget(&self, addr: &str) {
        self.resolver.mark_suspect(addr);
        self.channels.lock().retain(|(cached, _), _| cached != addr);
    }

    /// Calls [`Self::forget`] if `error` is the refusal of a call. Another node may have the address now, and would keep
    /// the connection open.
    pub(crate) fn forget_if_refused(&self, addr: &str, error: &tonic::Status) {
        if error.code() == tonic::Code::FailedPrecondition {
            self.forget(addr);
        }
    }

    /// The names of peers whose DNS lookups are slow.
    pub(crate) fn slow_lookups(&self) -> Vec<SlowLookup> {
        self.resolver.slow_lookups(Instant::now())
    }

    /// Returns a client of the node service on a [`Dialer::channel`].
    pub(crate) fn node_client(&self, addr: &str, purpose: Purpose) -> Result<NodeClient<Channel>, PeerError> {
        let client = NodeClient::new(self.channel(addr, purpose)?);
        Ok(client.max_decoding_message_size(MAX_NODE_MESSAGE_BYTES).max_encoding_message_size(MAX_NODE_MESSAGE_BYTES))
    }
}

/// Opens the connections of one channel.
#[derive(Clone)]
pub(crate) struct Connector {
    resolver: Arc<Resolver>,
    addr: String,
    /// Time without an answer after which a connection fails.
    pub(crate) stall_timeout: Duration,
    tls: Option<ClientTls>,
}

impl TryFrom<Connector> for environment::real::Channel {
    type Error = PeerError;

    fn try_from(connector: Connector) -> Result<Self, PeerError> {
        let endpoint = Endpoint::from_shared(format!("http://{}", connector.addr))
            .map_err(|error| PeerError::InvalidAddress(Arc::new(error)))?
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        Ok(match connector.tls.clone() {
            Some(tls) => {
                let connect = move |_: Uri| connector.clone().connect_tls(tls.clone());
                endpoint.connect_with_connector_lazy(service_fn(connect))
            }
            None => endpoint.connect_with_connector_lazy(service_fn(move |_: Uri| connector.clone().connect_plain())),
        })
    }
}

impl Connector {
    /// Connects to one of the peer's IP addresses with `dial`.
    pub(crate) async fn connect<S, F>(&self, dial: impl Fn(SocketAddr) -> F) -> io::Result<S>
    where
        F: Future<Output = io::Result<S>>,
    {
        within_connect_timeout("no connection", self.resolver.connect(&self.addr, dial)).await
    }

    async fn connect_plain(self) -> io::Result<TokioIo<CheckedStream<TcpStream>>> {
        let tcp = self.connect_tcp().await?;
        Ok(TokioIo::new(CheckedStream::new(tcp, self.stall_timeout)))
    }

    async fn connect_tls(
        self,
        current_config: ClientTls,
    ) -> io::Result<TokioIo<CheckedStream<impl AsyncRead + AsyncWrite>>> {
        let config = current_config();
        let tcp = self.connect_tcp().await?;
        let handshake = tls::handshake(tcp, &self.addr, None, config);
        let stream = within_connect_timeout("no TLS handshake", handshake).await;
        // The IP address may belong to another host by now.
        let stream = stream.inspect_err(|_| self.resolver.mark_suspect(&self.addr))?;
        Ok(TokioIo::new(CheckedStream::new(stream, self.stall_timeout)))
    }

    async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let tcp = self.connect(TcpStream::connect).await?;
        tcp.set_nodelay(true)?;
        limit_stalls(&SockRef::from(&tcp), self.stall_timeout);
        Ok(tcp)
    }
}

async fn within_connect_timeout<T>(failure: &str, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match tokio::time::timeout(CONNECT_TIMEOUT, step).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("{failure} within {CONNECT_TIMEOUT:?}"))),
    }
}

/// Describes the error of a call to a peer, as the end of a sentence that begins with the peer.
pub(crate) fn describe_error(status: &tonic::Status) -> String {
    call_failure::describe_error(status, ServerPort::Node)
}
