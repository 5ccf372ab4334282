//! The Unix socket between the two processes of a [handover](super), and its messages.

use crate::startup::listeners::Port;
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use prefixd_net::links::Frames;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio_seqpacket::UnixSeqpacket;
use tokio_seqpacket::ancillary::{AncillaryMessageWriter, OwnedAncillaryMessage};
use tokio_util::codec::LengthDelimitedCodec;

const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// Enough for the 253 file descriptors that Linux passes in one message.
const ANCILLARY_BYTES: usize = 2 << 10;
/// Time limit for reading the inode of the data directory, whose disk may be stalled.
const STAT_TIMEOUT: Duration = Duration::from_secs(2);

/// A message from the old process (the predecessor) or from the new process (the successor).
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The predecessor offers its ports. Carries a file descriptor for each port, and then one for the live state.
    Offer(Offer),
    /// The predecessor can't hand over.
    Refused { reason: String },
    /// The successor asks for the data directory.
    Release,
    /// The predecessor has unlocked the data directory.
    Released,
    /// The successor accepts connections.
    Serving,
}

/// The predecessor's description of its node.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(super) node_name: String,
    pub(super) ports: Vec<Port>,
    pub(super) is_ready: bool,
    /// True if clients need a token.
    pub(super) has_tokens: bool,
    /// Models that the successor must serve before it takes over.
    pub(super) models: Vec<String>,
}

/// Why a handover failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandoverError {
    #[error("the other process belongs to user {uid}")]
    OtherUser { uid: u32 },
    #[error("the other process has ended the handover")]
    Closed,
    #[error("{reason}")]
    Refused { reason: String },
    #[error("unexpected message {0:?}")]
    Unexpected(Message),
    #[error("the successor was not ready within {0:?}")]
    NotReady(Duration),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl HandoverError {
    /// True if the other process has closed the channel, usually because it is exiting.
    pub(super) fn is_disconnect(&self) -> bool {
        if let Self::Io(error) = self {
            return matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe);
        }
        matches!(self, Self::Closed)
    }
}

/// Returns the socket address of the process that uses a data directory.
///
/// The address is abstract, so a crash leaves no file behind, and it belongs to the same network namespace as the
/// ports. It contains the inode instead of the path, because containers may mount different directories at the same
/// path.
pub(super) async fn address(data_dir: &Path) -> io::Result<PathBuf> {
    let metadata = tokio::time::timeout(STAT_TIMEOUT, tokio::fs::metadata(data_dir)).await??;
    Ok(format!("\0prefixd/{}/{}", metadata.dev(), metadata.ino()).into())
}

/// A connection to another process of the same user.
pub(super) struct Channel {
    socket: UnixSeqpacket,
    /// The id of the other process; `None` if it is in another PID namespace.
    pub(super) pid: Option<i32>,
}

impl Channel {
    /// Fails if the other process belongs to another user. Any user can connect to an abstract address.
    pub(super) fn new(socket: UnixSeqpacket) -> Result<Self, HandoverError> {
        let peer = socket.peer_cred()?;
        if peer.uid() != rustix::process::geteuid().as_raw() {
            return Err(HandoverError::OtherUser { uid: peer.uid() });
        }
        Ok(Self { socket, pid: peer.pid() })
    }

    pub(super) async fn send(&self, message: &Message, fds: &[BorrowedFd<'_>]) -> Result<(), HandoverError> {
        let mut ancillary_buffer = vec![0; ANCILLARY_BYTES];
        let mut ancillary = AncillaryMessageWriter::new(&mut ancillary_buffer);
        if !fds.is_empty() {
            ancillary.add_fds(fds.iter().copied()).map_err(io::Error::other)?;
        }
        self.socket.send_with_ancillary(&serde_json::to_vec(message)?, &mut ancillary).await?;
        Ok(())
    }

    /// Returns the next message with its file descriptors. A refusal is returned as an error.
    pub(super) async fn receive(&self) -> Result<(Message, Vec<OwnedFd>), HandoverError> {
        let mut bytes = vec![0; MAX_MESSAGE_BYTES];
        let mut ancillary_buffer = vec![0; ANCILLARY_BYTES];
        let (received, ancillary) = self.socket.recv_with_ancillary(&mut bytes, &mut ancillary_buffer).await?;
        let mut fds = Vec::new();
        for message in ancillary.into_messages() {
            if let OwnedAncillaryMessage::FileDescriptors(passed) = message {
                fds.extend(passed);
            }
        }
        bytes.truncate(received.bytes_read());
        if bytes.is_empty() {
            return Err(HandoverError::Closed);
        }
        match serde_json::from_slice(&bytes)? {
            Message::Refused { reason } => Err(HandoverError::Refused { reason }),
            message => Ok((message, fds)),
        }
    }

    /// Receives the next message, and fails unless it is `expected`.
    pub(super) async fn wait_for(&self, expected: &Message) -> Result<(), HandoverError> {
        let (message, _) = self.receive().await?;
        if message == *expected { Ok(()) } else { Err(HandoverError::Unexpected(message)) }
    }
}

/// Sends live state until the reader has gone.
pub(super) async fn write_frames(stream: UnixStream, frames: Frames) {
    let mut writer = LengthDelimitedCodec::builder().new_write(stream);
    if let Err(error) = writer.send_all(&mut frames.map(Ok::<Bytes, io::Error>)).await {
        tracing::debug!(%error, "the successor no longer reads the live state");
    }
}

/// Returns the frames that [`write_frames`] sends. The stream ends at the first error, since the framing is then lost.
pub(super) fn read_frames(fd: OwnedFd) -> io::Result<Frames> {
    let reader = LengthDelimitedCodec::builder().new_read(UnixStream::from_std(fd.into())?);
    let frames = tokio_stream::StreamExt::map_while(reader, Result::ok);
    Ok(frames.map(Bytes::from).boxed())
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_test_support::fixtures::{examples, live_state_frames, releases};
    use std::fs;
    use tokio::io::AsyncWriteExt;

    #[test]
    fn reads_the_messages_of_released_versions() {
        for release in releases() {
            let lines = fs::read_to_string(release.join("handover.jsonl")).unwrap();
            let messages: Vec<Message> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            let Message::Offer(Offer { node_name, ports, is_ready: true, .. }) = &messages[0] else {
                panic!("{messages:?}")
            };
            let flags: Vec<&str> = ports.iter().map(|port| port.flag.as_str()).collect();
            assert_eq!(node_name, "fixture");
            assert_eq!(flags, ["--grpc-addr", "--http-addr", "--internal-addr", "--node-addr", "--proxy-addr"]);
            assert_eq!(messages[1..], [Message::Release, Message::Released, Message::Serving]);
        }
    }

    #[tokio::test]
    async fn reads_the_frames_of_released_versions() {
        for release in releases() {
            let (mut writer, reader) = UnixStream::pair().unwrap();
            writer.write_all(&fs::read(release.join("live-state.bin")).unwrap()).await.unwrap();
            drop(writer);
            let frames: Vec<Bytes> = read_frames(reader.into_std().unwrap().into()).unwrap().collect().await;
            assert_eq!(frames, live_state_frames(&release));
        }
    }

    #[test]
    fn reads_the_refusals_of_released_versions() {
        let refusal = Message::Refused { reason: "the disk is full".into() };
        for example in examples("handover-refusal.json", &serde_json::to_vec(&refusal).unwrap()) {
            assert_eq!(serde_json::from_slice::<Message>(&example).unwrap(), refusal);
        }
    }
}
