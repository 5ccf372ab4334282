//! Accepts an operator's membership change on any node. The change is forwarded to the leader, and retried while
//! leadership moves, until it has a result or the caller's timeout expires.

use crate::environment::Channel;
use crate::membership::admin_changes::{ChangeDone, ChangeError, ChangeRequest};
use crate::membership::member_list::list_members;
use crate::membership::no_leader::no_leader_message;
use crate::membership::state::MembershipState;
use crate::transport::channels::Purpose;
use crate::types::TypeConfig;
use openraft::RaftMetrics;
use prefixd_proto::admin as wire;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::call_failure::{CallFailure, ServerPort};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

/// A change takes two proposals, and may first wait for another change.
const PROPOSE_TIMEOUTS_PER_CHANGE: u32 = 3;
/// Longest time that is reserved for the response to reach the caller.
const MAX_RESPONSE_MARGIN: Duration = Duration::from_millis(500);

/// The leader as seen from this node.
pub(super) enum Leader {
    ThisNode,
    Other { id: u64, addr: String },
    Unknown,
}

/// The sender of a request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Operator,
    /// A peer that believes that this node leads. Its request is never forwarded again.
    Peer,
}

/// The result of one attempt.
enum Attempt {
    Done(wire::ChangeResponse),
    GiveUp(Status),
    /// The status is the response if no time is left for another attempt.
    Retry(Status),
}

/// What the earlier attempts of a request have shown.
#[derive(Default)]
struct History {
    /// True if a failed attempt may have taken effect, for example because only its response was lost.
    may_have_taken_effect: bool,
    /// The first leader to which the request was forwarded.
    first_leader: Option<u64>,
}

impl History {
    /// Records a retryable failure of a forwarded request.
    fn record_forwarding_failure(&mut self, status: &Status) {
        // Only `Aborted` says that the leader has not begun the change.
        self.may_have_taken_effect |= status.code() != Code::Aborted;
    }

    /// True if an earlier attempt explains the refusal of a removal. A leader answers `NotFound` only from a
    /// committed membership, so this node's own membership, which may lag, is irrelevant.
    fn implies_removal(&self, refusal: &Status) -> bool {
        self.may_have_taken_effect && refusal.code() == Code::NotFound
    }
}

impl MembershipState {
    /// Carries out a change on the leader. `timeout` is the timeout of the caller, if it has one.
    pub(crate) async fn change_membership(
        &self,
        request: ChangeRequest,
        origin: Origin,
        timeout: Option<Duration>,
    ) -> Result<wire::ChangeResponse, Status> {
        let timing = &self.context.config.timing;
        let deadline = Instant::now() + time_limit(timing.propose_timeout, timeout);
        let mut history = History::default();
        loop {
            let attempt = match self.leader() {
                Leader::ThisNode => self.try_as_leader(&request, origin, &mut history).await,
                Leader::Other { .. } | Leader::Unknown if origin == Origin::Peer => return Err(self.not_leader_error()),
                Leader::Other { id, addr } => self.try_forwarding(&request, id, addr, deadline, &mut history).await,
                Leader::Unknown => Attempt::Retry(self.no_leader_error()),
            };
            let error = match attempt {
                Attempt::Done(response) => return Ok(response),
                Attempt::GiveUp(status) => return self.completed_removal(&request, &history, &status).ok_or(status),
                Attempt::Retry(status) => status,
            };
            if let Some(response) = self.completed_transfer(&request, &history) {
                return Ok(response);
            }
            if Instant::now() + timing.heartbeat >= deadline || self.context.stopping.is_cancelled() {
                // openraft keeps naming a leader that is gone. The missing leader is then the cause of the failed call.
                return Err(if self.context.reachable_leader().is_none() { self.no_leader_error() } else { error });
            }
            tokio::time::sleep(timing.heartbeat).await;
        }
    }

    async fn try_as_leader(&self, request: &ChangeRequest, origin: Origin, history: &mut History) -> Attempt {
        match self.apply_change_on_leader(request).await {
            Ok(done) => Attempt::Done(self.change_response(done)),
            Err(ChangeError::Refused(status)) => Attempt::GiveUp(self.explain_lost_quorum(status)),
            Err(ChangeError::TaskFailed(error)) => Attempt::GiveUp(Status::internal(error.to_string())),
            Err(error @ (ChangeError::OtherChangeInProgress | ChangeError::NewlyElected)) => {
                Attempt::Retry(Status::aborted(format!("{error}; run this again")))
            }
            Err(ChangeError::UnknownOutcome(error)) => {
                history.may_have_taken_effect = true;
                Attempt::Retry(Status::unknown(format!("{error}; `prefixd ctl member list` shows the result")))
            }
            // This node has just resigned, and the forwarding peer looks for the next leader.
            Err(ChangeError::NotLeader) if origin == Origin::Peer => Attempt::GiveUp(self.not_leader_error()),
            Err(ChangeError::NotLeader) => Attempt::Retry(self.no_leader_error()),
        }
    }

    async fn try_forwarding(
        &self,
        request: &ChangeRequest,
        leader: u64,
        mut addr: String,
        deadline: Instant,
        history: &mut History,
    ) -> Attempt {
        history.first_leader.get_or_insert(leader);
        let mut answer = self.forward_to_leader(&addr, request, deadline).await;
        if answer.as_ref().is_err_and(is_retryable)
            && let Some(new_addr) = self.new_leader_address(request, leader)
        {
            addr = new_addr;
            answer = self.forward_to_leader(&addr, request, deadline).await;
        }
        match answer {
            Ok(response) => Attempt::Done(response),
            Err(status) if is_retryable(&status) => {
                history.record_forwarding_failure(&status);
                Attempt::Retry(forwarding_error(&addr, status))
            }
            Err(status) => Attempt::GiveUp(forwarding_error(&addr, status)),
        }
    }

    /// Returns a success if a removal was refused only because an earlier attempt has already removed the member.
    fn completed_removal(
        &self,
        request: &ChangeRequest,
        history: &History,
        refusal: &Status,
    ) -> Option<wire::ChangeResponse> {
        let ChangeRequest::Remove(member) = request else { return None };
        if !history.implies_removal(refusal) {
            return None;
        }
        let message = format!("{member} is no longer a member");
        Some(self.change_response(ChangeDone { message, changed: true }))
    }

    /// Returns a success if the request is a transfer to any voter, and leadership has moved since the first attempt.
    fn completed_transfer(&self, request: &ChangeRequest, history: &History) -> Option<wire::ChangeResponse> {
        if !history.may_have_taken_effect || *request != ChangeRequest::TransferLeader(None) {
            return None;
        }
        let first_leader = history.first_leader?;
        let metrics = self.context.metrics()?;
        let leader = metrics.current_leader.filter(|id| *id != first_leader)?;
        let name = member_name(&metrics, leader)?;
        let message = format!("{name} ({leader:016x}) leads now");
        Some(self.change_response(ChangeDone { message, changed: true }))
    }

    /// Names the lost quorum as the cause of a refusal, if this leader has lost its quorum.
    fn explain_lost_quorum(&self, status: Status) -> Status {
        if status.code() != Code::FailedPrecondition || self.context.reachable_leader().is_some() {
            return status;
        }
        let name = &self.context.config.node_name;
        Status::failed_precondition(format!("{name} leads, but has lost contact with the quorum: {}", status.message()))
    }

    pub(super) fn leader(&self) -> Leader {
        let Some(metrics) = self.context.metrics() else { return Leader::Unknown };
        match metrics.current_leader {
            Some(id) if id == metrics.id => Leader::ThisNode,
            Some(id) => self.context.addr_of(&metrics, id).map_or(Leader::Unknown, |addr| Leader::Other { id, addr }),
            None => Leader::Unknown,
        }
    }

    /// Returns the leader's new address if the request changes it. The leader may no longer answer at its old address.
    fn new_leader_address(&self, request: &ChangeRequest, leader: u64) -> Option<String> {
        let ChangeRequest::UpdateAddress { member, addr } = request else { return None };
        let metrics = self.context.metrics()?;
        let name = member_name(&metrics, leader)?;
        (member == name || *member == format!("{leader:016x}")).then(|| addr.clone())
    }

    pub(super) fn admin_client(&self, addr: &str) -> Result<AdminClient<Channel>, Status> {
        let unavailable = |error| Status::unavailable(format!("the leader's address {addr} {error}"));
        self.context.dialer.channel(addr, Purpose::Requests).map(AdminClient::new).map_err(unavailable)
    }

    async fn forward_to_leader(
        &self,
        addr: &str,
        request: &ChangeRequest,
        deadline: Instant,
    ) -> Result<wire::ChangeResponse, Status> {
        let mut client = self.admin_client(addr)?;
        let time_left = deadline.saturating_duration_since(Instant::now());
        match tokio::time::timeout_at(deadline, send_forwarded(&mut client, request, time_left)).await {
            Ok(answer) => answer.map(Response::into_inner),
            Err(_) => Err(Status::unavailable(format!("the leader at {addr} did not answer in time"))),
        }
    }

    fn change_response(&self, done: ChangeDone) -> wire::ChangeResponse {
        wire::ChangeResponse {
            message: done.message,
            changed: done.changed,
            members: self.member_rows(),
            leader: self.context.reachable_leader(),
        }
    }

    /// The members as Raft knows them; none while Raft isn't running.
    pub(super) fn member_rows(&self) -> Vec<wire::MemberStatus> {
        let metrics = self.context.metrics();
        metrics.map(|metrics| list_members(&metrics, &self.context.dialer)).unwrap_or_default()
    }

    fn not_leader_error(&self) -> Status {
        Status::unavailable(format!("{} does not lead", self.context.config.node_name))
    }

    /// Error for a call that needs a leader while there is none.
    pub(crate) fn no_leader_error(&self) -> Status {
        match no_leader_message(&self.context) {
            None => Status::failed_precondition(format!(
                "{} belongs to no cluster yet: {}; ask a member instead",
                self.context.config.node_name,
                self.context.unready_reason().unwrap_or_default()
            )),
            Some(message) => Status::unavailable(message),
        }
    }
}

fn member_name(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<&str> {
    metrics.membership_config.membership().get_node(&id).map(|node| node.name.as_str())
}

/// Sends `request`, marked as forwarded so that the receiver doesn't forward it again.
async fn send_forwarded(
    client: &mut AdminClient<Channel>,
    request: &ChangeRequest,
    timeout: Duration,
) -> Result<Response<wire::ChangeResponse>, Status> {
    let forwarded = true;
    match request.clone() {
        ChangeRequest::Add { name, addr: node_addr } => {
            client.add_member(with_timeout(wire::AddMemberRequest { name, node_addr, forwarded }, timeout)).await
        }
        ChangeRequest::Remove(member) => {
            client.remove_member(with_timeout(wire::RemoveMemberRequest { member, forwarded }, timeout)).await
        }
        ChangeRequest::Promote(member) => {
            client.promote_member(with_timeout(wire::PromoteMemberRequest { member, forwarded }, timeout)).await
        }
        ChangeRequest::UpdateAddress { member, addr: node_addr } => {
            let request = wire::UpdateMemberRequest { member, node_addr, forwarded };
            client.update_member(with_timeout(request, timeout)).await
        }
        ChangeRequest::TransferLeader(to) => {
            // On the wire, an empty name lets the leader choose.
            let to = to.unwrap_or_default();
            client.transfer_leader(with_timeout(wire::TransferLeaderRequest { to, forwarded }, timeout)).await
        }
    }
}

/// Time limit of a change, shortened to fit into the caller's `timeout`.
fn time_limit(propose_timeout: Duration, timeout: Option<Duration>) -> Duration {
    let limit = propose_timeout * PROPOSE_TIMEOUTS_PER_CHANGE;
    timeout.map_or(limit, |timeout| limit.min(response_time_limit(timeout)))
}

/// Time within which a response must be sent. Up to a tenth of the caller's `timeout` is reserved for its delivery.
pub(crate) fn response_time_limit(timeout: Duration) -> Duration {
    timeout - (timeout / 10).min(MAX_RESPONSE_MARGIN)
}

/// Creates a request that announces `timeout` to the server.
pub(super) fn with_timeout<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// True if another attempt may succeed.
fn is_retryable(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Aborted)
}

/// Keeps an answer of the leader as it is, and describes any other failure of the call.
fn forwarding_error(addr: &str, status: Status) -> Status {
    match CallFailure::from_status(&status) {
        CallFailure::Answered { .. } => status,
        failure => {
            let code = if failure == CallFailure::UnknownCall { Code::Unimplemented } else { Code::Unavailable };
            Status::new(code, format!("the last known leader, at {addr}, {}", failure.describe(ServerPort::Node)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_before_the_caller_times_out() {
        let ms = Duration::from_millis;
        for (propose, timeout, expected) in [
            (ms(10_000), None, ms(30_000)),
            (ms(10_000), Some(ms(60_000)), ms(30_000)),
            (ms(10_000), Some(ms(5_000)), ms(4_500)),
            (ms(10_000), Some(ms(30_000)), ms(29_500)),
            (ms(10_000), Some(ms(1_000)), ms(900)),
            (ms(10_000), Some(ms(0)), ms(0)),
        ] {
            assert_eq!(time_limit(propose, timeout), expected, "{propose:?} {timeout:?}");
        }
    }

    #[test]
    fn a_missing_member_counts_as_removed_only_after_an_unknown_outcome() {
        for (failure, expected) in [
            (Status::unavailable("no answer"), true),
            (Status::unknown("not committed in time"), true),
            (Status::aborted("another membership change is in progress; run this again"), false),
        ] {
            let mut history = History::default();
            history.record_forwarding_failure(&failure);
            assert_eq!(history.implies_removal(&Status::not_found("no member")), expected, "{failure}");
            assert!(!history.implies_removal(&Status::failed_precondition("no quorum")), "{failure}");
        }
    }
}
