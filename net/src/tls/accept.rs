//! The accept loop of a port. It admits each connection within the port's limit and assigns it to a runtime, which does
//! the TLS handshake and passes the connection to its server.
//!
//! The loop accepts only during its [`AcceptPeriod`]. That ends when the port closes, or with a *handover*, in which a
//! new process takes over the sockets.

use super::connection::{Connection, ConnectionGuard, WriteMode};
use super::{AcceptConfig, HANDSHAKE_TIMEOUT, PortTls, Socket};
use crate::connection_limit::{ConnectionLimiter, ConnectionPermit, ConnectionSlot};
use crate::failure_log::FailureLog;
use crate::handshakes::Outcome;
use crate::listener::{AcceptPeriod, Listener};
use crate::pem::holder_name;
use futures::future::select_all;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;

/// Accepted connections that may wait for the server.
const MAX_QUEUED_CONNECTIONS: usize = 16;
/// Pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Accepted connections, for one server. The items are always `Ok`; tonic requires a stream of results.
pub type Incoming = ReceiverStream<io::Result<Connection>>;

/// Why an accepted connection didn't reach its server.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(transparent)]
    Register(io::Error),
    #[error("the client sent nothing within {HANDSHAKE_TIMEOUT:?}")]
    SilentClient,
    #[error("{remote_addr}: {source}")]
    Handshake { remote_addr: SocketAddr, source: io::Error },
    #[error("{remote_addr}: no handshake within {HANDSHAKE_TIMEOUT:?}")]
    HandshakeTimeout { remote_addr: SocketAddr },
}

impl OpenError {
    /// Returns the message of the log line.
    fn summary(&self) -> &'static str {
        match self {
            Self::Register(_) => "could not register a connection",
            Self::SilentClient => "closed a connection",
            Self::Handshake { .. } | Self::HandshakeTimeout { .. } => "TLS handshake failed",
        }
    }
}

/// A runtime that serves connections of a port.
struct ServingRuntime {
    handle: Handle,
    write_mode: WriteMode,
    /// Number of its open connections.
    open_count: Arc<AtomicUsize>,
    to_server: mpsc::Sender<io::Result<Connection>>,
}

impl ServingRuntime {
    fn new(handle: &Handle, write_mode: WriteMode) -> (Self, Incoming) {
        let (to_server, incoming) = mpsc::channel(MAX_QUEUED_CONNECTIONS);
        let runtime = Self { handle: handle.clone(), write_mode, open_count: Arc::default(), to_server };
        (runtime, ReceiverStream::new(incoming))
    }

    /// Opens a connection on this runtime, and passes it to the server or its error to `to_log`.
    fn spawn_open(
        &self,
        tcp: std::net::TcpStream,
        permit: ConnectionPermit,
        tls: Option<PortTls>,
        period: &AcceptPeriod,
        to_log: mpsc::Sender<OpenError>,
    ) {
        let guard = ConnectionGuard::new(permit, &self.open_count);
        let to_server = self.to_server.clone();
        let write_mode = self.write_mode;
        let handed_over = period.handover_token();
        self.handle.spawn(async move {
            let socket = tokio::select! {
                socket = open_socket(tcp, tls.as_ref(), guard.permit.slot()) => socket,
                () = guard.permit.slot().evicted() => return,
            };
            match socket {
                Ok(socket) => {
                    let connection = Connection::new(socket, write_mode, guard, handed_over);
                    // Sending fails only if the server has ended.
                    _ = to_server.send(Ok(connection)).await;
                }
                // The log is rate-limited, so a full channel may drop the error.
                Err(error) => _ = to_log.try_send(error),
            }
        });
    }
}

/// Accepts connections for the current runtime. They use vectored writes, which suit large messages.
///
/// # Errors
/// The listener can't be registered with the runtime.
pub fn incoming(
    listener: impl Into<Listener>,
    tls: Option<PortTls>,
    limiter: ConnectionLimiter,
) -> io::Result<Incoming> {
    let (runtime, incoming) = ServingRuntime::new(&Handle::current(), WriteMode::Vectored);
    listen(listener, tls, limiter, vec![runtime])?;
    Ok(incoming)
}

/// Accepts connections for several runtimes, one stream for each. A connection is given to the runtime that has the
/// fewest, and stays there. Its writes are copied into one buffer, which suits small messages.
///
/// The accept loop runs on the current runtime, and each handshake on the runtime that serves the connection.
///
/// # Errors
/// The listener can't be registered with the runtime, or `runtimes` is empty.
pub fn incoming_balanced(
    listener: impl Into<Listener>,
    tls: Option<PortTls>,
    limiter: ConnectionLimiter,
    runtimes: &[Handle],
) -> io::Result<Vec<Incoming>> {
    let (runtimes, incoming) = runtimes.iter().map(|handle| ServingRuntime::new(handle, WriteMode::Contiguous)).unzip();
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
    tokio::spawn(accept_loop(TcpListener::from_std(socket)?, period, tls, limiter, runtimes));
    Ok(())
}

/// Accepts connections until `period` or one of the servers has ended.
async fn accept_loop(
    listener: TcpListener,
    period: AcceptPeriod,
    tls: Option<PortTls>,
    limiter: ConnectionLimiter,
    runtimes: Vec<ServingRuntime>,
) {
    let mut log = FailureLog::default();
    let (to_log, mut failures) = mpsc::channel::<OpenError>(1);
    let mut server_ended = select_all(runtimes.iter().map(|runtime| Box::pin(runtime.to_server.closed())));
    let mut period_ended = std::pin::pin!(period.ended());
    loop {
        let accepted = tokio::select! {
            // Shutdown is checked first, so that nothing is accepted after a handover.
            biased;
            () = &mut period_ended => return,
            _ = &mut server_ended => return,
            Some(error) = failures.recv() => {
                log.warn(error.summary(), &error);
                continue;
            }
            accepted = accept_next(&listener, &period) => accepted,
        };
        let (tcp, remote_addr) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                log.warn("could not accept a connection", error);
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(permit) = limiter.admit(remote_addr).await else { continue };
        let least_busy = runtimes.iter().min_by_key(|runtime| runtime.open_count.load(Ordering::Relaxed));
        let runtime = least_busy.expect("`listen` requires a runtime");
        runtime.spawn_open(tcp, permit, tls.clone(), &period, to_log.clone());
    }
}

/// Accepts one connection once `period` has begun. Deregisters its socket, so that another runtime can serve it.
async fn accept_next(listener: &TcpListener, period: &AcceptPeriod) -> io::Result<(std::net::TcpStream, SocketAddr)> {
    period.wait_until_begun().await;
    let (tcp, remote_addr) = listener.accept().await?;
    Ok((tcp.into_std()?, remote_addr))
}

/// Registers a connection with the current runtime, and does the TLS handshake. Without TLS, it waits for the client's
/// first bytes.
async fn open_socket(
    tcp: std::net::TcpStream,
    tls: Option<&PortTls>,
    slot: &ConnectionSlot,
) -> Result<Box<dyn Socket>, OpenError> {
    let tcp = TcpStream::from_std(tcp).map_err(OpenError::Register)?;
    // Small messages would wait for acknowledgements otherwise. A failure does no harm.
    let _ = tcp.set_nodelay(true);
    let Some(tls) = tls else {
        return match tokio::time::timeout(HANDSHAKE_TIMEOUT, tcp.readable()).await {
            // The server's first read reports a broken socket.
            Ok(_) => Ok(Box::new(tcp)),
            Err(_) => Err(OpenError::SilentClient),
        };
    };
    tls_handshake(tcp, tls, slot).await
}

/// Does the handshake within its time limit, and records the outcome.
async fn tls_handshake(tcp: TcpStream, tls: &PortTls, slot: &ConnectionSlot) -> Result<Box<dyn Socket>, OpenError> {
    let remote_addr = slot.remote_addr();
    let mut speaks_tls = false;
    let handshake = async {
        speaks_tls = begins_with_tls(&tcp).await?;
        let config = (tls.accept_config)();
        accept_tls(tcp, config, slot).await
    };
    let result = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(result) => result.map_err(|source| OpenError::Handshake { remote_addr, source }),
        Err(_) => Err(OpenError::HandshakeTimeout { remote_addr }),
    };
    tls.handshakes.record(match &result {
        Ok(_) => Outcome::Succeeded,
        Err(_) if speaks_tls => Outcome::Failed,
        Err(_) => Outcome::NotTls,
    });
    result
}

async fn begins_with_tls(tcp: &TcpStream) -> io::Result<bool> {
    let mut first_byte = [0];
    tcp.peek(&mut first_byte).await?;
    Ok(rustls::ContentType::from(first_byte[0]) == rustls::ContentType::Handshake)
}

async fn accept_tls(tcp: TcpStream, config: AcceptConfig, slot: &ConnectionSlot) -> io::Result<Box<dyn Socket>> {
    match config {
        AcceptConfig::Standard(config) => {
            let stream = TlsAcceptor::from(config).accept(tcp).await?;
            let (_, session) = stream.get_ref();
            let certificate = session.peer_certificates().and_then(<[_]>::first);
            if let Some(name) = certificate.and_then(holder_name) {
                slot.set_certificate_name(name);
            }
            Ok(Box::new(stream))
        }
        AcceptConfig::Custom(handshake) => handshake(tcp).await,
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
        assert_eq!(limiter.open_count(), 1);
        Ok(())
    }

    #[tokio::test]
    async fn closes_only_long_uploads_and_only_while_memory_is_exhausted() -> io::Result<()> {
        static IS_EXHAUSTED: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let addr = listener.local_addr()?;
        let limiter = ConnectionLimiter::new(8).with_memory_guard(|| IS_EXHAUSTED.load(Ordering::Relaxed));
        let mut accepted = incoming(listener, None, limiter)?;
        let long = 4 << 20;
        let short = 1 << 10;
        for (is_exhausted, bytes, expected) in [(true, long, "closed"), (true, short, "read"), (false, long, "read")] {
            IS_EXHAUSTED.store(is_exhausted, Ordering::Relaxed);
            let mut sender = client(addr).await?;
            tokio::spawn(async move { sender.write_all(&vec![0; bytes]).await });
            let received = tokio::io::copy(&mut next(&mut accepted).await, &mut tokio::io::sink()).await;
            let outcome = if received.is_ok() { "read" } else { "closed" };
            assert!(crate::memory_guard::last_closed_at().is_some());
            assert_eq!(outcome, expected, "{bytes} bytes, exhausted: {is_exhausted}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn balances_connections_over_runtimes() -> io::Result<()> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let addr = listener.local_addr()?;
        let runtimes = [Handle::current(), Handle::current()];
        let mut streams = incoming_balanced(listener, None, ConnectionLimiter::new(8), &runtimes)?;
        let mut second = streams.pop().expect("two streams");
        let mut first = streams.pop().expect("two streams");
        let mut clients = Vec::new();
        for _ in 0..4 {
            clients.push(client(addr).await?);
        }
        let _kept = [next(&mut first).await, next(&mut first).await];
        drop([next(&mut second).await, next(&mut second).await]);
        for _ in 0..2 {
            clients.push(client(addr).await?);
        }
        // This completes only if both new connections went to the runtime that had none left.
        let _new = [next(&mut second).await, next(&mut second).await];
        Ok(())
    }
}
