//! The connecting side of ZeroMQ's SUB and DEALER sockets: ZMTP 3.0 without security
//! (<https://rfc.zeromq.org/spec/23/>).
//!
//! The `zeromq` crate reserves whatever length a peer announces, and has no setting against that. Here every length is
//! checked first, and nothing is read ahead but one small buffer.

use crate::budget::{MessageMemory, Share};
use futures::stream::{self, BoxStream, StreamExt};
use socket2::{SockRef, TcpKeepalive};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

/// Timeout for connecting, and for the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Ends a connection after 13 s without a packet from the engine's host. A subscriber never sends, so it wouldn't
/// otherwise notice that the host has vanished or that a firewall has dropped the connection. The kernel answers the
/// probes however busy the engine is.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(5)).with_interval(Duration::from_secs(2)).with_retries(4);
/// The same limit while the request is unacknowledged, when the kernel sends no keepalive probes.
const USER_TIMEOUT: Duration = Duration::from_secs(13);
/// Time in which a payload must arrive once it is announced.
const PAYLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of frames of a message. Engines send up to four.
const MAX_FRAMES: usize = 8;
/// Reading pauses after this many commands, which limits the cost of a flood. Engines send only heartbeats.
const COMMANDS_PER_PAUSE: u64 = 100;
const COMMAND_PAUSE: Duration = Duration::from_millis(10);
/// Largest command, and largest frame before the payload.
const MAX_SHORT_FRAME_BYTES: usize = 4 << 10;
/// Largest payload that is skipped. A larger length ends the connection.
const MAX_SKIPPED_BYTES: usize = 1 << 30;

/// Frame flag: more frames of this message follow.
const MORE: u8 = 1;
/// Frame flag: the length has eight bytes instead of one.
const LONG: u8 = 2;
/// Frame flag: the frame is a command, not a part of a message.
const COMMAND: u8 = 4;

/// Signature, version and mechanism. Zeros fill the rest of a greeting.
const GREETING: &[u8; 17] = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL\0";
const GREETING_BYTES: usize = 64;
/// Names of the handshake command and of its property, each after its length.
const READY: &[u8] = b"\x05READY";
const SOCKET_TYPE: &[u8] = b"\x0bSocket-Type";

/// What a connection asks an engine for.
#[derive(Clone, Copy, Debug)]
pub enum Request {
    /// New messages of all topics.
    Subscribe,
    /// Earlier messages, from this number on.
    Replay(u64),
}

/// Message of an engine.
#[derive(Debug)]
pub struct Message {
    /// Sequence number, from the frame before the payload; `None` if that frame doesn't have eight bytes.
    pub number: Option<u64>,
    /// Hash of the last frame.
    pub digest: u64,
    /// The last frame; `None` if there was no memory for it.
    pub payload: Option<Payload>,
}

/// The encoded events of a message, which count against the engine's budget.
#[derive(Debug)]
pub struct Payload {
    /// The events in MessagePack.
    pub bytes: Vec<u8>,
    _memory: MessageMemory,
}

/// Connection to a socket of an engine.
pub struct Socket(BoxStream<'static, io::Result<Message>>);

impl Socket {
    /// Connects to an address like `tcp://10.0.0.7:5557`, and sends a request.
    ///
    /// # Errors
    /// The port is closed, or has no ZeroMQ socket of the right type.
    pub async fn connect(address: &str, request: Request, share: Arc<Share>) -> io::Result<Self> {
        let stream = BufReader::new(connect_tcp(address).await?);
        timeout(CONNECT_TIMEOUT, Self::start(stream, request, share)).await.map_err(|_| no_answer())?
    }

    /// Does the handshake on a stream, and sends a request.
    ///
    /// # Errors
    /// The peer is not a ZeroMQ socket of the right type.
    pub async fn start<S>(mut stream: S, request: Request, share: Arc<Share>) -> io::Result<Self>
    where
        S: AsyncBufRead + AsyncWrite + Send + Unpin + 'static,
    {
        exchange_greetings(&mut stream).await?;
        match request {
            Request::Subscribe => {
                exchange_types(&mut stream, b"SUB", &[b"PUB", b"XPUB"]).await?;
                // The byte 1 subscribes, and the empty topic after it is a prefix of all topics.
                stream.write_all(&short_frame(0, &[1])).await?;
            }
            Request::Replay(first) => {
                exchange_types(&mut stream, b"DEALER", &[b"ROUTER", b"DEALER", b"REP"]).await?;
                stream.write_all(&[short_frame(MORE, &[]), short_frame(0, &first.to_be_bytes())].concat()).await?;
            }
        }
        let messages = stream::try_unfold((stream, share), |(mut stream, share)| async move {
            let message = read_message(&mut stream, &share).await?;
            Ok(Some((message, (stream, share))))
        });
        Ok(Self(messages.boxed()))
    }

    /// Receives the next message. It is cancel safe.
    ///
    /// # Errors
    /// The connection has ended. The kind is [`ErrorKind::InvalidData`] if the engine has exceeded a limit.
    pub async fn receive(&mut self) -> io::Result<Message> {
        self.0.next().await.unwrap_or_else(|| Err(ErrorKind::NotConnected.into()))
    }
}

/// Connects to the port of a ZeroMQ address.
async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let address = address.strip_prefix("tcp://").ok_or_else(|| io::Error::other("use tcp://HOST:PORT"))?;
    let stream = timeout(CONNECT_TIMEOUT, connect_to_host(address)).await.map_err(|_| no_answer())??;
    stream.set_nodelay(true)?;
    let socket = SockRef::from(&stream);
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))?;
    Ok(stream)
}

/// Connects to `HOST:PORT`. For `[::1]` it also tries `127.0.0.1`, because an engine that serves HTTP on IPv6 still
/// binds a `*` only on IPv4.
async fn connect_to_host(address: &str) -> io::Result<TcpStream> {
    let mut addresses: Vec<SocketAddr> = lookup_host(address).await?.collect();
    if let [only] = addresses[..]
        && only.ip() == Ipv6Addr::LOCALHOST
    {
        addresses.push((Ipv4Addr::LOCALHOST, only.port()).into());
    }
    TcpStream::connect(addresses.as_slice()).await
}

async fn exchange_greetings(stream: &mut (impl AsyncBufRead + AsyncWrite + Unpin)) -> io::Result<()> {
    let mut greeting = [0; GREETING_BYTES];
    greeting[..GREETING.len()].copy_from_slice(GREETING);
    stream.write_all(&greeting).await?;
    stream.read_exact(&mut greeting).await?;
    let has_signature = greeting[0] == 0xff && greeting[9] == 0x7f;
    let major_version = greeting[10];
    let mechanism = &greeting[12..];
    if !has_signature || major_version < 3 || !mechanism.starts_with(b"NULL\0") {
        return Err(invalid("this is not a ZeroMQ socket, or it requires authentication"));
    }
    Ok(())
}

async fn exchange_types(
    stream: &mut (impl AsyncBufRead + AsyncWrite + Unpin),
    own: &[u8],
    compatible: &[&[u8]],
) -> io::Result<()> {
    let ready = [READY, SOCKET_TYPE, &(own.len() as u32).to_be_bytes(), own].concat();
    stream.write_all(&short_frame(COMMAND, &ready)).await?;
    let (flags, length) = read_header(stream).await?;
    let command = read_short_frame(stream, length).await?;
    let is_compatible = socket_type(&command).is_some_and(|peer| compatible.contains(&peer));
    if flags & COMMAND == 0 || !is_compatible {
        return Err(wrong_socket_type());
    }
    Ok(())
}

/// Finds the type of the peer among the properties of its READY command.
fn socket_type(command: &[u8]) -> Option<&[u8]> {
    let mut properties = command.strip_prefix(READY)?;
    loop {
        // A property is a name after a length of one byte, and a value after a length of four bytes.
        let name_length = usize::from(*properties.first()?);
        let (name, rest) = properties.split_at_checked(1 + name_length)?;
        let (length, rest) = rest.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        if name.eq_ignore_ascii_case(SOCKET_TYPE) {
            return Some(value);
        }
        properties = rest;
    }
}

/// Encodes a frame of at most 255 bytes.
fn short_frame(flags: u8, body: &[u8]) -> Vec<u8> {
    [&[flags, body.len() as u8], body].concat()
}

/// Reads a message. Its last two frames are the number and the payload. Earlier frames, such as the topic, are ignored.
async fn read_message(stream: &mut (impl AsyncBufRead + Unpin), share: &Arc<Share>) -> io::Result<Message> {
    let mut number = None;
    let mut frames = 0;
    let mut commands: u64 = 0;
    while frames < MAX_FRAMES {
        // One read can buffer thousands of frames.
        tokio::task::coop::consume_budget().await;
        let (flags, length) = read_header(stream).await?;
        let is_payload = flags & (COMMAND | MORE) == 0;
        if is_payload {
            let (digest, payload) = timeout(PAYLOAD_TIMEOUT, read_payload(stream, length, share)).await??;
            return Ok(Message { number, digest, payload });
        }
        let frame = read_short_frame(stream, length).await?;
        if flags & COMMAND == 0 {
            number = frame.try_into().ok().map(u64::from_be_bytes);
            frames += 1;
        } else {
            commands += 1;
            if commands.is_multiple_of(COMMANDS_PER_PAUSE) {
                tokio::time::sleep(COMMAND_PAUSE).await;
            }
        }
    }
    Err(invalid("a message has too many frames"))
}

/// Reads the flags and the length of a frame.
async fn read_header(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<(u8, usize)> {
    let flags = stream.read_u8().await?;
    let length = if flags & LONG == 0 { stream.read_u8().await?.into() } else { stream.read_u64().await? };
    Ok((flags, usize::try_from(length).unwrap_or(usize::MAX)))
}

async fn read_short_frame(stream: &mut (impl AsyncBufRead + Unpin), length: usize) -> io::Result<Vec<u8>> {
    if length > MAX_SHORT_FRAME_BYTES {
        return Err(invalid("a command or topic is too long"));
    }
    let mut frame = vec![0; length];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

/// Returns the hash of a payload, and the payload if there is memory for it.
async fn read_payload(
    stream: &mut (impl AsyncBufRead + Unpin),
    length: usize,
    share: &Arc<Share>,
) -> io::Result<(u64, Option<Payload>)> {
    if length > MAX_SKIPPED_BYTES {
        return Err(invalid("a message is too long"));
    }
    let Some(memory) = share.reserve_message(length).await else { return Ok((skip(stream, length).await?, None)) };
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok((xxh3_64(&bytes), Some(Payload { bytes, _memory: memory })))
}

/// Discards bytes, and returns their hash.
async fn skip(stream: &mut (impl AsyncBufRead + Unpin), mut length: usize) -> io::Result<u64> {
    let mut hasher = Xxh3Default::new();
    while length > 0 {
        let buffered = stream.fill_buf().await?;
        let count = buffered.len().min(length);
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        hasher.update(&buffered[..count]);
        stream.consume(count);
        length -= count;
    }
    Ok(hasher.digest())
}

fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

pub(crate) fn wrong_socket_type() -> io::Error {
    invalid("unexpected ZeroMQ socket type")
}

pub(crate) fn no_answer() -> io::Error {
    io::Error::new(ErrorKind::TimedOut, "no answer")
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn the_kernel_is_asked_to_end_a_dead_connection_within_15_seconds() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let stream = connect_tcp(&format!("tcp://{}", listener.local_addr()?)).await?;
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive()?);
        let probing = socket.tcp_keepalive_interval()? * socket.tcp_keepalive_retries()?;
        let limit = socket.tcp_keepalive_time()? + probing;
        assert!(limit <= Duration::from_secs(15), "{limit:?}");
        assert_eq!(socket.tcp_user_timeout()?, Some(limit));
        Ok(())
    }

    #[tokio::test]
    async fn lengths_and_counts_are_checked_before_more_is_read() {
        let share = Arc::new(crate::budget::Budget::default()).share();
        let header = |flags: u8, length: u64| [&[flags | LONG][..], &length.to_be_bytes()[..]].concat();
        for (excess, expected) in [(0, ErrorKind::UnexpectedEof), (1, ErrorKind::InvalidData)] {
            for bytes in [
                header(MORE, (4 << 10) + excess),
                header(COMMAND, (4 << 10) + excess),
                header(0, (1 << 30) + excess),
                short_frame(MORE, &[]).repeat(7 + excess as usize),
            ] {
                let error = read_message(&mut bytes.as_slice(), &share).await.unwrap_err();
                assert_eq!(error.kind(), expected, "{bytes:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_skipped_payload_keeps_its_digest_and_spares_the_next_message() {
        let share = Arc::new(crate::budget::Budget::new(0)).share();
        let mut stream = &b"largenext"[..];
        let (digest, payload) = read_payload(&mut stream, 5, &share).await.unwrap();
        assert!(payload.is_none());
        assert_eq!(digest, xxh3_64(b"large"));
        assert_eq!(stream, b"next");
    }

    #[tokio::test]
    async fn no_budget_admits_a_payload_above_64_mib() {
        let share = Arc::new(crate::budget::Budget::new(1 << 40)).share();
        assert!(share.reserve_message(64 << 20).await.is_some());
        assert!(share.reserve_message((64 << 20) + 1).await.is_none());
    }
}
