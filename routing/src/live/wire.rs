//! Converts between the types of the ledger and the messages of `live.proto`. A `read_` function returns `None` if a field
//! is missing.

use crate::pick::{
    Booking, Candidate, Choice, Claim, Deferral, Estimate, History, Mark, MarkKind, OpenRequest, Order, Place,
    Progress, Pull, Request, RequestId, Role, Slots, Wait,
};
use prefixd_proto::live as wire;
use prefixd_proto::live::progress::Kind;
use std::sync::Arc;

pub(super) fn choose(tenant: &str, own: &Request, candidates: &[Candidate]) -> wire::Choose {
    let candidates = candidates.iter().map(candidate).collect();
    wire::Choose { tenant: tenant.to_owned(), request: Some(request(own)), candidates }
}

pub(super) fn choice(Choice { engine, prefill, uncached, pulls, waited_us }: Choice) -> wire::Choice {
    let position = |at: usize| u32::try_from(at).ok();
    wire::Choice {
        number: 0,
        engine: position(engine),
        prefill: prefill.and_then(position),
        uncached,
        pulls,
        waited_us,
        retry_us: None,
        estimates: Vec::new(),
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

pub(super) fn wait(Wait { retry_us, waited_us }: Wait) -> wire::Choice {
    wire::Choice { retry_us: Some(retry_us), waited_us, ..wire::Choice::default() }
}

pub(super) fn read_wait(choice: &wire::Choice) -> Option<Wait> {
    Some(Wait { retry_us: choice.retry_us?, waited_us: choice.waited_us })
}

/// `position` converts one among the candidates that were sent to one among all.
pub(super) fn read_choice(choice: &wire::Choice, position: impl Fn(usize) -> Option<usize>) -> Option<Choice> {
    let prefill = match choice.prefill {
        Some(at) => Some(position(at as usize)?),
        None => None,
    };
    Some(Choice {
        engine: position(choice.engine? as usize)?,
        prefill,
        uncached: choice.uncached,
        pulls: choice.pulls,
        waited_us: choice.waited_us,
    })
}

fn request(request: &Request) -> wire::Request {
    let mark_kind = match request.mark_kind {
        MarkKind::Digests => wire::request::MarkKind::Digests,
        MarkKind::FirstBlocks => wire::request::MarkKind::FirstBlocks,
        MarkKind::AllBlocks => wire::request::MarkKind::AllBlocks,
    };
    wire::Request {
        id: Some(id(request.id)),
        tokens: request.tokens,
        marks: Some(marks(&request.marks)),
        mark_kind: mark_kind.into(),
        adapter: request.adapter.to_string(),
        conversation: request.conversation,
        preamble_tokens: request.preamble_tokens,
        claim: Some(claim(&request.claim)),
    }
}

fn claim(claim: &Claim) -> wire::Claim {
    let Claim { tokens, digest, pool, client, priority, may_wait, waited_us, .. } = *claim;
    let outline = Some(marks(&claim.outline));
    wire::Claim { outline, tokens, digest, pool, client, priority: priority.into(), may_wait, waited_us }
}

fn read_claim(claim: wire::Claim) -> Option<Claim> {
    let wire::Claim { outline, tokens, digest, pool, client, priority, may_wait, waited_us } = claim;
    let outline = read_marks(outline?);
    let priority = priority.try_into().ok()?;
    Some(Claim { outline, tokens, digest, pool, client, priority, may_wait, waited_us })
}

pub(super) fn place(now_us: u64, place: &Place) -> wire::Place {
    wire::Place {
        engine: place.engine.to_string(),
        capacity_tokens: place.capacity,
        claim: Some(claim(&place.claim)),
        request: Some(id(place.request)),
        age_us: now_us.saturating_sub(place.since_us),
        idle_us: now_us.saturating_sub(place.active_us),
        recurs: place.recurs,
    }
}

pub(super) fn read_place(now_us: u64, place: wire::Place) -> Option<Place> {
    Some(Place {
        engine: place.engine.into(),
        capacity: place.capacity_tokens,
        claim: read_claim(place.claim?)?,
        request: read_id(place.request?),
        since_us: now_us.saturating_sub(place.age_us),
        active_us: now_us.saturating_sub(place.idle_us),
        recurs: place.recurs,
    })
}

pub(super) fn read_request(request: wire::Request) -> Option<Request> {
    Some(Request {
        id: read_id(request.id?),
        tokens: request.tokens,
        mark_kind: match request.mark_kind() {
            wire::request::MarkKind::Digests => MarkKind::Digests,
            wire::request::MarkKind::FirstBlocks => MarkKind::FirstBlocks,
            wire::request::MarkKind::AllBlocks => MarkKind::AllBlocks,
        },
        marks: read_marks(request.marks?),
        adapter: request.adapter.into(),
        conversation: request.conversation,
        preamble_tokens: request.preamble_tokens,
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
        engine: candidate.engine.to_string(),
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
        engine: candidate.engine.into(),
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
        Order::Priority => wire::Order::Priority,
    }
}

fn read_order(order: wire::Order) -> Order {
    match order {
        wire::Order::Unchanged => Order::Unchanged,
        wire::Order::Held => Order::Held,
        wire::Order::Priority => Order::Priority,
    }
}

pub(super) fn booking(booking: &Booking) -> wire::Booking {
    let Booking { uncached, reports_cache, capacity_tokens, .. } = *booking;
    let engine = booking.engine.to_string();
    let decoder = booking.decoder.as_deref().map(str::to_owned);
    wire::Booking {
        request: Some(request(&booking.request)),
        order: order(booking.order).into(),
        pulls: booking.pulls,
        engine,
        decoder,
        uncached,
        reports_cache,
        capacity_tokens,
    }
}

pub(super) fn read_booking(booking: wire::Booking) -> Option<Booking> {
    let order = read_order(booking.order());
    let wire::Booking { request, engine, decoder, uncached, pulls, reports_cache, capacity_tokens, .. } = booking;
    let engine = engine.into();
    let decoder = decoder.map(Arc::from);
    let request = read_request(request?)?;
    Some(Booking { request, engine, decoder, uncached, pulls, reports_cache, capacity_tokens, order })
}

pub(super) fn open_request(open: &OpenRequest) -> wire::OpenRequest {
    wire::OpenRequest { booking: Some(booking(&open.booking)), age_us: open.age_us, followed: open.is_followed }
}

pub(super) fn read_open_request(open: wire::OpenRequest) -> Option<OpenRequest> {
    Some(OpenRequest { booking: read_booking(open.booking?)?, age_us: open.age_us, is_followed: open.followed })
}

pub(super) fn progress(request: RequestId, progress: &Progress) -> wire::Progress {
    let mut message = wire::Progress { id: Some(id(request)), ..wire::Progress::default() };
    let kind = match *progress {
        Progress::Tokenized(ref all) => {
            message.marks = Some(marks(all));
            Kind::Tokenized
        }
        Progress::Deferred(Deferral { deadline_us, remaining_tokens, unsent_tokens, repeated_tokens }) => {
            message.deferral = Some(wire::Deferral { deadline_us, remaining_tokens, unsent_tokens, repeated_tokens });
            Kind::Deferred
        }
        Progress::Released => Kind::Released,
        Progress::Followed => Kind::Followed,
        Progress::Unfollowed => Kind::Unfollowed,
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
        Kind::Tokenized => Progress::Tokenized(read_marks(message.marks?)),
        Kind::Deferred => {
            let wire::Deferral { deadline_us, remaining_tokens, unsent_tokens, repeated_tokens } = message.deferral?;
            Progress::Deferred(Deferral { deadline_us, remaining_tokens, unsent_tokens, repeated_tokens })
        }
        Kind::Released => Progress::Released,
        Kind::Followed => Progress::Followed,
        Kind::Unfollowed => Progress::Unfollowed,
        Kind::FirstToken => Progress::FirstToken,
        Kind::Rejected => Progress::Rejected,
        Kind::Failed => Progress::Failed,
        Kind::Ended => Progress::Ended,
    };
    Some((read_id(message.id?), progress))
}

pub(super) fn history(engine: &str, history: &History) -> wire::History {
    let History { sent_tokens, sent_uncached, pace_weight, pace_product } = *history;
    wire::History { engine: engine.to_owned(), sent_tokens, sent_uncached, pace_weight, pace_product }
}

pub(super) fn read_history(history: wire::History) -> (Arc<str>, History) {
    let wire::History { engine, sent_tokens, sent_uncached, pace_weight, pace_product } = history;
    (engine.into(), History { sent_tokens, sent_uncached, pace_weight, pace_product })
}

fn id(RequestId { origin, number }: RequestId) -> wire::RequestId {
    wire::RequestId { origin, number }
}

fn read_id(wire::RequestId { origin, number }: wire::RequestId) -> RequestId {
    RequestId { origin, number }
}

fn marks(marks: &[Mark]) -> wire::Marks {
    let (tokens, hashes) = marks.iter().map(|mark| (mark.tokens, mark.hash)).unzip();
    wire::Marks { tokens, hashes }
}

fn read_marks(marks: wire::Marks) -> Arc<[Mark]> {
    marks.tokens.into_iter().zip(marks.hashes).map(|(tokens, hash)| Mark { tokens, hash }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_what_was_written() {
        let id = RequestId { origin: 1, number: 2 };
        let marks = Mark::of_blocks(&[7, 8], 16);
        for mark_kind in [MarkKind::Digests, MarkKind::FirstBlocks, MarkKind::AllBlocks] {
            let request = Request {
                id,
                tokens: 3,
                marks: marks.clone(),
                mark_kind,
                adapter: "a".into(),
                conversation: 4,
                preamble_tokens: 2,
                claim: Claim {
                    outline: marks.clone(),
                    tokens: 1,
                    digest: 2,
                    pool: 3,
                    client: 4,
                    priority: 5,
                    may_wait: true,
                    waited_us: 6,
                },
            };
            let engine = "e".into();
            let claim = request.claim.clone();
            let one = Place { engine, capacity: 1, claim, request: id, since_us: 2, active_us: 3, recurs: true };
            assert_eq!(read_place(9, place(9, &one)), Some(one));
            let engine = "e".into();
            let decoder = Some("d".into());
            let booking = Booking {
                request,
                engine,
                decoder,
                uncached: 5,
                pulls: true,
                reports_cache: true,
                capacity_tokens: 6,
                order: Order::Held,
            };
            let open = OpenRequest { booking, age_us: 9, is_followed: true };
            assert_eq!(read_open_request(open_request(&open)), Some(open));
        }
        for role in [Role::Both, Role::Prefill, Role::Decode] {
            let one = Candidate {
                engine: "e".into(),
                role,
                reports_cache: true,
                cached_tokens: 1,
                load_tokens: 2,
                pull: Pull { tokens: 5, time_us: 6 },
                slots: Slots { count: 4, has_previous_turn: true, must_load_model: false },
                capacity_tokens: 3,
                order: Order::Priority,
            };
            assert_eq!(read_candidate(candidate(&one)), one);
        }
        use Progress::*;
        let deferral = Deferral { deadline_us: 1, remaining_tokens: 2, unsent_tokens: 3, repeated_tokens: 4 };
        for one in
            [Tokenized(marks), Deferred(deferral), Released, Followed, Unfollowed, FirstToken, Rejected, Failed, Ended]
        {
            assert_eq!(read_progress(progress(id, &one)), Some((id, one)));
        }
        let one = Choice { engine: 1, prefill: Some(0), uncached: 2, pulls: true, waited_us: 3 };
        assert_eq!(read_choice(&choice(one), Some), Some(one));
        assert_eq!(read_choice(&choice(one), |at| [5].get(at).copied()), None, "a position that wasn't sent");
    }
}
