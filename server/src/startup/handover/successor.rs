//! The running process's side of a [handover](super): offers the ports and the data directory to a new process, its
//! *successor*.

use crate::config::Config;
use crate::extension::Extension;
use crate::startup::handover::channel::{self, Channel, HandoverError, Message, Offer};
use crate::startup::listeners::Sockets;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use prefixd_net::links::Frames;
use prefixd_raft::Node;
use rustix::process::{Pid, Signal, getpid, kill_process};
use std::cell::RefCell;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::task::JoinHandle;
use tokio::task::coop::unconstrained;
use tokio_seqpacket::{UnixSeqpacket, UnixSeqpacketListener};
use tokio_util::sync::CancellationToken;

/// Time limit for a successor to accept the offer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a successor to load the data directory and become ready.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for a successor to read the last updates.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a failed offer, which limits the log lines that another user can cause.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// An offer must fit into one message. Models beyond these limits are omitted, so the successor may serve before they
/// are ready.
const MAX_MODELS: usize = 32;
const MAX_MODEL_NAME_BYTES: usize = 256;

/// The reason why no process may take over from a node with a disk problem.
const DISK_REFUSAL: &str =
    "the running process can't close its files, since its disk is full, stalled or has failed. Stop it first";

/// The socket to which successors connect.
pub(crate) enum SuccessorListener {
    Open(UnixSeqpacketListener),
    /// The address couldn't be bound, or was left to a successor.
    Closed,
}

impl SuccessorListener {
    /// Listens for successors. If that fails, the node still runs, but can't be upgraded in place.
    pub(crate) async fn listen(config: &Config) -> Self {
        match channel::address(&config.settings.data_dir).await.and_then(UnixSeqpacketListener::bind) {
            Ok(listener) => Self::Open(listener),
            Err(error) => {
                tracing::warn!(%error, "this process can't hand over to a successor");
                Self::Closed
            }
        }
    }

    /// Offers the ports to each process that connects, until one asks for the data directory. Then closes this
    /// listener, so that the successor can bind its address. The offer requires the successor to serve the models of
    /// `extension`. A closed listener waits forever.
    pub(crate) async fn accept(
        &mut self,
        config: &Config,
        node: &Node,
        extension: Option<&dyn Extension>,
        sockets: &RefCell<Sockets>,
    ) -> Successor {
        let Self::Open(listener) = self else { return std::future::pending().await };
        loop {
            match offer_to_next_process(listener, config, node, extension, sockets).await {
                Ok(successor) => {
                    *self = Self::Closed;
                    return successor;
                }
                Err(error) => {
                    tracing::warn!(%error, "a new process did not take over; this process continues to serve")
                }
            }
            tokio::time::sleep(FAILURE_PAUSE).await;
        }
    }

    /// Leaks the listener. A new process that connects then waits until this process has exited, instead of failing on
    /// ports and a data directory that are still in use.
    pub(crate) fn hold_until_exit(self) {
        std::mem::forget(self);
    }
}

/// Waits until a process connects, and gives it [`OFFER_TIMEOUT`] to accept the offer.
async fn offer_to_next_process(
    listener: &mut UnixSeqpacketListener,
    config: &Config,
    node: &Node,
    extension: Option<&dyn Extension>,
    sockets: &RefCell<Sockets>,
) -> Result<Successor, HandoverError> {
    let socket = listener.accept().await?;
    // Read only now, because a stopping node closes some ports during the wait.
    let sockets = sockets.borrow().clone();
    let offering = offer(socket, config, node, extension, sockets);
    tokio::time::timeout(OFFER_TIMEOUT, offering).await.map_err(io::Error::from)?
}

/// Sends the offer to a process that has connected, and waits until that process asks for the data directory.
async fn offer(
    socket: UnixSeqpacket,
    config: &Config,
    node: &Node,
    extension: Option<&dyn Extension>,
    sockets: Sockets,
) -> Result<Successor, HandoverError> {
    let channel = Channel::new(socket)?;
    let status = extension.map(Extension::upgrade_status).unwrap_or_default();
    let refusal = if node.has_disk_problem() { Some(DISK_REFUSAL) } else { status.refusal };
    if let Some(reason) = refusal {
        channel.send(&Message::Refused { reason: reason.to_owned() }, &[]).await?;
        return Err(HandoverError::Refused { reason: reason.to_owned() });
    }
    let (live_state_socket, successor_end) = UnixStream::pair()?;
    let ports = sockets.ports().cloned().collect();
    let fds: Vec<_> = sockets.fds().chain([successor_end.as_fd()]).collect();
    let short_names = status.models.into_iter().filter(|name| name.len() <= MAX_MODEL_NAME_BYTES);
    let models = short_names.take(MAX_MODELS).collect();
    let has_tokens = config.settings.tenant_token_file.is_some();
    let offer = Offer { node_name: config.node_name.clone(), ports, is_ready: node.is_ready(), has_tokens, models };
    channel.send(&Message::Offer(offer), &fds).await?;
    channel.wait_for(&Message::Release).await?;
    tracing::info!(successor = channel.pid, "handing over the node");
    Ok(Successor { channel, live_state_socket })
}

/// A process that has the ports, and waits for the data directory.
pub(crate) struct Successor {
    channel: Channel,
    live_state_socket: UnixStream,
}

impl Successor {
    /// Tells the successor why it can't have the data directory.
    pub(crate) async fn refuse(self, reason: String) {
        // A successor that has exited needs no reason.
        _ = self.channel.send(&Message::Refused { reason }, &[]).await;
    }

    /// Lets the successor open the data directory, and waits until it serves. A successor that takes too long is
    /// killed. If the kill fails, its error is returned, since the successor may still hold the directory.
    pub(crate) async fn hand_over(self, live_state: Frames) -> Result<LiveStateWriter, HandoverError> {
        let writer = LiveStateWriter::spawn(self.live_state_socket, live_state);
        self.channel.send(&Message::Released, &[]).await?;
        match tokio::time::timeout(START_TIMEOUT, self.channel.wait_for(&Message::Serving)).await {
            Ok(serving) => serving.map(|()| writer),
            Err(_elapsed) => {
                if let Some(pid) = self.channel.pid.and_then(Pid::from_raw) {
                    kill_process(pid, Signal::KILL).map_err(io::Error::from)?;
                }
                Err(HandoverError::NotReady(START_TIMEOUT))
            }
        }
    }
}

/// The task that sends the live state to a successor. If this handle is dropped, the task ends when a write fails.
pub(crate) struct LiveStateWriter {
    finishing: CancellationToken,
    task: JoinHandle<()>,
}

impl LiveStateWriter {
    fn spawn(socket: UnixStream, frames: Frames) -> Self {
        let finishing = CancellationToken::new();
        let frames = until_finished(frames, finishing.clone());
        Self { finishing, task: tokio::spawn(channel::write_frames(socket, frames)) }
    }

    /// Sends the updates that are still queued, which the exit of the process would lose.
    pub(crate) async fn finish(self) {
        self.finishing.cancel();
        // Live state is best effort, so a successor that doesn't read must not block the exit.
        _ = tokio::time::timeout(FLUSH_TIMEOUT, self.task).await;
    }
}

/// Ends a stream once `finishing` is cancelled and no frame is ready.
fn until_finished(frames: Frames, finishing: CancellationToken) -> Frames {
    futures::stream::unfold((frames, finishing), |(mut frames, finishing)| async move {
        let frame = next_frame(&mut frames, &finishing).await?;
        Some((frame, (frames, finishing)))
    })
    .boxed()
}

/// Waits for the next frame. Once `finishing` is cancelled, returns `None` instead of waiting.
async fn next_frame(frames: &mut Frames, finishing: &CancellationToken) -> Option<Bytes> {
    tokio::select! {
        biased;
        frame = frames.next() => frame,
        // Tokio's task budget must not make a ready frame seem pending.
        () = finishing.cancelled() => unconstrained(frames.next()).now_or_never().flatten(),
    }
}

/// Runs the command line of this process again, with the binary that is now installed under its name.
pub(crate) fn spawn_successor() -> io::Result<()> {
    if getpid().is_init() {
        return Err(io::Error::other("the container would end with this process"));
    }
    // The shell exits at once, so the successor becomes a child of systemd, which only sees its own children exit.
    tokio::process::Command::new("/bin/sh").args(["-c", r#""$@" &"#, "sh"]).args(std::env::args_os()).spawn()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;

    #[tokio::test]
    async fn queued_updates_are_sent_before_the_exit() {
        let (writer, reader) = UnixStream::pair().unwrap();
        let frames = stream::repeat("update".into()).take(500).chain(stream::pending());
        LiveStateWriter::spawn(writer, frames.boxed()).finish().await;
        let received = channel::read_frames(reader.into_std().unwrap().into()).unwrap();
        let count = tokio::time::timeout(Duration::from_secs(10), received.count()).await;
        assert_eq!(count, Ok(500));
    }
}
