//! Converts between the types of the ledger and the messages of `router.proto`. A `read_` function returns `None` if a
//! field is missing. The fields `engine` of these messages identify a replica.

use crate::WaitCause;
use crate::engines::gateway_requests::GatewayRequest;
use crate::pick::{
    Assignment, Candidate, Choice, Claim, Estimate, HashedPrefix, History, IdleTime, OpenRequest, Order, Policy,
    PrefixKind, Progress, Pull, Request, RequestId, Reservation, Role, Session, Slots, Wait,
};
use prefixd_routing_protocols::live as wire;
use prefixd_routing_protocols::live::progress::Kind;
use std::num::NonZeroU64;
use std::sync::Arc;

pub(super) fn choose(
    tenant: &str,
    own: &Request,
    gateway_id: Option<NonZeroU64>,
    candidates: &[Candidate],
) -> wire::Choose {
    let gateway_id = gateway_id.map_or(0, NonZeroU64::get);
    let candidates = candidates.iter().map(candidate).collect();
    wire::Choose { tenant: tenant.to_owned(), request: Some(request(own)), candidates, gateway_id }
}

pub(super) fn choice(Choice { replica, prefill, uncached, pulls, waited_us }: Choice) -> wire::Choice {
    let position = |at: usize| u32::try_from(at).ok();
    wire::Choice {
        number: 0,
        engine: position(replica),
        prefill: prefill.and_then(position),
        uncached,
        pulls,
        waited_us,
        retry_us: None,
        refused: false,
        wait_cause: String::new(),
        estimates: Vec::new(),
        repeats: None,
    }
}

pub(super) fn estimate(Estimate { replica, cached_tokens, queued_tokens, cost }: Estimate) -> wire::Estimate {
    wire::Estimate { replica: replica.to_string(), cached_tokens, queued_tokens, cost }
}

pub(super) fn read_estimate(
    wire::Estimate { replica, cached_tokens, queued_tokens, cost }: wire::Estimate,
) -> Estimate {
    Estimate { replica: replica.into(), cached_tokens, queued_tokens, cost }
}

pub(super) fn wait(Wait { retry_us, waited_us, is_refused, cause }: Wait) -> wire::Choice {
    let wait_cause = cause.as_str().to_owned();
    wire::Choice { retry_us: Some(retry_us), waited_us, refused: is_refused, wait_cause, ..wire::Choice::default() }
}

pub(super) fn read_wait(choice: &wire::Choice) -> Option<Wait> {
    let cause = WaitCause::named(&choice.wait_cause);
    Some(Wait { retry_us: choice.retry_us?, waited_us: choice.waited_us, is_refused: choice.refused, cause })
}

/// `position` converts one among the candidates that were sent to one among all.
pub(super) fn read_choice(choice: &wire::Choice, position: impl Fn(usize) -> Option<usize>) -> Option<Choice> {
    let prefill = match choice.prefill {
        Some(at) => Some(position(at as usize)?),
        None => None,
    };
    Some(Choice {
        replica: position(choice.engine? as usize)?,
        prefill,
        uncached: choice.uncached,
        pulls: choice.pulls,
        waited_us: choice.waited_us,
    })
}

fn request(request: &Request) -> wire::Request {
    let prefix_kind = match request.prefix_kind {
        PrefixKind::Digests => wire::request::PrefixKind::Digests,
        PrefixKind::FirstBlocks => wire::request::PrefixKind::FirstBlocks,
        PrefixKind::AllBlocks => wire::request::PrefixKind::AllBlocks,
    };
    wire::Request {
        id: Some(id(request.id)),
        tokens: request.tokens,
        prefixes: Some(prefixes(&request.prefixes)),
        prefix_kind: prefix_kind.into(),
        adapter: request.adapter.to_string(),
        conversation: request.conversation,
        prompts: request.prompts,
        answers: request.answers,
        max_answer_tokens: request.max_answer_tokens,
        system_prompt_tokens: request.system_prompt_tokens,
        claim: Some(claim(&request.claim)),
    }
}

fn claim(claim: &Claim) -> wire::Claim {
    wire::Claim {
        outline: Some(prefixes(&claim.outline)),
        tokens: claim.tokens,
        digest: claim.digest,
        pool: claim.pool,
        client: claim.client,
        priority: claim.priority,
        weight: claim.weight.into(),
        policy: claim.policy as u32,
        session: claim.session.current,
        session_history: claim.session.history,
        previous_session: claim.session.previous,
        may_queue: claim.may_wait,
        max_ahead: claim.max_ahead,
        has_rivals: claim.has_rivals,
        waited_us: claim.waited_us,
    }
}

fn read_claim(claim: wire::Claim) -> Option<Claim> {
    Some(Claim {
        outline: read_prefixes(claim.outline?),
        tokens: claim.tokens,
        digest: claim.digest,
        pool: claim.pool,
        client: claim.client,
        priority: claim.priority.clamp(-i32::MAX, u8::MAX.into()),
        weight: claim.weight.try_into().ok()?,
        policy: Policy::ALL.get(claim.policy as usize).copied().unwrap_or_default(),
        session: Session { current: claim.session, history: claim.session_history, previous: claim.previous_session },
        may_wait: claim.may_queue,
        max_ahead: claim.max_ahead,
        has_rivals: claim.has_rivals,
        waited_us: claim.waited_us,
    })
}

pub(super) fn reservation(now_us: u64, reservation: &Reservation) -> wire::Reservation {
    wire::Reservation {
        engine: reservation.replica.to_string(),
        capacity_tokens: reservation.capacity,
        claim: Some(claim(&reservation.claim)),
        request: Some(id(reservation.request)),
        age_us: now_us.saturating_sub(reservation.since_us),
        idle_us: reservation.idle.at(now_us),
        recurs: reservation.recurs,
    }
}

pub(super) fn read_reservation(now_us: u64, reservation: wire::Reservation) -> Option<Reservation> {
    Some(Reservation {
        replica: reservation.engine.into(),
        capacity: reservation.capacity_tokens,
        claim: read_claim(reservation.claim?)?,
        request: read_id(reservation.request?),
        since_us: now_us.saturating_sub(reservation.age_us),
        sent_us: now_us.saturating_sub(reservation.idle_us),
        idle: IdleTime::new(now_us, reservation.idle_us),
        recurs: reservation.recurs,
        mean_pause_us: 0,
    })
}

pub(super) fn read_request(request: wire::Request) -> Option<Request> {
    Some(Request {
        id: read_id(request.id?),
        tokens: request.tokens,
        prefix_kind: match request.prefix_kind() {
            wire::request::PrefixKind::Digests => PrefixKind::Digests,
            wire::request::PrefixKind::FirstBlocks => PrefixKind::FirstBlocks,
            wire::request::PrefixKind::AllBlocks => PrefixKind::AllBlocks,
        },
        prefixes: read_prefixes(request.prefixes?),
        adapter: request.adapter.into(),
        conversation: request.conversation,
        prompts: request.prompts,
        answers: request.answers,
        max_answer_tokens: request.max_answer_tokens,
        system_prompt_tokens: request.system_prompt_tokens,
        claim: read_claim(request.claim?)?,
    })
}

fn candidate(candidate: &Candidate) -> wire::Candidate {
    let Candidate { reports_cache, cached_tokens, load_tokens, capacity_tokens, .. } = *candidate;
    let role = match candidate.role {
        Role::Both => wire::candidate::Role::Both,
        Role::Prefill => wire::candidate::Role::Prefill,
        Role::Decode => wire::candidate::Role::Decode,
    };
    wire::Candidate {
        engine: candidate.replica.to_string(),
        role: role.into(),
        reports_cache,
        cached_tokens,
        load_tokens,
        capacity_tokens,
        slots: candidate.slots.count,
        has_previous_turn: candidate.slots.has_previous_turn,
        must_load_model: candidate.slots.must_load_model,
        order: order(candidate.order).into(),
        pull_tokens: candidate.pull.tokens,
        pull_time_us: candidate.pull.time_us,
    }
}

pub(super) fn read_candidate(candidate: wire::Candidate) -> Candidate {
    let wire::Candidate { reports_cache, cached_tokens, load_tokens, capacity_tokens, .. } = candidate;
    let role = match candidate.role() {
        wire::candidate::Role::Both => Role::Both,
        wire::candidate::Role::Prefill => Role::Prefill,
        wire::candidate::Role::Decode => Role::Decode,
    };
    let slots = Slots {
        count: candidate.slots,
        has_previous_turn: candidate.has_previous_turn,
        must_load_model: candidate.must_load_model,
    };
    Candidate {
        order: read_order(candidate.order()),
        pull: Pull { tokens: candidate.pull_tokens, time_us: candidate.pull_time_us },
        replica: candidate.engine.into(),
        role,
        slots,
        reports_cache,
        cached_tokens,
        load_tokens,
        capacity_tokens,
    }
}

fn order(order: Order) -> wire::Order {
    match order {
        Order::Unchanged => wire::Order::Unchanged,
        Order::Held => wire::Order::Held,
    }
}

fn read_order(order: wire::Order) -> Order {
    match order {
        wire::Order::Unchanged => Order::Unchanged,
        wire::Order::Held => Order::Held,
    }
}

pub(super) fn assignment(assignment: &Assignment) -> wire::Assignment {
    let Assignment { uncached, reports_cache, capacity_tokens, .. } = *assignment;
    let engine = assignment.replica.to_string();
    let decoder = assignment.decoder.as_deref().map(str::to_owned);
    wire::Assignment {
        request: Some(request(&assignment.request)),
        order: order(assignment.order).into(),
        pulls: assignment.pulls,
        gateway_id: 0,
        holder: 0,
        engine,
        decoder,
        uncached,
        reports_cache,
        capacity_tokens,
    }
}

pub(super) fn read_assignment(assignment: wire::Assignment) -> Option<Assignment> {
    let order = read_order(assignment.order());
    let wire::Assignment { request, engine, decoder, uncached, pulls, reports_cache, capacity_tokens, .. } = assignment;
    let replica = engine.into();
    let decoder = decoder.map(Arc::from);
    let request = read_request(request?)?;
    Some(Assignment { request, replica, decoder, uncached, pulls, reports_cache, capacity_tokens, order })
}

pub(super) fn gateway_request(gateway_id: u64, request: &GatewayRequest) -> wire::GatewayRequest {
    wire::GatewayRequest {
        gateway_id,
        id: Some(id(request.id)),
        engine: request.answering.to_string(),
        prefill: request.prefill.as_deref().map(str::to_owned),
        uncached: request.uncached,
        holder: request.holder.unwrap_or(0),
        takeovers: request.takeovers,
    }
}

pub(super) fn read_gateway_request(request: wire::GatewayRequest) -> Option<GatewayRequest> {
    Some(GatewayRequest {
        id: read_id(request.id?),
        answering: request.engine.into(),
        prefill: request.prefill.map(Arc::from),
        uncached: request.uncached,
        holder: Some(request.holder).filter(|holder| *holder != 0),
        takeovers: request.takeovers,
    })
}

pub(super) fn open_request(open: &OpenRequest) -> wire::OpenRequest {
    let OpenRequest { age_us, is_tracked, is_leased, .. } = *open;
    wire::OpenRequest { assignment: Some(assignment(&open.assignment)), age_us, tracked: is_tracked, leased: is_leased }
}

pub(super) fn read_open_request(open: wire::OpenRequest) -> Option<OpenRequest> {
    let wire::OpenRequest { assignment, age_us, tracked, leased } = open;
    Some(OpenRequest { assignment: read_assignment(assignment?)?, age_us, is_tracked: tracked, is_leased: leased })
}

pub(super) fn progress(request: RequestId, progress: &Progress) -> wire::Progress {
    let mut message = wire::Progress { id: Some(id(request)), ..wire::Progress::default() };
    let kind = match *progress {
        Progress::Tokenized(ref all) => {
            message.prefixes = Some(prefixes(all));
            Kind::Tokenized
        }
        Progress::Tracked => Kind::Tracked,
        Progress::Leased => {
            message.leased = true;
            Kind::Tracked
        }
        Progress::Untracked => Kind::Untracked,
        Progress::FirstToken => Kind::FirstToken,
        Progress::Rejected => Kind::Rejected,
        Progress::Failed => Kind::Failed,
        Progress::Ended => Kind::Ended,
    };
    message.set_kind(kind);
    message
}

pub(super) fn read_progress(message: wire::Progress) -> Option<(RequestId, Progress)> {
    let progress = match message.kind() {
        Kind::Unspecified => return None,
        Kind::Tokenized => Progress::Tokenized(read_prefixes(message.prefixes?)),
        Kind::Tracked if message.leased => Progress::Leased,
        Kind::Tracked => Progress::Tracked,
        Kind::Untracked => Progress::Untracked,
        Kind::FirstToken => Progress::FirstToken,
        Kind::Rejected => Progress::Rejected,
        Kind::Failed => Progress::Failed,
        Kind::Ended => Progress::Ended,
    };
    Some((read_id(message.id?), progress))
}

pub(super) fn history(replica: &str, history: &History) -> wire::History {
    let History { sent_tokens, token_time_weight, token_time_product } = *history;
    wire::History { engine: replica.to_owned(), sent_tokens, token_time_weight, token_time_product }
}

pub(super) fn read_history(history: wire::History) -> (Arc<str>, History) {
    let wire::History { engine, sent_tokens, token_time_weight, token_time_product, .. } = history;
    (engine.into(), History { sent_tokens, token_time_weight, token_time_product })
}

pub(super) fn id(RequestId { origin, number }: RequestId) -> wire::RequestId {
    wire::RequestId { origin, number }
}

pub(super) fn read_id(wire::RequestId { origin, number }: wire::RequestId) -> RequestId {
    RequestId { origin, number }
}

fn prefixes(prefixes: &[HashedPrefix]) -> wire::HashedPrefixes {
    let (tokens, hashes) = prefixes.iter().map(|prefix| (prefix.tokens, prefix.hash)).unzip();
    wire::HashedPrefixes { tokens, hashes }
}

fn read_prefixes(prefixes: wire::HashedPrefixes) -> Arc<[HashedPrefix]> {
    prefixes.tokens.into_iter().zip(prefixes.hashes).map(|(tokens, hash)| HashedPrefix { tokens, hash }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_what_was_written() {
        let id = RequestId { origin: 1, number: 2 };
        let prefixes = HashedPrefix::of_blocks(&[7, 8], 16);
        for prefix_kind in [PrefixKind::Digests, PrefixKind::FirstBlocks, PrefixKind::AllBlocks] {
            let request = Request {
                id,
                tokens: 3,
                prefixes: prefixes.clone(),
                prefix_kind,
                adapter: "a".into(),
                conversation: 4,
                prompts: 5,
                answers: 2,
                max_answer_tokens: 8,
                system_prompt_tokens: 2,
                claim: Claim {
                    has_rivals: true,
                    weight: 3,
                    policy: Policy::Sticky,
                    session: Session { current: 9, history: 8, previous: 7 },
                    outline: prefixes.clone(),
                    tokens: 1,
                    digest: 2,
                    pool: 3,
                    client: 4,
                    priority: -5,
                    may_wait: true,
                    max_ahead: Some(0),
                    waited_us: 6,
                },
            };
            let replica = "e".into();
            let claim = request.claim.clone();
            let one = Reservation {
                replica,
                capacity: 1,
                claim,
                request: id,
                since_us: 2,
                sent_us: 3,
                idle: IdleTime::new(9, 6),
                recurs: true,
                mean_pause_us: 0,
            };
            assert_eq!(read_reservation(9, reservation(9, &one)), Some(one));
            let replica = "e".into();
            let decoder = Some("d".into());
            let assignment = Assignment {
                request,
                replica,
                decoder,
                uncached: 5,
                pulls: true,
                reports_cache: true,
                capacity_tokens: 6,
                order: Order::Held,
            };
            let open = OpenRequest { assignment, age_us: 9, is_tracked: true, is_leased: true };
            assert_eq!(read_open_request(open_request(&open)), Some(open));
        }
        for role in [Role::Both, Role::Prefill, Role::Decode] {
            let one = Candidate {
                replica: "e".into(),
                role,
                reports_cache: true,
                cached_tokens: 1,
                load_tokens: 2,
                pull: Pull { tokens: 5, time_us: 6 },
                slots: Slots { count: 4, has_previous_turn: true, must_load_model: false },
                capacity_tokens: 3,
                order: Order::Held,
            };
            assert_eq!(read_candidate(candidate(&one)), one);
        }
        use Progress::*;
        for one in [Tokenized(prefixes), Tracked, Untracked, FirstToken, Rejected, Failed, Ended] {
            assert_eq!(read_progress(progress(id, &one)), Some((id, one)));
        }
        let one = Wait { retry_us: 1, waited_us: 2, is_refused: true, cause: WaitCause::PrefillTime };
        assert_eq!(read_wait(&wait(one)), Some(one));
        let one = Choice { replica: 1, prefill: Some(0), uncached: 2, pulls: true, waited_us: 3 };
        assert_eq!(read_choice(&choice(one), Some), Some(one));
        assert_eq!(read_choice(&choice(one), |at| [5].get(at).copied()), None, "a position that wasn't sent");
    }
}
