//! Server side of TLS that ignores the server name, even an invalid one such as Istio's `outbound|9002||host`.
//!
//! rustls can do that from version 0.24, which is a prerelease and has no adapter for tokio. Only this file uses that
//! version, and only for the endpoint picker. Once tokio-rustls supports it, `invalid_sni_policy` replaces this file.

use parking_lot::Mutex;
use prefixd_net::certificates::PortCertificates;
use prefixd_net::tls::{AcceptConfig, PortTls, Socket};
use prefixd_net::{ALPN_GRPC, Identity};
use rustls_next::server::{InvalidSniPolicy, NoServerSessionStorage, Tls13Tickets, WebPkiClientVerifier};
use rustls_next::{Connection, ServerConfig, ServerSide, Tcp, VecInput};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Most plaintext that one write accepts.
const MAX_WRITE_BYTES: usize = 64 << 10;
/// Maximum number of encrypted bytes that may wait for the socket. Only a client that provokes TLS messages without
/// reading them reaches this limit.
const MAX_UNSENT_BYTES: usize = 4 * MAX_WRITE_BYTES;

/// Returns TLS with the current certificates of a port. The first connection after a reload converts them.
pub fn port_tls(certificates: &PortCertificates) -> PortTls {
    let converted = Mutex::new(None);
    certificates.port_tls(move |current| {
        let mut converted = converted.lock();
        converted.take_if(|(loaded_at, _)| *loaded_at != current.loaded_at);
        let convert = || AnyNameConfig::new(current.identity.clone(), current.client_roots.clone());
        let (_, config) = converted.get_or_insert_with(|| (current.loaded_at, convert()));
        match config.clone() {
            Ok(config) => config.into(),
            Err(error) => AcceptConfig::Custom(Box::new(|_| Box::pin(async { Err(io::Error::other(error)) }))),
        }
    })
}

/// Configuration of a gRPC server. Apart from the server name, it equals that of [`prefixd_net::server_config`].
#[derive(Clone)]
pub struct AnyNameConfig(Arc<ServerConfig>);

impl AnyNameConfig {
    /// Creates the configuration. With `client_roots`, clients must present a certificate.
    ///
    /// # Errors
    /// A certificate, key or CA that rustls rejects.
    pub fn new(identity: Identity, client_roots: Option<rustls::RootCertStore>) -> Result<Self, String> {
        let provider = Arc::new(rustls_ring::DEFAULT_PROVIDER);
        let builder = ServerConfig::builder(Arc::clone(&provider));
        let builder = match client_roots {
            None => builder.with_no_client_auth(),
            Some(store) => {
                let verifier = WebPkiClientVerifier::builder(Arc::new(store.roots.into_iter().collect()), &provider);
                builder.with_client_cert_verifier(Arc::new(verifier.build().map_err(|error| format!("CA: {error}"))?))
            }
        };
        let chain = rustls_next::crypto::Identity::from_cert_chain(identity.chain).map_err(|_| "no certificate")?;
        let config = builder.with_single_cert(Arc::new(chain), identity.key);
        let mut config = config.map_err(|error| format!("certificate and key: {error}"))?;
        config.invalid_sni_policy = InvalidSniPolicy::IgnoreAll;
        config.alpn_protocols = vec![ALPN_GRPC.into()];
        // A resumed session would skip the verification of the client's certificate.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = Tls13Tickets { default: 0, max: 0 };
        Ok(Self(Arc::new(config)))
    }

    /// Does the handshake. The caller limits its duration.
    ///
    /// # Errors
    /// The connection breaks, or the client violates the protocol.
    pub async fn accept<T: AsyncRead + AsyncWrite + Unpin>(self, tcp: T) -> io::Result<AnyNameStream<T>> {
        let mut stream = AnyNameStream {
            tcp,
            tls: Connection::<ServerSide, Tcp>::new(self.0).map_err(io::Error::other)?,
            received: VecInput::default(),
            plaintext: Vec::new(),
            unsent: Vec::new(),
            has_peer_closed: false,
        };
        while stream.tls.is_handshaking() {
            poll_fn(|context| stream.poll_receive(context)).await?;
            poll_fn(|context| stream.poll_send(context)).await?;
        }
        Ok(stream)
    }
}

impl From<AnyNameConfig> for AcceptConfig {
    fn from(config: AnyNameConfig) -> Self {
        Self::Custom(Box::new(|tcp| Box::pin(async { Ok(Box::new(config.accept(tcp).await?) as Box<dyn Socket>) })))
    }
}

/// An established connection. Written bytes may wait until the next write or flush.
pub struct AnyNameStream<T = TcpStream> {
    tcp: T,
    tls: Connection<ServerSide, Tcp>,
    /// Incomplete records. rustls limits their size.
    received: VecInput,
    /// Decrypted bytes that haven't been read.
    plaintext: Vec<u8>,
    /// Records that the socket hasn't accepted.
    unsent: Vec<u8>,
    has_peer_closed: bool,
}

impl<T: AsyncRead + AsyncWrite + Unpin> AnyNameStream<T> {
    /// Reads from the socket once, and processes all complete records.
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unsent.len() > MAX_UNSENT_BYTES {
            return Poll::Ready(Err(io::Error::other("the client doesn't read the answers to its TLS messages")));
        }
        match self.received.read(&mut PollingReader { tcp: &mut self.tcp, context }) {
            Ok(0) => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Poll::Pending,
            Err(error) => return Poll::Ready(Err(error)),
        }
        match self.tls.read_tls(&mut self.received, &mut self.unsent).handle_all(&mut self.plaintext) {
            Ok(state) => {
                self.has_peer_closed = state.peer_has_closed();
                Poll::Ready(Ok(()))
            }
            Err(error) => {
                // Sends the alert if the socket has room.
                _ = self.poll_send(context);
                Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, error)))
            }
        }
    }

    /// Writes all waiting records to the socket.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let written = ready!(Pin::new(&mut self.tcp).poll_write(context, &self.unsent))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.drain(..written);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for AnyNameStream<T> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.plaintext.is_empty() && !self.has_peer_closed {
            ready!(self.poll_receive(context))?;
        }
        let length = self.plaintext.len().min(buf.remaining());
        buf.put_slice(self.plaintext.drain(..length).as_slice());
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for AnyNameStream<T> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let stream = self.get_mut();
        if stream.unsent.len() >= MAX_WRITE_BYTES {
            ready!(stream.poll_send(context))?;
        }
        let accepted = &buf[..buf.len().min(MAX_WRITE_BYTES)];
        stream.tls.write(accepted.into(), &mut stream.unsent).map_err(io::Error::other)?;
        Poll::Ready(Ok(accepted.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let stream = self.get_mut();
        // Only the first call sends the alert.
        stream.tls.send_close_notify(&mut stream.unsent).map_err(io::Error::other)?;
        ready!(stream.poll_send(context))?;
        Pin::new(&mut stream.tcp).poll_shutdown(context)
    }
}

/// Reads a socket for rustls. After `WouldBlock`, the task is woken when more bytes arrive.
struct PollingReader<'a, 'b> {
    tcp: &'a mut (dyn AsyncRead + Unpin),
    context: &'a mut Context<'b>,
}

impl io::Read for PollingReader<'_, '_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let mut buf = ReadBuf::new(buf);
        match Pin::new(&mut *self.tcp).poll_read(self.context, &mut buf)? {
            Poll::Ready(()) => Ok(buf.filled().len()),
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use prefixd_net::FlagFile;
    use prefixd_net::certificates::PortCertificates;
    use prefixd_net::tls::{ConnectionLimiter, dial, incoming};
    use prefixd_test_support::certs::{TestCa, TestCertificate, TestFiles};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_stream::StreamExt;

    #[tokio::test]
    async fn serves_only_clients_with_a_valid_certificate() {
        let files = TestFiles::new();
        let ca = TestCa::new();
        let file = |path: String| FlagFile { flag: "file", path: path.into() };
        let ca_file = file(files.write("ca.crt", &ca.pem()));
        let (cert, key) = files.pair("server", &ca.issue(&["127.0.0.1"]));
        let port = PortCertificates::grpc(cert.into(), key.into(), Some(ca_file.path.clone())).unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let mut accepted = incoming(listener, Some(super::port_tls(&port)), ConnectionLimiter::new(8)).unwrap();
        let connect = async |own: Option<TestCertificate>| {
            let own = own.map(|own| files.pair("client", &own));
            let own = own.map(|(cert, key)| prefixd_net::IdentityFiles { cert: file(cert), key: file(key) });
            let config = prefixd_net::client_config_from_files(&ca_file, own.as_ref());
            dial(&addr, None, config.unwrap()).await.unwrap()
        };

        for own in [None, Some(ca.issue_until(&["gateway"], 2001)), Some(TestCa::new().issue(&["gateway"]))] {
            let mut client = connect(own).await;
            tokio::select! {
                read = client.read_u8() => assert!(read.is_err()),
                _ = accepted.next() => panic!("the client was accepted"),
            }
        }
        assert_eq!(port.failed_handshakes(), 3);

        // More than the buffers of the sockets hold.
        let message = b"0123456".repeat(1 << 20);
        let mut client = connect(Some(ca.issue(&["gateway"]))).await;
        let mut server = accepted.next().await.unwrap().unwrap();
        tokio::spawn(async move {
            let mut received = Vec::new();
            server.read_to_end(&mut received).await.unwrap();
            server.write_all(&received).await.unwrap();
            server.shutdown().await.unwrap();
        });
        client.get_mut().1.refresh_traffic_keys().unwrap();
        client.write_all(&message).await.unwrap();
        client.shutdown().await.unwrap();
        let mut echo = Vec::new();
        client.read_to_end(&mut echo).await.unwrap();
        assert!(echo == message);
    }
}
