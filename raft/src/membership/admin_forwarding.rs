//! Membership changes on any node: forwarded to the leader, and repeated while leadership moves, until there is a result or
//! the caller's time is over.

use crate::membership::admin_changes::{ChangeDone, ChangeError, ChangeRequest};
use crate::membership::member_list::list_members;
use crate::membership::no_leader::no_leader_message;
use crate::membership::raft_metrics::is_changing;
use crate::membership::state::MembershipState;
use crate::transport::channels::Purpose;
use prefixd_proto::admin as wire;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::call_failure::{CallFailure, ServerPort};
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

/// Pause between attempts.
const PAUSE: Duration = Duration::from_millis(200);
/// Time limit of a change, in proposal timeouts: a change takes two, and may have to wait for another one.
const CHANGE_PROPOSALS: u32 = 3;
/// Time reserved for the response to reach the caller; a tenth of the caller's timeout if that is less.
const RESPONSE_MARGIN: Duration = Duration::from_millis(500);

/// The leader as seen from this node.
pub(super) enum Leader {
    ThisNode,
    Other(u64, String),
    Unknown,
}

impl MembershipState {
    /// Has a change carried out by the leader.
    ///
    /// `forwarded`: the request comes from a node that took this one for the leader. `timeout`: how long the caller waits, if
    /// it said so.
    pub(crate) async fn change_membership(
        &self,
        request: ChangeRequest,
        forwarded: bool,
        timeout: Option<Duration>,
    ) -> Result<wire::ChangeResponse, Status> {
        let until = Instant::now() + time_limit(self.context.config.timing.propose_timeout, timeout);
        let mut attempts = Attempts::default();
        loop {
            let error = match self.leader() {
                Leader::ThisNode => match self.apply_change_on_leader(&request).await {
                    Ok(done) => return Ok(self.change_response(done)),
                    Err(ChangeError::Rejected(status)) => {
                        return attempts.resolve(self, &request, self.explain_lost_quorum(status));
                    }
                    Err(error @ (ChangeError::OtherChangeInProgress | ChangeError::NewlyElected)) => {
                        Status::aborted(format!("{error}; run this again"))
                    }
                    Err(ChangeError::UnknownOutcome(error)) => {
                        attempts.may_be_done = true;
                        Status::aborted(format!("{error}; `prefixd ctl member list` shows the result"))
                    }
                    // This node has just resigned: the calling node looks for the next leader.
                    Err(ChangeError::NotLeader) if forwarded => return Err(self.not_leader_error()),
                    Err(ChangeError::NotLeader) => self.no_leader_error(),
                },
                _ if forwarded => return Err(self.not_leader_error()),
                Leader::Other(id, mut addr) => {
                    attempts.first_leader.get_or_insert(id);
                    let mut answer = self.forward_to_leader(&addr, &request, until).await;
                    if answer.as_ref().is_err_and(is_retryable)
                        && let Some(new_addr) = self.requested_address(&request, id)
                    {
                        answer = self.forward_to_leader(&new_addr, &request, until).await;
                        addr = new_addr;
                    }
                    match answer {
                        Ok(response) => return Ok(response),
                        Err(status) if is_retryable(&status) => {
                            attempts.may_be_done |= status.code() != Code::Aborted;
                            leader_error(&addr, status)
                        }
                        Err(status) => return attempts.resolve(self, &request, leader_error(&addr, status)),
                    }
                }
                Leader::Unknown => self.no_leader_error(),
            };
            if let Some(done) = attempts.leadership_moved(self, &request) {
                return Ok(done);
            }
            if Instant::now() + PAUSE >= until || self.context.stopping.is_cancelled() {
                // openraft goes on naming a leader that is gone: the missing leader is the cause, not the failed call.
                return Err(if self.context.reachable_leader().is_none() { self.no_leader_error() } else { error });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Adds to a rejection that this leader has lost its quorum, which is then the cause.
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
            Some(id) => self.context.addr_of(&metrics, id).map_or(Leader::Unknown, |addr| Leader::Other(id, addr)),
            None => Leader::Unknown,
        }
    }

    /// The new address of the leader, if the request changes it. It may no longer answer at the known one.
    fn requested_address(&self, request: &ChangeRequest, leader: u64) -> Option<String> {
        let ChangeRequest::UpdateAddress { member, addr } = request else { return None };
        let metrics = self.context.metrics()?;
        let name = &metrics.membership_config.membership().get_node(&leader)?.name;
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
        until: Instant,
    ) -> Result<wire::ChangeResponse, Status> {
        let mut client = self.admin_client(addr)?;
        let left = until.saturating_duration_since(Instant::now());
        let forwarded = true;
        let answer = async {
            match request.clone() {
                ChangeRequest::Add { name, addr: node_addr } => {
                    client.add_member(with_timeout(wire::AddMemberRequest { name, node_addr, forwarded }, left)).await
                }
                ChangeRequest::Remove(member) => {
                    client.remove_member(with_timeout(wire::RemoveMemberRequest { member, forwarded }, left)).await
                }
                ChangeRequest::Promote(member) => {
                    client.promote_member(with_timeout(wire::PromoteMemberRequest { member, forwarded }, left)).await
                }
                ChangeRequest::UpdateAddress { member, addr: node_addr } => {
                    let request = wire::UpdateMemberRequest { member, node_addr, forwarded };
                    client.update_member(with_timeout(request, left)).await
                }
                ChangeRequest::TransferLeader(to) => {
                    let to = to.unwrap_or_default();
                    client.transfer_leader(with_timeout(wire::TransferLeaderRequest { to, forwarded }, left)).await
                }
            }
        };
        match tokio::time::timeout_at(until, answer).await {
            Ok(answer) => answer.map(Response::into_inner),
            Err(_) => Err(Status::unavailable(format!("the leader at {addr} did not answer in time"))),
        }
    }

    fn change_response(&self, done: ChangeDone) -> wire::ChangeResponse {
        wire::ChangeResponse {
            message: done.message,
            changed: done.changed,
            members: self.members(),
            leader: self.context.reachable_leader(),
        }
    }

    pub(super) fn members(&self) -> Vec<wire::MemberStatus> {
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
                self.context.readiness().1
            )),
            Some(message) => Status::unavailable(message),
        }
    }
}

/// Time limit of a change.
fn time_limit(propose_timeout: Duration, timeout: Option<Duration>) -> Duration {
    let limit = propose_timeout * CHANGE_PROPOSALS;
    timeout.map_or(limit, |timeout| limit.min(response_time_limit(timeout)))
}

/// Time within which a response must be sent for a caller with this timeout to receive it.
pub(crate) fn response_time_limit(timeout: Duration) -> Duration {
    timeout - (timeout / 10).min(RESPONSE_MARGIN)
}

/// Results of earlier attempts. A change whose response was lost may have been carried out.
#[derive(Default)]
struct Attempts {
    may_be_done: bool,
    first_leader: Option<u64>,
}

impl Attempts {
    /// Result of an attempt that was rejected. A member that is unknown at the second attempt was removed by the first, unless
    /// the removal is not committed yet.
    fn resolve(
        &self,
        membership: &MembershipState,
        request: &ChangeRequest,
        status: Status,
    ) -> Result<wire::ChangeResponse, Status> {
        match request {
            ChangeRequest::Remove(member)
                if self.may_be_done
                    && status.code() == Code::NotFound
                    && !membership.context.metrics().is_some_and(|metrics| is_changing(&metrics)) =>
            {
                let message = format!("{member} is no longer a member");
                Ok(membership.change_response(ChangeDone { message, changed: true }))
            }
            _ => Err(status),
        }
    }

    /// Result of a transfer to any voter, if leadership has moved since the first attempt.
    fn leadership_moved(&self, membership: &MembershipState, request: &ChangeRequest) -> Option<wire::ChangeResponse> {
        let first =
            self.first_leader.filter(|_| self.may_be_done && *request == ChangeRequest::TransferLeader(None))?;
        let metrics = membership.context.metrics()?;
        let leader = metrics.current_leader.filter(|id| *id != first)?;
        let name = metrics.membership_config.membership().get_node(&leader)?.name.clone();
        let message = format!("{name} ({leader:016x}) leads now");
        Some(membership.change_response(ChangeDone { message, changed: true }))
    }
}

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
fn leader_error(addr: &str, status: Status) -> Status {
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
}
