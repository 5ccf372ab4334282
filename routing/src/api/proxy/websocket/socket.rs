//! One side of a session: a WebSocket whose buffers count towards the memory of the client's account.

use crate::request::memory::ReservedBytes;
use futures::stream::BoxStream;
use futures::{Sink, StreamExt, future, stream};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf, ReadHalf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

/// Size of the largest message.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// Initial size of the read buffer. Messages up to this size need no memory of the account.
const BUFFER_BYTES: usize = 16 << 10;
/// A message is in the read buffer of one socket, and in the write buffer of the other.
const BUFFERS_PER_MESSAGE: usize = 2;

pub(super) type Sender = Pin<Box<dyn Sink<Message, Error = Error> + Send>>;
/// The messages other than pings and pongs. Pings are answered while it is polled.
pub(super) type Receiver = stream::Peekable<BoxStream<'static, Result<Message, Error>>>;

/// Starts the protocol on a connection that has had its handshake.
pub(super) async fn open(connection: Upgraded, role: Role, memory: ReservedBytes) -> (Sender, Receiver) {
    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER_BYTES)
        .max_write_buffer_size(2 * MAX_MESSAGE_BYTES)
        .max_frame_size(Some(MAX_MESSAGE_BYTES))
        .max_message_size(Some(MAX_MESSAGE_BYTES));
    let (reader, writer) = tokio::io::split(TokioIo::new(connection));
    let pending_bytes = Arc::new(AtomicUsize::new(0));
    let reader = MeteredReader { reader, pending_bytes: Arc::clone(&pending_bytes), memory };
    let socket = WebSocketStream::from_raw_socket(tokio::io::join(reader, writer), role, Some(config)).await;
    let (sender, receiver) = socket.split();
    let messages = receiver
        .filter(|message| future::ready(!matches!(message, Ok(Message::Ping(_) | Message::Pong(_)))))
        .inspect(move |_| pending_bytes.store(0, Ordering::Relaxed));
    (Box::pin(sender), messages.boxed().peekable())
}

/// Fails with [`io::ErrorKind::OutOfMemory`] if the account has no memory for a message. Buffers don't shrink, so the
/// memory for the largest message is held until the socket closes.
struct MeteredReader {
    reader: ReadHalf<TokioIo<Upgraded>>,
    /// Bytes read since the last complete message.
    pending_bytes: Arc<AtomicUsize>,
    memory: ReservedBytes,
}

impl AsyncRead for MeteredReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(context, buffer))?;
        let read = buffer.filled().len() - before;
        let pending = self.pending_bytes.fetch_add(read, Ordering::Relaxed) + read;
        let needed = BUFFERS_PER_MESSAGE * pending.saturating_sub(BUFFER_BYTES);
        let missing = needed.saturating_sub(self.memory.bytes());
        if missing > 0 && !self.memory.grow_unless_scarce(missing) {
            return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
        }
        Poll::Ready(Ok(()))
    }
}
