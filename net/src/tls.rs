//! Accepts and opens connections, with or without TLS.
//!
//! The TLS configurations are callbacks of the caller, so that renewed certificates take effect with the next
//! connection. Handshakes are limited in time, and count as connections.

pub use crate::connection_limit::{
    CONNECTION_BYTES, ConnectionLimiter, ConnectionPermit, ConnectionSlot, RequestGuard, connections_for_memory,
};
use crate::failure_log::FailureLog;
use crate::handshakes::Handshakes;
use crate::listener::{AcceptPeriod, Listener};
use crate::pem::holder_name;
use crate::preface::PendingPreface;
use futures::future::{BoxFuture, Fuse, FusedFuture, FutureExt, select_all};
use rustls::pki_types::ServerName;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Extensions;
use tonic::transport::server::Connected;

/// Time limit of a TLS handshake. Without TLS, time limit for the first bytes of the client.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Accepted connections that may wait for the server.
const ACCEPTED_QUEUE: usize = 16;
/// Pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Returns the current server configuration. Called for each connection, so that renewed certificates take effect.
pub type ServerTls = Arc<dyn Fn() -> AcceptConfig + Send + Sync>;
/// Returns the current client configuration. Called for each connection, so that renewed certificates take effect.
pub type ClientTls = Arc<dyn Fn() -> Arc<rustls::ClientConfig> + Send + Sync>;

/// Configuration for the handshake of an accepted connection.
pub enum AcceptConfig {
    /// Rejects a server name that is neither a host name nor an IP address.
    Standard(Arc<rustls::ServerConfig>),
    /// Leaves the handshake to another TLS implementation.
    Custom(CustomHandshake),
}

/// Does the server's side of a TLS handshake, and returns the encrypted connection.
pub type CustomHandshake = Box<dyn FnOnce(TcpStream) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> + Send>;

/// TLS of a listening port.
#[derive(Clone)]
pub struct PortTls {
    /// Current server configuration.
    pub server: ServerTls,
    /// Outcomes of the handshakes.
    pub handshakes: Arc<Handshakes>,
}

/// Mutual TLS between nodes.
#[derive(Clone)]
pub struct NodeTls {
    /// For incoming connections.
    pub port: PortTls,
    /// For connections to peers.
    pub client: ClientTls,
}

impl fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeTls")
    }
}

/// An accepted connection.
pub struct Connection {
    socket: Box<dyn Socket>,
    /// Resolves when reads and writes must fail.
    evicted: Option<Fuse<Pin<Box<WaitForCancellationFutureOwned>>>>,
    /// Writes several buffers with one `writev`. h2 then writes each message of 256 bytes or more separately from its
    /// trailers. This saves a copy of large messages and costs small ones a second system call.
    is_vectored: bool,
    guard: ConnectionGuard,
    preface: Option<PendingPreface>,
    /// Cancelled when a successor accepts the connections of the port.
    pub(crate) handed_over: CancellationToken,
}

impl Connection {
    /// Makes reads fail unless the client sends its HTTP/2 preface within the time limit of a handshake.
    #[must_use]
    pub fn with_preface_timeout(self) -> Self {
        Self { preface: Some(PendingPreface::new(HANDSHAKE_TIMEOUT)), ..self }
    }

    /// Makes reads and writes fail once the connection is evicted, for servers that don't watch for that.
    #[must_use]
    pub fn closing_when_evicted(self) -> Self {
        Self { evicted: Some(Box::pin(self.slot().evicted()).fuse()), ..self }
    }

    fn check_eviction(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let Some(evicted) = &mut self.evicted else { return Ok(()) };
        if evicted.is_terminated() || evicted.poll_unpin(context).is_ready() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }

    /// Returns the result of a write, or an error if it would block an evicted connection.
    fn unless_evicted<T>(&mut self, context: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_pending() {
            self.check_eviction(context)?;
        }
        written
    }

    /// The connection as its limiter sees it.
    pub fn slot(&self) -> &ConnectionSlot {
        self.guard.permit.slot()
    }
}

/// Returns the address of the client, given the extensions of its request.
pub fn remote_addr(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get().map(ConnectionSlot::remote_addr)
}

/// Accepted connections, for one server.
pub type Incoming = ReceiverStream<io::Result<Connection>>;

/// A TCP stream, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Counts a connection on its port and its runtime until it is dropped.
struct ConnectionGuard {
    permit: ConnectionPermit,
    on_runtime: Arc<AtomicUsize>,
}

impl ConnectionGuard {
    fn new(permit: ConnectionPermit, on_runtime: &Arc<AtomicUsize>) -> Self {
        on_runtime.fetch_add(1, Ordering::Relaxed);
        Self { permit, on_runtime: on_runtime.clone() }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.on_runtime.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A runtime that serves connections of a port.
struct ServingRuntime {
    handle: Handle,
    is_vectored: bool,
    /// Number of its open connections.
    open: Arc<AtomicUsize>,
    accepted: mpsc::Sender<io::Result<Connection>>,
}

impl ServingRuntime {
    fn new(handle: &Handle, is_vectored: bool) -> (Self, Incoming) {
        let (accepted, incoming) = mpsc::channel(ACCEPTED_QUEUE);
        let runtime = Self { handle: handle.clone(), is_vectored, open: Arc::default(), accepted };
        (runtime, ReceiverStream::new(incoming))
    }
}

/// Accepts connections for the current runtime. Meant for large messages.
///
/// # Errors
/// The listener can't be registered with the runtime.
pub fn incoming(
    listener: impl Into<Listener>,
    tls: Option<PortTls>,
    limiter: ConnectionLimiter,
) -> io::Result<Incoming> {
    let (runtime, incoming) = ServingRuntime::new(&Handle::current(), true);
    listen(listener, tls, limiter, vec![runtime])?;
    Ok(incoming)
}

/// Accepts connections for several runtimes, one stream for each. A connection is given to the runtime that has the
/// fewest, and stays there. Meant for small messages. Must be called within a runtime, which then accepts; handshakes run
/// on the runtime that serves the connection.
///
/// # Errors
/// The listener can't be registered with the runtime, or `runtimes` is empty.
pub fn incoming_balanced(
    listener: impl Into<Listener>,
    tls: Option<PortTls>,
    limiter: ConnectionLimiter,
    runtimes: &[Handle],
) -> io::Result<Vec<Incoming>> {
    let (runtimes, incoming) = runtimes.iter().map(|handle| ServingRuntime::new(handle, false)).unzip();
    listen(listener, tls, limiter, runtimes)?;
    Ok(incoming)
}

fn listen(
    listener: impl Into<Listener>,
    tls: Option<PortTls>,
    limiter: ConnectionLimiter,
    runtimes: Vec<ServingRuntime>,
) -> io::Result<()> {
    if runtimes.is_empty() {
        return Err(io::Error::other("no runtime serves this port"));
    }
    let Listener { socket, period } = listener.into();
    socket.set_nonblocking(true)?;
    tokio::spawn(accept(TcpListener::from_std(socket)?, period, tls, limiter, runtimes));
    Ok(())
}

/// Accepts connections until `period` or one of the servers has ended.
async fn accept(
    listener: TcpListener,
    period: AcceptPeriod,
    tls: Option<PortTls>,
    limiter: ConnectionLimiter,
    runtimes: Vec<ServingRuntime>,
) {
    let mut log = FailureLog::default();
    let (failed, mut failures) = mpsc::channel::<(&str, String)>(1);
    let mut server_ended = select_all(runtimes.iter().map(|runtime| Box::pin(runtime.accepted.closed())));
    let mut period_ended = std::pin::pin!(period.ended());
    let next = || async {
        period.begun.cancelled().await;
        listener.accept().await
    };
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut period_ended => return,
            _ = &mut server_ended => return,
            Some((what, why)) = failures.recv() => { log.warn(what, &why); continue }
            accepted = next() => accepted,
        };
        let accepted = accepted.and_then(|(tcp, client)| Ok((tcp.into_std()?, client)));
        let Ok((tcp, client)) = accepted.map_err(|error| log.warn("could not accept a connection", &error.to_string()))
        else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let Some(permit) = limiter.admit(client).await else { continue };
        let Some(runtime) = runtimes.iter().min_by_key(|runtime| runtime.open.load(Ordering::Relaxed)) else { return };
        let guard = ConnectionGuard::new(permit, &runtime.open);
        let (tls, accepted, failed) = (tls.clone(), runtime.accepted.clone(), failed.clone());
        let is_vectored = runtime.is_vectored;
        let handed_over = period.handed_over.clone();
        runtime.handle.spawn(async move {
            let socket = tokio::select! {
                socket = open_socket(tcp, tls.as_ref(), guard.permit.slot()) => socket,
                () = guard.permit.slot().evicted() => return,
            };
            match socket {
                // Fails if the server has ended.
                Ok(socket) => {
                    let connection =
                        Connection { socket, evicted: None, is_vectored, guard, preface: None, handed_over };
                    drop(accepted.send(Ok(connection)).await);
                }
                // Fails if another failure waits to be logged.
                Err(failure) => drop(failed.try_send(failure)),
            }
        });
    }
}

/// Registers a connection with the current runtime and does the TLS handshake, if any. An error is a log message and its
/// reason.
async fn open_socket(
    tcp: std::net::TcpStream,
    tls: Option<&PortTls>,
    slot: &ConnectionSlot,
) -> Result<Box<dyn Socket>, (&'static str, String)> {
    let tcp = TcpStream::from_std(tcp).map_err(|error| ("could not register a connection", error.to_string()))?;
    // Small messages would wait for acknowledgements otherwise. A failure does no harm.
    let _ = tcp.set_nodelay(true);
    let Some(tls) = tls else {
        return match tokio::time::timeout(HANDSHAKE_TIMEOUT, tcp.readable()).await {
            Ok(_) => Ok(Box::new(tcp)),
            Err(_) => Err(("closed a connection", format!("the client sent nothing within {HANDSHAKE_TIMEOUT:?}"))),
        };
    };
    tls_handshake(tcp, tls, slot).await.map_err(|why| ("TLS handshake failed", why))
}

async fn tls_handshake(tcp: TcpStream, tls: &PortTls, slot: &ConnectionSlot) -> Result<Box<dyn Socket>, String> {
    let peer = slot.remote_addr();
    let mut first_byte = [0];
    let handshake = async {
        tcp.peek(&mut first_byte).await?;
        let socket: Box<dyn Socket> = match (tls.server)() {
            AcceptConfig::Standard(config) => {
                let stream = TlsAcceptor::from(config).accept(tcp).await?;
                let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                if let Some(name) = certificate.and_then(holder_name) {
                    slot.set_certificate_name(name);
                }
                Box::new(stream)
            }
            AcceptConfig::Custom(handshake) => handshake(tcp).await?,
        };
        io::Result::Ok(socket)
    };
    let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
    let speaks_tls = rustls::ContentType::from(first_byte[0]) == rustls::ContentType::Handshake;
    tls.handshakes.record(speaks_tls, matches!(result, Ok(Ok(_))));
    match result {
        Ok(Ok(socket)) => Ok(socket),
        Ok(Err(error)) => Err(format!("{peer}: {error}")),
        Err(_) => Err(format!("{peer}: no handshake within {HANDSHAKE_TIMEOUT:?}")),
    }
}

/// Connects to host:port with TLS. The server's certificate must be valid for `name`, or for the host if `name` is `None`.
///
/// # Errors
/// The connection failed, or the server is not trusted.
pub async fn dial(
    addr: &str,
    name: Option<&str>,
    config: Arc<rustls::ClientConfig>,
) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(addr).await?;
    tcp.set_nodelay(true)?;
    handshake(tcp, addr, name, config).await
}

/// Starts TLS on a connection to `addr`, as [`dial`] does.
///
/// # Errors
/// The connection failed, or the server is not trusted.
pub async fn handshake(
    tcp: TcpStream,
    addr: &str,
    name: Option<&str>,
    config: Arc<rustls::ClientConfig>,
) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let host = name.unwrap_or_else(|| addr.rsplit_once(':').map_or(addr, |(host, _)| host));
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(host).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    TlsConnector::from(config).connect(name, tcp).await
}

/// Connector for tonic channels. It always connects to `addr`, whatever the URI of the channel.
pub fn connector(
    addr: String,
    name: Option<String>,
    tls: ClientTls,
) -> impl tower::Service<
    tonic::codegen::http::Uri,
    Response = hyper_util::rt::TokioIo<tokio_rustls::client::TlsStream<TcpStream>>,
    Error = io::Error,
    Future = impl Future<Output = io::Result<hyper_util::rt::TokioIo<tokio_rustls::client::TlsStream<TcpStream>>>> + Send,
> + Send
+ 'static {
    tower::service_fn(move |_: tonic::codegen::http::Uri| {
        let (addr, name, config) = (addr.clone(), name.clone(), tls());
        async move { Ok(hyper_util::rt::TokioIo::new(dial(&addr, name.as_deref(), config).await?)) }
    })
}

impl Connected for Connection {
    type ConnectInfo = ConnectionSlot;

    fn connect_info(&self) -> ConnectionSlot {
        self.slot().clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_eviction(context)?;
        let filled_before = buf.filled().len();
        let read = Pin::new(&mut this.socket).poll_read(context, buf);
        let bytes = buf.filled().len() - filled_before;
        this.guard.permit.record_read(bytes)?;
        let Some(preface) = &mut this.preface else { return read };
        if read.is_pending() {
            return preface.poll_timeout(context).map(Err);
        }
        if preface.receive(bytes) {
            this.preface = None;
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.socket).poll_write(context, buf);
        this.unless_evicted(context, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.socket).poll_write_vectored(context, bufs);
        this.unless_evicted(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.is_vectored && self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.socket).poll_flush(context);
        this.unless_evicted(context, written)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.socket).poll_shutdown(context);
        this.unless_evicted(context, written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_stream::StreamExt;

    async fn next(incoming: &mut Incoming) -> Connection {
        incoming.next().await.expect("the port was closed").expect("not accepted")
    }

    /// A client that has sent some bytes.
    async fn client(addr: std::net::SocketAddr) -> io::Result<TcpStream> {
        let mut tcp = TcpStream::connect(addr).await?;
        tcp.write_all(b"PRI").await?;
        Ok(tcp)
    }

    #[tokio::test]
    async fn closes_connections_that_send_nothing() -> io::Result<()> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let addr = listener.local_addr()?;
        let limiter = ConnectionLimiter::new(8);
        let mut accepted = incoming(listener, None, limiter.clone())?;
        let mut silent = TcpStream::connect(addr).await?;
        let _active = client(addr).await?;
        let _connection = next(&mut accepted).await;
        assert_eq!(silent.read(&mut [0]).await?, 0, "the silent connection is open");
        assert_eq!(limiter.open(), 1);
        Ok(())
    }

    #[tokio::test]
    async fn closes_only_long_uploads_and_only_while_memory_is_exhausted() -> io::Result<()> {
        static IS_EXHAUSTED: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let addr = listener.local_addr()?;
        let limiter = ConnectionLimiter::new(8).with_memory_guard(|| IS_EXHAUSTED.load(Ordering::Relaxed));
        let mut accepted = incoming(listener, None, limiter)?;
        for (is_exhausted, bytes, is_read) in [(true, 4 << 20, false), (true, 1 << 10, true), (false, 4 << 20, true)] {
            IS_EXHAUSTED.store(is_exhausted, Ordering::Relaxed);
            let mut sender = client(addr).await?;
            tokio::spawn(async move { sender.write_all(&vec![0; bytes]).await });
            let received = tokio::io::copy(&mut next(&mut accepted).await, &mut tokio::io::sink()).await;
            assert_eq!(received.is_ok(), is_read, "{bytes} bytes, exhausted: {is_exhausted}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn balances_connections_over_runtimes() -> io::Result<()> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let addr = listener.local_addr()?;
        let here = [Handle::current(), Handle::current()];
        let mut streams = incoming_balanced(listener, None, ConnectionLimiter::new(8), &here)?;
        let (mut second, mut first) = (streams.pop().expect("two"), streams.pop().expect("two"));
        let mut clients = Vec::new();
        for _ in 0..4 {
            clients.push(client(addr).await?);
        }
        let _kept = [next(&mut first).await, next(&mut first).await];
        drop([next(&mut second).await, next(&mut second).await]);
        for _ in 0..2 {
            clients.push(client(addr).await?);
        }
        let _new = [next(&mut second).await, next(&mut second).await];
        Ok(())
    }
}
