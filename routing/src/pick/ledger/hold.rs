//! Decides whether a request waits. There are three reasons: see [`Obstacle`] and docs/queue-requests.md.

use crate::pick::admission::{self, ReplicaState};
use crate::pick::input::{Candidate, Claim, Order, Request, Role};
use crate::pick::ledger::{Choice, Decision, Ledger};
use crate::pick::order::{LOOKAHEAD_TOKENS, deadline_us};
use crate::pick::queue::{Obstacle, Wait, Waiting};
use std::borrow::Cow;

/// Time until the next poll for each position in the queue, unless the queue is known to move faster.
const POSITION_US: u64 = 100_000;
/// Factor by which the windows may be exceeded before any key has a backlog, since a brief queue needs no order.
const BURST_TOLERANCE: f64 = 1.25;
/// Replicas that keep room for interactive keys, as a multiple of the replicas that these keys use.
const RESERVE_FACTOR: f64 = 1.5;
/// Prompts that a prefill replica gets at once while it reports a queue, and otherwise.
const BUSY_PREFILL_PROMPTS: usize = 8;
const MAX_PREFILL_PROMPTS: usize = 64;

/// A request that is being decided.
struct Poll<'a> {
    now_us: u64,
    request: Request,
    /// The candidates that the rules have left, and their positions among all candidates.
    candidates: Cow<'a, [Candidate]>,
    positions: Vec<usize>,
    /// Key of the ledger's state for these candidates.
    pool: u64,
    entry: Waiting,
}

/// A reason to wait, and the microseconds until it is to be checked again.
type Hold = (Obstacle, u64);

impl Poll<'_> {
    /// Keeps the preferred candidates, and those with a longer match, to which a conversation may return.
    fn prefer(&mut self, is_preferred: impl Fn(usize) -> bool) {
        let cached: Vec<u32> = self.candidates.iter().map(|candidate| candidate.cached_tokens).collect();
        let on_preferred = (0..cached.len()).filter(|at| is_preferred(*at)).map(|at| cached[at]).max();
        self.keep(|at| is_preferred(at) || Some(cached[at]) > on_preferred);
    }

    /// Keeps the prefill replicas, and the other candidates at the positions for which `is_allowed` returns true.
    fn keep(&mut self, is_allowed: impl Fn(usize) -> bool) {
        let is_kept = |at: &usize| self.candidates[*at].role == Role::Prefill || is_allowed(*at);
        let kept: Vec<usize> = (0..self.candidates.len()).filter(is_kept).collect();
        self.positions = kept.iter().map(|at| self.positions[*at]).collect();
        self.candidates = kept.iter().map(|at| self.candidates[*at].clone()).collect();
    }
}

impl Ledger {
    /// Like [`Ledger::choose`], unless holding the request helps other requests.
    ///
    /// # Errors
    /// The request must wait.
    pub fn admit(
        &mut self,
        now_us: u64,
        request: &Request,
        candidates: &[Candidate],
        is_cached: impl Fn(&str, &str, u64) -> bool,
    ) -> Result<Option<Choice>, Wait> {
        if !request.claim.may_wait {
            return Ok(self.choose(now_us, request, candidates, is_cached));
        }
        let mut poll = self.begin_poll(now_us, request, candidates);
        match self.decide_or_hold(&mut poll, is_cached) {
            Ok(decision) => {
                let choice =
                    decision.and_then(|decision| self.propose(now_us, &poll.request, &poll.candidates, &decision));
                Ok(choice.map(|choice| Choice {
                    replica: poll.positions[choice.replica],
                    prefill: choice.prefill.map(|at| poll.positions[at]),
                    ..choice
                }))
            }
            Err((obstacle, retry_us)) => {
                let pool = self.pool(poll.pool);
                if poll.request.claim.waited_us == 0 {
                    pool.arrivals.add(now_us, 1.0);
                }
                match obstacle {
                    Obstacle::Backlog => pool.keys.wait(now_us, request.claim.client, poll.entry.own_ahead),
                    Obstacle::Cache => self.reservations.keep_protecting(now_us, request.claim.pool),
                    Obstacle::Prefill { .. } => {}
                }
                poll.entry.obstacle = obstacle;
                Err(self.queue.insert(now_us, poll.entry, retry_us))
            }
        }
    }

    fn begin_poll<'a>(&mut self, now_us: u64, request: &Request, candidates: &'a [Candidate]) -> Poll<'a> {
        let claim = Claim { waited_us: self.queue.remove(now_us, &request.claim), ..request.claim.clone() };
        let pool = self.pool_of(candidates.first().map(|first| &*first.replica));
        let cached_tokens = candidates.iter().map(|candidate| candidate.cached_tokens).max().unwrap_or(0);
        let uncached = request.tokens.saturating_sub(cached_tokens);
        let deadline_us = deadline_us(claim.arrived_us(now_us), uncached, self.typical_token_time(now_us, pool));
        Poll {
            now_us,
            entry: Waiting::new(now_us, &claim, candidates, deadline_us),
            request: Request { claim, ..request.clone() },
            candidates: candidates.into(),
            positions: (0..candidates.len()).collect(),
            pool,
        }
    }

    fn decide_or_hold(
        &mut self,
        poll: &mut Poll<'_>,
        is_cached: impl Fn(&str, &str, u64) -> bool,
    ) -> Result<Option<Decision>, Hold> {
        let now_us = poll.now_us;
        if self.reservations.are_protected(now_us, &poll.request.claim) {
            self.check_caches(poll)?;
        }
        let ahead = self.ahead(poll, |rival| rival.wants_replica(now_us)).len();
        if self.is_shared(now_us, poll.pool, &poll.request.claim) {
            self.check_backlog(poll, ahead)?;
        }
        let mut terms = self.terms(now_us, &poll.request, &poll.candidates, is_cached);
        for rival in self.queue.of_pool(poll.request.claim.pool).filter(|rival| rival.wants_replica(now_us)) {
            let Obstacle::Prefill { replica, tokens } = &rival.obstacle else { continue };
            let Some(at) = poll.candidates.iter().position(|candidate| candidate.replica == *replica) else { continue };
            terms[at].add_waiting(*tokens, rival.precedes(&poll.entry));
        }
        let Some(decision) = self.decide(&poll.request, &poll.candidates, terms) else { return Ok(None) };
        self.check_prefills(poll, &decision)?;
        Ok(Some(decision))
    }

    /// Ranks a request among its rivals, and returns the rivals that are ahead, in no order.
    fn ahead(&self, poll: &mut Poll<'_>, is_rival: impl Fn(&Waiting) -> bool) -> Vec<&Waiting> {
        let claim = &poll.request.claim;
        let used = self.pools.get(&poll.pool).map_or(0.0, |pool| pool.keys.used_requests(poll.now_us, claim.client));
        let shares_replica = |rival: &Waiting| rival.replicas & poll.entry.replicas != 0;
        let mut rivals: Vec<&Waiting> =
            self.queue.of_pool(claim.pool).filter(|rival| shares_replica(rival) && is_rival(rival)).collect();
        poll.entry.rank(&rivals, used, claim.weight);
        rivals.retain(|rival| rival.precedes(&poll.entry));
        rivals
    }

    /// Keeps the candidates on which the request evicts no live conversation.
    fn check_caches(&self, poll: &mut Poll<'_>) -> Result<(), Hold> {
        let ahead: Vec<f64> = self.ahead(poll, |rival| rival.need > 0.0).iter().map(|rival| rival.need).collect();
        let retry_us = POSITION_US * (1 + ahead.len() as u64);
        let state = |candidate: &Candidate| match self.replicas.get(&candidate.replica) {
            Some(replica) => ReplicaState {
                cached_tokens: replica.with_sent_prefixes(&poll.request, candidate.cached_tokens),
                is_idle: replica.is_idle(poll.now_us),
            },
            None => ReplicaState { cached_tokens: candidate.cached_tokens, is_idle: false },
        };
        let claim = &poll.request.claim;
        let Some(verdict) = admission::judge(poll.now_us, &self.reservations, claim, &poll.candidates, ahead, state)
        else {
            return Ok(());
        };
        poll.entry.need = verdict.need;
        if verdict.allowed.is_empty() {
            return Err((Obstacle::Cache, retry_us));
        }
        poll.keep(|at| verdict.allowed.contains(&at));
        Ok(())
    }

    /// Holds a request unless the replicas can soon start it and the requests ahead of it. A replica's own queue can't be
    /// reordered, so a backlog must wait here before a second key arrives.
    fn check_backlog(&self, poll: &mut Poll<'_>, ahead: usize) -> Result<(), Hold> {
        let Some(pool) = self.pools.get(&poll.pool) else { return Ok(()) };
        let now_us = poll.now_us;
        let key = poll.request.claim.client;
        let reserved = reserved_replicas(&poll.candidates, pool.keys.interactive_share);
        if ahead == 0 && pool.keys.passes_backlogs(now_us, key) {
            poll.prefer(|at| reserved.contains(&at));
            return Ok(());
        }
        let typical = pool.statistics.typical(now_us);
        let is_saturated = pool.keys.has_any_backlog(now_us);
        let tolerance = if is_saturated { 1.0 } else { BURST_TOLERANCE };
        let mut free = Vec::new();
        let mut is_replica_short_of_work = false;
        let mut rate = 0.0;
        for (at, candidate) in poll.candidates.iter().enumerate() {
            if candidate.role == Role::Prefill {
                free.push(0.0);
                continue;
            }
            let Some(capacity) = self.replicas.get(&candidate.replica).map(|replica| &replica.capacity) else {
                return Ok(());
            };
            let mut window = tolerance * capacity.window(now_us, candidate.slots.count);
            if reserved.contains(&at) && pool.keys.has_backlog(now_us, key) {
                let uncached = poll.request.tokens.saturating_sub(candidate.cached_tokens);
                let has_room =
                    capacity.own_answers() == 0.0 || capacity.is_within_target(now_us, uncached.into(), &typical);
                window = window.min(capacity.own_answers() + f64::from(has_room));
            }
            free.push((window - capacity.own_answers()).ceil().max(0.0));
            // The requests ahead may be unable to use this replica.
            is_replica_short_of_work |= capacity.own_answers() < window / 2.0;
            rate += capacity.request_rate(now_us);
        }
        let free_answers = if is_replica_short_of_work { f64::INFINITY } else { free.iter().sum() };
        let missing = ahead as f64 + 1.0 - free_answers.min(self.free_prefills(poll));
        if missing > 0.0 {
            let position_us = (1e6 / rate).min(POSITION_US as f64);
            return Err((Obstacle::Backlog, (missing * position_us / 2.0) as u64));
        }
        if is_saturated {
            poll.prefer(|at| free[at] > 0.0);
        }
        Ok(())
    }

    /// The prompts that the prefill replicas can soon start; infinite if the pool has none.
    fn free_prefills(&self, poll: &Poll<'_>) -> f64 {
        let prefilling = poll.candidates.iter().filter(|candidate| candidate.role == Role::Prefill);
        let free = prefilling.filter_map(|candidate| self.replicas.get(&candidate.replica)).map(|replica| {
            let limit =
                if replica.capacity.is_limited(poll.now_us) { BUSY_PREFILL_PROMPTS } else { MAX_PREFILL_PROMPTS };
            limit.saturating_sub(replica.unanswered_prompts()) as f64
        });
        free.reduce(|sum, free| sum + free).unwrap_or(f64::INFINITY)
    }

    /// Holds a long prompt until its replica is about to run out of prompts, or until its deadline.
    fn check_prefills(&mut self, poll: &Poll<'_>, decision: &Decision) -> Result<(), Hold> {
        let now_us = poll.now_us;
        let Choice { replica, prefill, uncached, pulls, .. } = decision.choice;
        let candidate = &poll.candidates[replica];
        let excess = decision.terms[replica].queued - f64::from(LOOKAHEAD_TOKENS);
        let is_long = uncached > LOOKAHEAD_TOKENS && prefill.is_none() && !pulls;
        let may_yield =
            now_us < poll.entry.deadline_us && !self.has_precedence(now_us, &candidate.replica, &poll.request.claim);
        if candidate.order == Order::Unchanged || !is_long || !may_yield || excess <= 0.0 {
            return Ok(());
        }
        // With a guessed time per token, the replica could be idle while prompts are held.
        let is_measured = self.replica(&candidate.replica).token_time.is_measured(now_us);
        if !is_measured || !self.would_yielding_help(now_us, &candidate.replica, uncached) {
            return Ok(());
        }
        let retry_us = (excess * self.typical_token_time(now_us, poll.pool) / 2.0) as u64;
        let obstacle = Obstacle::Prefill { replica: candidate.replica.clone(), tokens: uncached.into() };
        Err((obstacle, retry_us.min(2 * POSITION_US)))
    }
}

/// Positions of the replicas on which backlogs leave room for the keys that use this share of the pool. All other replicas
/// keep their full throughput.
fn reserved_replicas(candidates: &[Candidate], interactive_share: Option<f64>) -> Vec<usize> {
    let Some(share) = interactive_share else { return Vec::new() };
    let mut positions: Vec<usize> = (0..candidates.len()).filter(|at| candidates[*at].role != Role::Prefill).collect();
    let count = (RESERVE_FACTOR * share * positions.len() as f64).ceil() as usize;
    positions.sort_unstable_by_key(|at| &candidates[*at].replica);
    positions.truncate(count.min(positions.len() / 2));
    positions
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pick::tests::Fleet;
    use crate::pick::{LoadReport, Progress, RequestId};

    /// Offers 100 requests of one key, and returns how many are sent.
    fn burst(ledger: &mut Ledger, origin: u64, candidates: &[Candidate], has_rivals: bool) -> usize {
        let mut sent = 0;
        for number in 1..=100 {
            let claim = Claim { digest: 100 * origin + number, may_wait: true, has_rivals, ..Claim::default() };
            let request = Request { id: RequestId { origin, number }, tokens: 1_000, claim, ..Request::default() };
            let Ok(choice) = ledger.admit(1, &request, candidates, |_, _, _| false) else { continue };
            ledger.assign(1, choice.unwrap().assignment(&request, candidates).unwrap());
            ledger.update(1, request.id, &Progress::Tracked);
            sent += 1;
        }
        sent
    }

    /// A ledger whose replicas each run ten requests, and have a queue.
    fn saturated(replicas: &[Candidate]) -> Ledger {
        let mut ledger = Ledger::default();
        let report = LoadReport { reported_us: 1, waiting_requests: 11, running_requests: 10, running_tokens: 0.0 };
        for candidate in replicas {
            ledger.report(&candidate.replica, report);
        }
        ledger
    }

    #[test]
    fn a_backlog_waits_only_beside_rivals_and_only_for_its_own_replicas() {
        let replicas = Fleet::new(2).candidates(&[]);
        assert_eq!(burst(&mut saturated(&replicas), 0, &replicas, false), 100);
        let ledger = &mut saturated(&replicas);
        assert_eq!([burst(ledger, 0, &replicas[..1], true), burst(ledger, 1, &replicas[1..], true)], [14, 11]);
    }

    #[test]
    fn slots_and_prefill_replicas_limit_a_backlog() {
        let mut replicas = Fleet::new(2).candidates(&[]);
        replicas[0].slots.count = 4;
        assert_eq!(burst(&mut saturated(&replicas), 0, &replicas[..1], true), 7);
        assert_eq!(burst(&mut Ledger::default(), 0, &replicas[..1], true), 12, "the slots may be a guess");
        replicas[0].role = Role::Prefill;
        replicas[1].role = Role::Decode;
        assert_eq!(burst(&mut saturated(&replicas), 0, &replicas, true), BUSY_PREFILL_PROMPTS);
    }
}
