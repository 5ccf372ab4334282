//! Subscribes to the events of one engine over ZeroMQ, in order and without gaps.
//!
//! The engine numbers its messages from 0, and replays recent messages on a second socket. After connecting and after
//! each gap, the subscription requests a replay that starts at the last message received. If that message differs, the
//! engine has restarted. New messages stay buffered in the connection during the replay.
//!
//! A replay can have gaps too, or lack its end: vLLM drops messages while 1,000 are queued for a subscriber. The
//! subscription then requests the rest.

use crate::budget::{Budget, Share};
use crate::counters::Counters;
use crate::decode::Batch;
use crate::zmtp::{self, Payload, Request, Socket};
use prefixd_kinds::description::Sockets;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};

/// Pause between two attempts to connect, and least time between two replays for gaps.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Longest pause after a connection on which the engine has exceeded a limit.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Longest pause between two replayed messages. An engine answers between two steps, which can take seconds.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after which the rest of a replay that has made progress is requested again.
const RESUME_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of requests for one replay.
const MAX_REPLAY_REQUESTS: usize = 256;
/// Time after which an engine that can't be reached counts as stopped.
const DOWN_AFTER: Duration = Duration::from_secs(3);
/// After this time without events, a replay checks whether a message was missed.
const IDLE_CHECK_DELAY: Duration = Duration::from_secs(2);
/// Message number that marks the end of a replay.
const END_OF_REPLAY: u64 = u64::MAX;

/// What a subscription finds out about its engine.
#[derive(Debug)]
pub enum Update {
    /// Events of one message.
    Events(Batch, Position),
    /// The engine was restarted, so its cache is empty.
    Restarted,
    /// Events may have been lost, so blocks may have been stored or removed.
    Lost,
    /// All events until now were sent.
    Current,
    /// The engine can't be reached.
    Down,
}

/// What a subscription passes on.
#[derive(Debug)]
pub enum Received {
    /// Events that are not decoded yet.
    Message(Payload, Position),
    /// A change of the subscription's state.
    Update(Update),
}

/// Identifies a message among those of all processes of an engine.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Position {
    /// Each process of an engine numbers its messages from 0.
    pub(crate) number: u64,
    /// Hash of the payload, which distinguishes messages of different processes.
    pub(crate) digest: u64,
}

struct Message {
    number: u64,
    digest: u64,
    /// `None` if the payload was skipped for lack of memory.
    payload: Option<Payload>,
}

impl Message {
    fn position(&self) -> Position {
        Position { number: self.number, digest: self.digest }
    }
}

/// Subscription to one engine.
pub struct Subscription {
    /// Replica id, for the log.
    pub replica_id: String,
    /// Sockets of the engine.
    pub sockets: Sockets,
    /// Channel to the delivery task.
    pub updates: mpsc::Sender<Received>,
    /// Notified when the engine's metrics say that it was restarted.
    pub restarted: Arc<Notify>,
    /// Counts messages and gaps.
    pub counters: Arc<Counters>,
    /// The likely reason and the remedy if the sockets can't be reached, for the log.
    pub advice: Option<String>,
    /// The last message that was applied.
    last: Option<Position>,
    /// False while `last` comes from a file, and may be of an earlier process of the engine.
    is_same_process: bool,
    /// False if the replay socket of this connection's engine can't be reached.
    can_replay: bool,
    share: Arc<Share>,
    /// Earliest time of the next replay for a gap or a new connection.
    catch_up_at: Instant,
}

/// The receiver of the updates has ended.
struct Stopped;

/// Outcome of a replay.
enum Replay {
    /// All messages until now were applied.
    Done,
    /// The replayed messages come from a new process of the engine. None was applied.
    EngineRestarted,
    /// The replay skipped messages. Those before the gap were applied.
    Gap,
    /// Messages may still be missing.
    Failed(ReplayError),
}

/// Reason why an engine doesn't replay its messages.
#[derive(Debug, thiserror::Error)]
enum ReplayError {
    #[error("it has no replay socket")]
    NoSocket,
    #[error("{address}: {source}")]
    Connect { address: String, source: io::Error },
    #[error(transparent)]
    Receive(io::Error),
    #[error("the replay took too long")]
    Timeout,
    #[error("the replay socket sent an unexpected message")]
    Unexpected,
}

impl Subscription {
    /// Creates a subscription.
    pub fn new(
        replica_id: String,
        sockets: Sockets,
        updates: mpsc::Sender<Received>,
        restarted: Arc<Notify>,
        counters: Arc<Counters>,
        share: Arc<Share>,
    ) -> Self {
        Self {
            replica_id,
            sockets,
            updates,
            restarted,
            counters,
            advice: None,
            last: None,
            is_same_process: true,
            can_replay: true,
            share,
            catch_up_at: Instant::now(),
        }
    }

    /// Continues after a message that an earlier sidecar has applied. Unless the engine is known to be the same process
    /// as then, the saved blocks are only kept if a replay confirms that message.
    pub fn resume_after(&mut self, last: Position, is_same_process: bool) {
        self.last = Some(last);
        self.is_same_process = is_same_process;
    }

    /// Subscribes to the engine until the receiver of the updates has ended.
    pub async fn run(mut self) {
        let mut pause = RETRY_PAUSE;
        while let Ok(reason) = self.subscribe().await {
            let events = &self.sockets.events;
            tracing::warn!(replica = self.replica_id, events, %reason, "lost the connection to the engine's events");
            if reason.kind() == ErrorKind::InvalidData {
                self.counters.malformed.inc();
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(MAX_RETRY_PAUSE);
            }
        }
    }

    /// Subscribes to the engine until the connection ends, and returns the reason.
    async fn subscribe(&mut self) -> Result<io::Error, Stopped> {
        let mut socket = self.connect().await?;
        self.can_replay = self.sockets.replay.is_some();
        self.catch_up().await?;
        tracing::info!(replica = self.replica_id, events = self.sockets.events, "subscribed to the engine's events");
        // Number of the last message of this connection. Numbers rise until the engine is restarted.
        let mut previous_number = None;
        let mut has_checked_idle = false;
        loop {
            let message = tokio::select! {
                message = socket.receive() => message,
                () = self.restarted.notified() => Err(io::Error::other("the engine was restarted")),
                () = tokio::time::sleep(IDLE_CHECK_DELAY), if !has_checked_idle && self.can_replay => {
                    let before = self.last;
                    // A failure is ignored, since there is no evidence of missing events.
                    self.replay().await?;
                    has_checked_idle = self.last == before;
                    continue;
                }
            };
            let message = match message {
                Ok(message) => message,
                Err(reason) => return Ok(reason),
            };
            has_checked_idle = false;
            let Some(message) = numbered(message) else {
                self.counters.malformed.inc();
                continue;
            };
            let number = message.number;
            self.receive(message, previous_number).await?;
            previous_number = Some(number);
        }
    }

    /// Applies a message of the connection, after those that are missing before it.
    async fn receive(&mut self, message: Message, previous_number: Option<u64>) -> Result<(), Stopped> {
        let has_gone_back = previous_number.is_some_and(|previous| message.number <= previous);
        if has_gone_back || self.is_after_gap(&message) {
            self.counters.gaps.inc();
            // A replay that seems complete may lack its last messages.
            for _ in 0..MAX_REPLAY_REQUESTS {
                let before = self.last;
                self.catch_up().await?;
                if self.last == before || !self.is_after_gap(&message) {
                    break;
                }
            }
        }
        if self.is_after_gap(&message) {
            self.skip_to(message.number).await?;
        }
        self.apply(message).await
    }

    fn is_after_gap(&self, message: &Message) -> bool {
        self.last.is_some_and(|last| message.number > last.number.saturating_add(1))
    }

    /// Connects to the events. Sends [`Update::Down`] if that takes longer than [`DOWN_AFTER`].
    async fn connect(&self) -> Result<Socket, Stopped> {
        let began = Instant::now();
        let mut is_down = false;
        loop {
            let error = match Socket::connect(&self.sockets.events, Request::Subscribe, Arc::clone(&self.share)).await {
                Ok(socket) => {
                    self.counters.unreachable.set(0);
                    return Ok(socket);
                }
                Err(error) => error,
            };
            if self.updates.is_closed() {
                return Err(Stopped);
            }
            if !is_down && began.elapsed() >= DOWN_AFTER {
                is_down = true;
                self.counters.unreachable.set(1);
                self.send(Update::Down).await?;
                tracing::warn!(
                    replica = self.replica_id,
                    events = self.sockets.events,
                    %error,
                    advice = self.advice.as_deref(),
                    "can't reach the engine's events: retrying; run `prefixd sidecar --check` to diagnose the problem"
                );
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Applies all messages since the last one, as far as the engine still has them.
    async fn catch_up(&mut self) -> Result<(), Stopped> {
        tokio::time::sleep_until(self.catch_up_at.into()).await;
        self.catch_up_at = Instant::now() + RETRY_PAUSE;
        if let Replay::Failed(reason) = self.replay().await? {
            if self.last.take().is_some() || self.sockets.replay.is_some() {
                tracing::warn!(
                    replica = self.replica_id,
                    %reason,
                    "events may be missing, and the engine can't replay them: its cached prefixes are indexed again \
                     when they are next used. Set a replay_endpoint in the engine's --kv-events-config"
                );
            }
            self.lose_track().await?;
        }
        self.send(Update::Current).await
    }

    /// Replays the messages since the last one. If the engine was restarted, replays all messages of its new process.
    async fn replay(&mut self) -> Result<Replay, Stopped> {
        let address = match &self.sockets.replay {
            Some(address) if self.can_replay => address.clone(),
            _ => return Ok(Replay::Failed(ReplayError::NoSocket)),
        };
        let mut follows_gap = false;
        for _ in 0..MAX_REPLAY_REQUESTS {
            let before = self.last;
            let first = self.last.map_or(0, |last| last.number);
            let mut socket = match self.request_replay(&address, first).await {
                Ok(socket) => socket,
                Err(source) => {
                    self.can_replay = false;
                    return Ok(Replay::Failed(ReplayError::Connect { address, source }));
                }
            };
            let outcome = self.receive_replay(&mut socket, first, follows_gap).await?;
            drop(socket);
            follows_gap = matches!(outcome, Replay::Gap);
            match outcome {
                Replay::EngineRestarted => {
                    self.last = None;
                    self.is_same_process = true;
                    tracing::info!(replica = self.replica_id, "the engine was restarted");
                    self.send(Update::Restarted).await?;
                }
                Replay::Gap | Replay::Failed(_) if self.last != before => {
                    self.counters.gaps.inc();
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Replay::Gap => {}
                outcome => return Ok(outcome),
            }
        }
        Ok(Replay::Failed(ReplayError::Timeout))
    }

    /// Connects to the replay socket, which an engine that is starting opens just after that of the events.
    async fn request_replay(&self, address: &str, first: u64) -> io::Result<Socket> {
        let connect = || Socket::connect(address, Request::Replay(first), Arc::clone(&self.share));
        if let Ok(socket) = connect().await {
            return Ok(socket);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        connect().await
    }

    /// Applies the answer to one request for the messages from `first` on, up to its first gap. If the previous answer
    /// ended at the same gap, the engine doesn't have those messages, and they are skipped.
    async fn receive_replay(&mut self, socket: &mut Socket, first: u64, follows_gap: bool) -> Result<Replay, Stopped> {
        let before = self.last;
        let mut expected = first;
        loop {
            let has_progressed = self.last != before;
            let timeout = if has_progressed { RESUME_AFTER } else { REPLAY_TIMEOUT };
            let message = match receive_replayed(socket, timeout).await {
                Ok(message) => message,
                Err(error) => return Ok(Replay::Failed(error)),
            };
            if message.number == END_OF_REPLAY {
                // The same process would have replayed at least the last known message.
                let has_restarted = expected == first && before.is_some();
                return Ok(if has_restarted { Replay::EngineRestarted } else { Replay::Done });
            }
            if message.number < expected {
                return Ok(Replay::Failed(ReplayError::Unexpected));
            }
            if message.number > expected {
                if has_progressed || !follows_gap {
                    return Ok(Replay::Gap);
                }
                self.skip_to(message.number).await?;
            } else if let Some(last) = before.filter(|last| last.number == message.number) {
                if last != message.position() {
                    return Ok(Replay::EngineRestarted);
                }
                self.is_same_process = true;
            }
            expected = message.number + 1;
            self.apply(message).await?;
        }
    }

    /// Gives up the missing messages before the number `available`.
    async fn skip_to(&mut self, available: u64) -> Result<(), Stopped> {
        tracing::warn!(
            replica = self.replica_id,
            last = self.last.map(|last| last.number),
            available,
            "the engine no longer has all missed events: its cached prefixes are indexed again when they are next used"
        );
        self.lose_track().await
    }

    /// Applies a message, unless it was applied before.
    async fn apply(&mut self, message: Message) -> Result<(), Stopped> {
        if self.last.is_some_and(|last| message.number <= last.number) {
            return Ok(());
        }
        let position = message.position();
        if let Some(payload) = message.payload {
            self.updates.send(Received::Message(payload, position)).await.map_err(|_| Stopped)?;
        } else {
            self.counters.oversized.inc();
            self.lose_track().await?;
        }
        self.last = Some(position);
        Ok(())
    }

    /// Sends [`Update::Lost`]. The saved blocks of a process that may have ended are discarded first.
    async fn lose_track(&mut self) -> Result<(), Stopped> {
        let is_same_process = std::mem::replace(&mut self.is_same_process, true);
        if !is_same_process {
            self.send(Update::Restarted).await?;
        }
        self.send(Update::Lost).await
    }

    async fn send(&self, update: Update) -> Result<(), Stopped> {
        self.updates.send(Received::Update(update)).await.map_err(|_| Stopped)
    }
}

async fn receive_replayed(socket: &mut Socket, timeout: Duration) -> Result<Message, ReplayError> {
    let received = tokio::time::timeout(timeout, socket.receive()).await.map_err(|_| ReplayError::Timeout)?;
    let message = received.map_err(ReplayError::Receive)?;
    numbered(message).ok_or(ReplayError::Unexpected)
}

/// Returns `None` for a message without a number.
fn numbered(message: zmtp::Message) -> Option<Message> {
    Some(Message { number: message.number?, digest: message.digest, payload: message.payload })
}

/// Checks that an engine's event socket accepts a subscriber.
///
/// # Errors
/// The port is closed, or doesn't speak ZeroMQ.
pub async fn probe_events(address: &str) -> io::Result<()> {
    connect_once(address, Request::Subscribe).await.map(drop)
}

/// Calls `read` with each message that the engine can replay, and returns their number.
///
/// # Errors
/// The port is closed, doesn't speak ZeroMQ, or stops answering.
pub async fn replay_all(address: &str, mut read: impl FnMut(&[u8])) -> io::Result<u64> {
    let mut socket = connect_once(address, Request::Replay(0)).await?;
    let mut messages = 0;
    loop {
        let message = tokio::time::timeout(REPLAY_TIMEOUT, socket.receive()).await;
        let message = message.map_err(|_| zmtp::no_answer())??;
        match numbered(message) {
            Some(message) if message.number == END_OF_REPLAY => return Ok(messages),
            Some(message) => {
                messages += 1;
                if let Some(payload) = message.payload {
                    read(&payload.bytes);
                }
            }
            None => return Err(zmtp::wrong_socket_type()),
        }
    }
}

/// Connects for a check, with a budget of its own.
async fn connect_once(address: &str, request: Request) -> io::Result<Socket> {
    let share = Arc::new(Budget::default()).share();
    Socket::connect(address, request, share).await
}

#[cfg(test)]
mod tests;
