//! Pipelined log replication: the leader sends a request without waiting for the previous answer, so that a follower
//! learns about a commit while its disk is still writing later entries. This is the leader's end of the stream; the
//! follower's end is in [`crate::node::peer_server`].
//!
//! If the first request has no entries, it is usually a heartbeat or probe, and is sent as a single call on another
//! connection.

use crate::consensus::peer_link::{PeerLink, append_to_wire};
use crate::transport::channels::Purpose;
use crate::types::{LogId, TypeConfig};
use futures::{Stream, StreamExt, stream};
use openraft::base::BoxStream;
use openraft::error::RPCError;
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use openraft::{OptionalSend, RaftNetworkV2};
use prefixd_proto::node as wire;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Maximum number of unanswered requests per stream. The flow control of HTTP/2 limits their size.
const MAX_IN_FLIGHT: usize = 32;
/// Name of the call in errors and log lines.
const CALL_NAME: &str = "append";

/// The outer error is a failed call; the inner error is a rejection by the follower.
type Answer = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;
/// Stream that openraft expects: answers in the order of the requests.
pub(crate) type AnswerStreamResult<'s> = Result<BoxStream<'s, Answer>, RPCError<TypeConfig>>;

/// Request without an answer yet.
struct PendingRequest {
    /// The log entry before those of the request.
    prev: Option<LogId>,
    /// The last log entry of the request, or `prev` if it has none.
    last: Option<LogId>,
    timeout: Duration,
}

impl PendingRequest {
    fn new(request: &AppendEntriesRequest<TypeConfig>, timeout: Duration) -> Self {
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        Self { prev: request.prev_log_id, last, timeout }
    }
}

/// The sending half of a stream.
struct Sending<S> {
    /// Requests from openraft.
    requests: S,
    to_peer: mpsc::Sender<wire::AppendEntriesRequest>,
}

/// Leader's end of a stream. openraft polls it for requests and answers together. It must not run in a task of its
/// own, because openraft holds locks while it waits for the next request.
struct Session<'s, S> {
    link: &'s PeerLink,
    /// `None` once there is nothing more to send.
    sending: Option<Sending<S>>,
    answers: Streaming<wire::AppendEntriesResponse>,
    pending: VecDeque<PendingRequest>,
    /// Time since which the first of `pending` has been the oldest unanswered request.
    waiting_since: Instant,
}

/// Opens a stream that sends `requests` as they come, and returns its answers. The time limit of a request begins when
/// the previous request is answered.
pub(crate) async fn open<'s, S>(link: &'s mut PeerLink, mut requests: S, option: RPCOption) -> AnswerStreamResult<'s>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
{
    let Some(first) = requests.next().await else { return Ok(stream::empty().boxed()) };
    if !first.entries.is_empty() {
        return open_session(link, first, requests).await;
    }
    let answer = link.append_entries(first, option).await;
    if !matches!(answer, Ok(Ok(_))) {
        return Ok(stream::iter([answer]).boxed());
    }
    // A stream of entries can begin with an empty request too, which announces a commit. If the answers ended here,
    // openraft would open that stream again and again, and the requests would keep the followers from electing a leader.
    let later_answers = async move {
        let Some(second) = requests.next().await else { return stream::empty().boxed() };
        match open_session(link, second, requests).await {
            Ok(answers) => answers,
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    };
    Ok(stream::iter([answer]).chain(stream::once(later_answers).flatten()).boxed())
}

/// Sends `first` and then `requests` in one streaming call, and returns the answers.
async fn open_session<'s, S>(
    link: &'s mut PeerLink,
    first: AppendEntriesRequest<TypeConfig>,
    requests: S,
) -> AnswerStreamResult<'s>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
{
    let (to_peer, outgoing) = mpsc::channel(MAX_IN_FLIGHT);
    let message = append_to_wire(&link.network.me, link.target, &first)?;
    let timeout = link.append_timeout(&message);
    let pending = VecDeque::from([PendingRequest::new(&first, timeout)]);
    // Can't fail: the channel has room for all unanswered requests.
    _ = to_peer.try_send(message);
    let mut client = link.client(Purpose::Raft)?;
    let answers = match tokio::time::timeout(timeout, client.stream_append(ReceiverStream::new(outgoing))).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return Err(link.record_error_status(CALL_NAME, &status).into()),
        Err(_) => return Err(link.record_timeout(CALL_NAME, timeout).into()),
    };
    let sending = Some(Sending { requests, to_peer });
    let session = Session { link, sending, answers, pending, waiting_since: Instant::now() };
    Ok(session.into_stream())
}

impl<'s, S> Session<'s, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
{
    /// Returns the answers. The session is dropped with the last answer, or with the first that isn't a success.
    fn into_stream(self) -> BoxStream<'s, Answer> {
        let answers = stream::unfold(Some(self), |session| async {
            let mut session = session?;
            let answer = session.next_answer().await?;
            let is_success = matches!(answer, Ok(Ok(_)));
            let continues = is_success && !session.is_finished();
            Some((answer, continues.then_some(session)))
        });
        answers.boxed()
    }

    /// True once all requests are sent and answered.
    fn is_finished(&self) -> bool {
        self.sending.is_none() && self.pending.is_empty()
    }

    /// Sends requests until an answer arrives or is overdue. Returns `None` if the session is finished.
    async fn next_answer(&mut self) -> Option<Answer> {
        while !self.is_finished() {
            let may_send = self.sending.is_some() && self.pending.len() < MAX_IN_FLIGHT;
            let next_request = async { self.sending.as_mut()?.requests.next().await };
            let oldest_timed_out = async {
                let timeout = self.pending.front()?.timeout;
                tokio::time::sleep_until(self.waiting_since + timeout).await;
                Some(timeout)
            };
            // With nothing pending, `oldest_timed_out` yields `None`, which disables its branch.
            tokio::select! {
                // An answer that has arrived takes precedence over its timeout.
                biased;
                received = self.answers.message() => return Some(self.handle_answer(received)),
                request = next_request, if may_send => match request {
                    Some(request) => {
                        if let Err(error) = self.send(&request) {
                            return Some(Err(error));
                        }
                    }
                    None => self.sending = None,
                },
                Some(timeout) = oldest_timed_out => {
                    return Some(Err(self.link.record_timeout(CALL_NAME, timeout).into()));
                }
            }
        }
        None
    }

    fn send(&mut self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), RPCError<TypeConfig>> {
        let Some(Sending { to_peer, .. }) = &self.sending else { return Ok(()) };
        let message = append_to_wire(&self.link.network.me, self.link.target, request)?;
        let timeout = self.link.append_timeout(&message);
        // Fails if the connection is closed; then the answers contain the error.
        _ = to_peer.try_send(message);
        if self.pending.is_empty() {
            self.waiting_since = Instant::now();
        }
        self.pending.push_back(PendingRequest::new(request, timeout));
        Ok(())
    }

    /// Matches a received message with the oldest pending request.
    fn handle_answer(&mut self, received: Result<Option<wire::AppendEntriesResponse>, Status>) -> Answer {
        let link = self.link;
        let message = received.map_err(|status| link.record_error_status(CALL_NAME, &status))?;
        let message = message.ok_or_else(|| link.call_error(CALL_NAME, "the peer closed the stream"))?;
        let request = self.pending.pop_front().ok_or_else(|| link.call_error(CALL_NAME, "answer without a request"))?;
        self.waiting_since = Instant::now();
        link.record_answer();
        Ok(link.decode_append_answer(&message, request.prev, request.last)?)
    }
}

#[cfg(test)]
mod tests;
