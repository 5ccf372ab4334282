//! Log replication over a stream: the leader sends the next request before the last one is answered. So a follower
//! learns about a commit while its disk still writes the entries after it. This is the leader's end; the follower's
//! is in [`crate::node::peer_server`].
//!
//! If the first request has no entries, it is a heartbeat or probe, and is sent as a single call on another
//! connection.

use crate::consensus::peer_link::{PeerLink, append_to_wire};
use crate::transport::channels::Purpose;
use crate::types::{LogId, TypeConfig};
use futures::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::error::RPCError;
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use prefixd_proto::node as wire;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Unanswered requests per stream. The flow control of HTTP/2 limits their size.
const MAX_IN_FLIGHT: usize = 32;
/// Name of the call in errors and log lines.
const CALL_NAME: &str = "append";

type Answer = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;
/// Stream that openraft expects: answers in the order of the requests.
pub(crate) type AnswerStreamResult<'s> = Result<BoxStream<'s, Answer>, RPCError<TypeConfig>>;

/// Request without an answer yet.
struct PendingRequest {
    prev: Option<LogId>,
    last: Option<LogId>,
    has_entries: bool,
    timeout: Duration,
}

impl PendingRequest {
    fn new(rpc: &AppendEntriesRequest<TypeConfig>, timeout: Duration) -> Self {
        let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
        Self { prev: rpc.prev_log_id, last, has_entries: !rpc.entries.is_empty(), timeout }
    }
}

/// Leader's end of a stream. openraft polls it for requests and answers together. It must not run in a task of its
/// own, because openraft holds locks while it waits for the next request.
struct Session<'s, S> {
    link: &'s PeerLink,
    /// `None` once there is nothing more to send.
    sending: Option<(S, mpsc::Sender<wire::AppendEntriesRequest>)>,
    answers: Streaming<wire::AppendEntriesResponse>,
    pending: VecDeque<PendingRequest>,
    /// Time since which the first of `pending` has been the oldest unanswered request.
    waiting_since: Instant,
}

/// Sends requests as they come. The time limit of a request begins when the one before it is answered.
pub(crate) fn append<'s, S>(
    link: &'s mut PeerLink,
    mut input: S,
    option: RPCOption,
) -> BoxFuture<'s, AnswerStreamResult<'s>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
{
    Box::pin(async move {
        let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
        if first.entries.is_empty() {
            return stream_append_sequential(link, stream::iter([first]), option).await;
        }
        let (send, outgoing) = mpsc::channel(MAX_IN_FLIGHT);
        let message = append_to_wire(&link.network.me, link.target, &first)?;
        let timeout = link.append_timeout(&message);
        let pending = VecDeque::from([PendingRequest::new(&first, timeout)]);
        // Can't fail: the channel has room for all unanswered requests.
        let _sent = send.try_send(message);
        let mut client = link.client(Purpose::Raft)?;
        let answers = match tokio::time::timeout(timeout, client.stream_append(ReceiverStream::new(outgoing))).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return Err(link.status_error(CALL_NAME, &status).into()),
            Err(_) => return Err(link.timeout_error(CALL_NAME, timeout).into()),
        };
        let session = Session { link, sending: Some((input, send)), answers, pending, waiting_since: Instant::now() };
        Ok(stream::unfold(Some(session), |session| async { session?.next().await }).boxed())
    })
}

impl<'s, S> Session<'s, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
{
    /// Waits for the next answer. Also returns the session if the stream continues.
    async fn next(mut self) -> Option<(Answer, Option<Self>)> {
        loop {
            let has_room = self.pending.len() < MAX_IN_FLIGHT;
            let sending = self.sending.as_mut().filter(|_| has_room);
            let is_sending = sending.is_some();
            let next = async { sending?.0.next().await };
            let timeout = self.pending.front().map(|sent| sent.timeout);
            let waiting_since = self.waiting_since;
            let late = async {
                tokio::time::sleep_until(waiting_since + timeout?).await;
                timeout
            };
            tokio::select! {
                biased;
                answer = self.answers.message() => return Some(self.next_result(answer)),
                rpc = next, if is_sending => {
                    let failed = match rpc {
                        Some(rpc) => self.send(&rpc).err(),
                        None => {
                            self.sending = None;
                            None
                        }
                    };
                    if let Some(error) = failed {
                        return Some((Err(error), None));
                    }
                    if self.sending.is_none() && self.pending.is_empty() {
                        return None;
                    }
                }
                Some(missed) = late => {
                    return Some((Err(self.link.timeout_error(CALL_NAME, missed).into()), None));
                }
            }
        }
    }

    fn send(&mut self, rpc: &AppendEntriesRequest<TypeConfig>) -> Result<(), RPCError<TypeConfig>> {
        let message = append_to_wire(&self.link.network.me, self.link.target, rpc)?;
        let Some((_, send)) = &self.sending else { return Ok(()) };
        let timeout = self.link.append_timeout(&message);
        // Fails if the connection is closed; then the answers contain the error.
        let _sent = send.try_send(message);
        if self.pending.is_empty() {
            self.waiting_since = Instant::now();
        }
        self.pending.push_back(PendingRequest::new(rpc, timeout));
        Ok(())
    }

    fn next_result(mut self, answer: Result<Option<wire::AppendEntriesResponse>, Status>) -> (Answer, Option<Self>) {
        let message = match answer {
            Ok(Some(message)) => message,
            Ok(None) => return (Err(self.link.call_error(CALL_NAME, "the peer closed the stream").into()), None),
            Err(status) => return (Err(self.link.status_error(CALL_NAME, &status).into()), None),
        };
        let Some(sent) = self.pending.pop_front() else {
            return (Err(self.link.call_error(CALL_NAME, "answer without a request").into()), None);
        };
        self.waiting_since = Instant::now();
        self.link.record_answer();
        if sent.has_entries {
            self.link.record_accepted();
        }
        let result = match self.link.decode_append_answer(&message, sent.prev, sent.last) {
            Ok(result) => result,
            Err(error) => return (Err(error.into()), None),
        };
        let goes_on = result.is_ok() && (self.sending.is_some() || !self.pending.is_empty());
        (Ok(result), goes_on.then_some(self))
    }
}

#[cfg(test)]
mod tests;
