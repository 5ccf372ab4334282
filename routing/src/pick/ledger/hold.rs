//! Decides whether a request waits in the queue. See docs/contributing/router-design.md.
//!
//! Each [`Obstacle`] has one check, which can hold the request or narrow its candidates. The checks run in this order:
//! `check_caches`, `check_backlog`, and after the choice `check_prefills`. A held request is checked again at each
//! *poll* of its origin.

use crate::pick::admission::{self, ReplicaState};
use crate::pick::input::{Candidate, Claim, Order, Request, Role};
use crate::pick::ledger::choice::{Choice, Decision};
use crate::pick::ledger::{Ledger, PoolWork};
use crate::pick::order::{LOOKAHEAD_TOKENS, deadline_us};
use crate::pick::queue::{Obstacle, Wait, Waiting};
use crate::pick::replica::ReplicaWork;
use std::borrow::Cow;

/// Time until the next poll for each position in the queue, unless the queue is known to move faster.
const POSITION_US: u64 = 100_000;
/// Longest time until the second poll of a request in a backlog.
const FIRST_RETRY_US: u64 = 250_000;
/// Factor by which the replicas' windows may be exceeded until some key has a backlog. A brief burst needn't be
/// ordered.
const BURST_TOLERANCE: f64 = 1.25;
/// Number of replicas that keep room for interactive keys, as a multiple of the replicas that those keys would fill.
const RESERVE_FACTOR: f64 = 1.5;
/// Maximum number of unanswered prompts on a prefill replica that reports a queue, and on one that doesn't.
const BUSY_PREFILL_PROMPTS: usize = 8;
const MAX_PREFILL_PROMPTS: usize = 64;

/// One check of whether a request must wait.
struct Poll<'a> {
    now_us: u64,
    request: Request,
    /// The candidates that the checks so far have left.
    candidates: Cow<'a, [Candidate]>,
    /// The position of each remaining candidate among the original candidates.
    positions: Vec<usize>,
    /// Hash of the candidates' pool.
    pool: u64,
    /// The entry that the request gets in the queue if it must wait.
    entry: Waiting,
}

/// The result of a check that holds a request.
struct Hold {
    obstacle: Obstacle,
    /// Time until the request should be checked again.
    retry_us: u64,
}

/// How many more requests the candidates can start soon.
struct FreeWindows {
    /// The free part of each candidate's window; 0 for prefill replicas.
    answers: Vec<f64>,
    /// True if the window of some candidate is less than half full.
    is_any_short_of_work: bool,
    /// Requests per second that the candidates have recently received.
    request_rate: f64,
}

impl Poll<'_> {
    /// Keeps the preferred candidates. Also keeps any candidate with a longer match than all of those, so that a
    /// conversation can return to its replica.
    fn prefer(&mut self, is_preferred: impl Fn(usize) -> bool) {
        let cached_tokens: Vec<u32> = self.candidates.iter().map(|candidate| candidate.cached_tokens).collect();
        let preferred = (0..cached_tokens.len()).filter(|position| is_preferred(*position));
        let Some(longest_preferred) = preferred.map(|position| cached_tokens[position]).max() else { return };
        self.keep(|position| is_preferred(position) || cached_tokens[position] > longest_preferred);
    }

    /// Keeps the prefill replicas, and the other candidates at the positions for which `is_allowed` returns true.
    fn keep(&mut self, is_allowed: impl Fn(usize) -> bool) {
        let mut candidates = Vec::new();
        let mut positions = Vec::new();
        for (position, candidate) in self.candidates.iter().enumerate() {
            if candidate.role == Role::Prefill || is_allowed(position) {
                candidates.push(candidate.clone());
                positions.push(self.positions[position]);
            }
        }
        self.candidates = candidates.into();
        self.positions = positions;
    }

    /// Converts a choice among the remaining candidates to a choice among the original candidates.
    fn with_original_positions(&self, choice: Choice) -> Choice {
        let replica = self.positions[choice.replica];
        let prefill = choice.prefill.map(|position| self.positions[position]);
        Choice { replica, prefill, ..choice }
    }
}

impl Ledger {
    /// Like [`Ledger::choose`], but holds the request if that helps other requests.
    ///
    /// # Errors
    /// The request must wait, and has a position in the queue. Call this method again after [`Wait::retry_us`].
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
        let decision = match self.decide_or_hold(&mut poll, is_cached) {
            Ok(Some(decision)) => decision,
            Ok(None) => return Ok(None),
            Err(hold) => return Err(self.enqueue(poll, hold)),
        };
        let choice = self.propose(now_us, &poll.request, &poll.candidates, &decision);
        Ok(choice.map(|choice| poll.with_original_positions(choice)))
    }

    /// Takes a request out of the queue, if it is there, and prepares its checks.
    fn begin_poll<'a>(&mut self, now_us: u64, request: &Request, candidates: &'a [Candidate]) -> Poll<'a> {
        self.reservations.record_check(now_us, request.claim.pool);
        let waited_us = self.queue.remove(now_us, &request.claim);
        let claim = Claim { waited_us, ..request.claim.clone() };
        let pool = self.pool_of_candidates(candidates);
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

    /// Puts a held request into the queue.
    fn enqueue(&mut self, poll: Poll<'_>, hold: Hold) -> Wait {
        let Poll { now_us, request, pool, mut entry, .. } = poll;
        let pool = self.pool(pool);
        if request.claim.waited_us == 0 {
            pool.arrivals.add(now_us, 1.0);
        }
        if matches!(hold.obstacle, Obstacle::Backlog | Obstacle::PrefillBacklog) {
            pool.keys.wait(now_us, request.claim.client, entry.own_ahead);
        }
        entry.obstacle = hold.obstacle;
        self.queue.insert(now_us, entry, hold.retry_us)
    }

    /// Runs the three checks. Returns `Ok(None)` if no candidate generates answers.
    fn decide_or_hold(
        &mut self,
        poll: &mut Poll<'_>,
        is_cached: impl Fn(&str, &str, u64) -> bool,
    ) -> Result<Option<Decision>, Hold> {
        let now_us = poll.now_us;
        if self.reservations.are_protected(now_us, &poll.request.claim) {
            self.check_caches(poll)?;
        }
        let ahead = self.rank(poll, |rival| rival.wants_replica(now_us));
        if self.is_shared(now_us, poll.pool, &poll.request.claim) {
            self.check_backlog(poll, ahead)?;
        }

        self.advance_candidates(now_us, &poll.candidates, is_cached);
        let mut terms = self.terms(now_us, &poll.request, &poll.candidates);
        // The long prompts that are held for a candidate count as part of its queue.
        let mut held_tokens_ahead = vec![0.0; terms.len()];
        for rival in self.queue.of_pool(poll.request.claim.pool) {
            if rival.wants_replica(now_us)
                && let Obstacle::Prefill { replica, tokens } = &rival.obstacle
                && let Some(position) = poll.candidates.iter().position(|candidate| candidate.replica == *replica)
            {
                let is_ahead = rival.precedes(&poll.entry);
                terms[position].add_waiting(*tokens, is_ahead);
                if is_ahead {
                    held_tokens_ahead[position] += tokens;
                }
            }
        }
        let Some(decision) = self.decide(&poll.request, &poll.candidates, terms) else { return Ok(None) };
        self.check_prefills(poll, &decision, held_tokens_ahead[decision.choice.replica])?;
        Ok(Some(decision))
    }

    /// Ranks a request among its rivals, and returns the rivals that are ahead of it, in no particular order. A rival
    /// is a waiting request of the same pool for which `is_rival` returns true.
    fn rank(&self, poll: &mut Poll<'_>, is_rival: impl Fn(&Waiting) -> bool) -> Vec<&Waiting> {
        let claim = &poll.request.claim;
        let mut rivals: Vec<&Waiting> = self.queue.of_pool(claim.pool).filter(|waiting| is_rival(waiting)).collect();
        let used = self.pools.get(&poll.pool).map_or(0.0, |pool| pool.keys.used_requests(poll.now_us, claim.client));
        poll.entry.rank(&rivals, &poll.candidates, used, claim.weight);
        rivals.retain(|rival| rival.precedes(&poll.entry));
        rivals
    }

    /// Keeps the candidates on which the request evicts no live conversation, and holds the request if there is none.
    fn check_caches(&self, poll: &mut Poll<'_>) -> Result<(), Hold> {
        let mut ahead = self.rank(poll, |rival| rival.need > 0.0);
        poll.entry.keep_closest_rivals(&mut ahead, poll.candidates.iter());
        let retry_us = POSITION_US * (1 + ahead.len() as u64);
        let needs_ahead = ahead.iter().map(|rival| rival.need).collect();
        let typical = self.pools.get(&poll.pool).map(|pool| pool.statistics.typical(poll.now_us));
        let is_mostly_idle = |replica: &ReplicaWork| {
            typical.as_ref().is_some_and(|typical| replica.capacity.is_mostly_idle(poll.now_us, typical))
        };
        let state = |candidate: &Candidate| match self.replicas.get(&candidate.replica) {
            Some(replica) => ReplicaState {
                cached_tokens: replica.sent_prefixes.extend_match(&poll.request, candidate.cached_tokens),
                is_idle: replica.is_idle(poll.now_us) || is_mostly_idle(replica),
            },
            None => ReplicaState { cached_tokens: candidate.cached_tokens, is_idle: false },
        };
        let claim = &poll.request.claim;
        let verdict = admission::judge(poll.now_us, &self.reservations, claim, &poll.candidates, needs_ahead, state);
        let Some(verdict) = verdict else { return Ok(()) };
        poll.entry.need = verdict.need;
        if verdict.allowed.is_empty() {
            return Err(Hold { obstacle: Obstacle::Cache, retry_us });
        }
        poll.keep(|position| verdict.allowed.contains(&position));
        Ok(())
    }

    /// Holds a request unless the replicas can soon start both the request and its rivals `ahead`. An engine's own
    /// queue can't be reordered, so a backlog must wait here even before a second key arrives.
    fn check_backlog(&self, poll: &mut Poll<'_>, mut ahead: Vec<&Waiting>) -> Result<(), Hold> {
        let Some(pool) = self.pools.get(&poll.pool) else { return Ok(()) };
        let reserved = reserved_replicas(&poll.candidates, pool.keys.reserved_share());
        let Some(free) = self.free_windows(poll, pool, &reserved) else { return Ok(()) };
        let is_all_full = free.answers.iter().all(|answers| *answers == 0.0);
        let usable = poll.candidates.iter().zip(&free.answers).filter(|(_, answers)| is_all_full || **answers > 0.0);
        poll.entry.keep_closest_rivals(&mut ahead, usable.map(|(candidate, _)| candidate));
        if ahead.is_empty() && pool.keys.passes_backlogs(poll.now_us, poll.request.claim.client) {
            poll.prefer(|position| reserved.contains(&position));
            return Ok(());
        }
        // A replica that is short of work takes any request, because the requests ahead may poll too late for it.
        let free_answers = if free.is_any_short_of_work { f64::INFINITY } else { free.answers.iter().sum() };
        let free_prefills = self.free_prefills(poll);
        let missing_places = ahead.len() as f64 + 1.0 - free_answers.min(free_prefills);
        if missing_places > 0.0 {
            // The next poll is due after half of the expected wait.
            let position_us = (1e6 / free.request_rate).min(POSITION_US as f64);
            let half_wait_us = (missing_places * position_us / 2.0) as u64;
            // At the start of a burst, the rate doesn't show yet how fast the queue moves.
            let retry_us = half_wait_us.min(poll.request.claim.waited_us.saturating_add(FIRST_RETRY_US));
            // Prompts that wait for their prefill also fill the windows of the decode replicas.
            let obstacle = if free_prefills <= free_answers { Obstacle::PrefillBacklog } else { Obstacle::Backlog };
            return Err(Hold { obstacle, retry_us });
        }
        if pool.keys.has_any_backlog(poll.now_us) {
            poll.prefer(|position| free.answers[position] > 0.0);
        }
        Ok(())
    }

    /// The window of each candidate; `None` if the ledger doesn't know some candidate yet. A replica that shows no
    /// limit is assumed to have the largest window of the others, and has no limit only if they have none.
    fn windows(&self, poll: &Poll<'_>) -> Option<Vec<f64>> {
        let mut known = Vec::new();
        let mut largest: Option<f64> = None;
        for candidate in poll.candidates.iter() {
            let replica = self.replicas.get(&candidate.replica)?;
            let window = replica.capacity.window(poll.now_us, candidate.slots.count, &replica.concurrency);
            if candidate.role != Role::Prefill && window > largest {
                largest = window;
            }
            known.push((replica, window));
        }
        let largest = largest.unwrap_or(f64::INFINITY);
        let mut windows = Vec::new();
        for (replica, window) in known {
            let assumed = || replica.capacity.window_around(poll.now_us, largest, &replica.concurrency);
            windows.push(window.unwrap_or_else(assumed));
        }
        Some(windows)
    }

    /// The free windows of the candidates; `None` if the ledger doesn't know some candidate yet. `reserved` has the
    /// positions of the candidates that keep room for interactive keys.
    fn free_windows(&self, poll: &Poll<'_>, pool: &PoolWork, reserved: &[usize]) -> Option<FreeWindows> {
        let windows = self.windows(poll)?;
        let now_us = poll.now_us;
        let typical = pool.statistics.typical(now_us);
        let tolerance = if pool.keys.has_any_backlog(now_us) { 1.0 } else { BURST_TOLERANCE };
        let is_part_of_backlog = pool.keys.has_backlog(now_us, poll.request.claim.client);
        let mut free = FreeWindows { answers: Vec::new(), is_any_short_of_work: false, request_rate: 0.0 };
        for (position, candidate) in poll.candidates.iter().enumerate() {
            if candidate.role == Role::Prefill {
                free.answers.push(0.0);
                continue;
            }
            let capacity = &self.replicas.get(&candidate.replica)?.capacity;
            let in_flight = capacity.routed_answers();
            let mut window = tolerance * windows[position];
            // A reserved replica takes one request of a backlog at a time, and only while its tokens stay fast.
            if is_part_of_backlog && reserved.contains(&position) && !capacity.has_partial_metrics(now_us) {
                let uncached = poll.request.tokens.saturating_sub(candidate.cached_tokens);
                let has_room = in_flight == 0.0 || capacity.is_within_target(now_us, uncached.into(), &typical);
                window = window.min(if has_room { in_flight + 1.0 } else { in_flight });
            }
            free.answers.push((window - in_flight).ceil().max(0.0));
            free.is_any_short_of_work |= in_flight < window / 2.0;
            free.request_rate += capacity.request_rate(now_us);
        }
        Some(free)
    }

    /// Number of further prompts that the prefill replicas can start soon; infinite if no candidate is a known prefill
    /// replica.
    fn free_prefills(&self, poll: &Poll<'_>) -> f64 {
        let mut has_prefill_replica = false;
        let mut free_prompts = 0;
        for candidate in poll.candidates.iter().filter(|candidate| candidate.role == Role::Prefill) {
            let Some(replica) = self.replicas.get(&candidate.replica) else { continue };
            let is_busy = replica.capacity.was_last_limited();
            let limit = if is_busy { BUSY_PREFILL_PROMPTS } else { MAX_PREFILL_PROMPTS };
            has_prefill_replica = true;
            free_prompts += limit.saturating_sub(replica.unanswered_prompts().count());
        }
        if has_prefill_replica { free_prompts as f64 } else { f64::INFINITY }
    }

    /// Holds a long prompt until its replica is about to run out of prompts, or until its deadline. `held_tokens_ahead`
    /// are the tokens of the prompts that are held for that replica, and precede the request.
    fn check_prefills(&mut self, poll: &Poll<'_>, decision: &Decision, held_tokens_ahead: f64) -> Result<(), Hold> {
        let now_us = poll.now_us;
        let choice = decision.choice;
        let chosen = &poll.candidates[choice.replica];
        let typical = self.pool(poll.pool).statistics.typical(now_us);
        let proven_tokens = self.replica(&chosen.replica).proven_queued_tokens(now_us, &typical) + held_tokens_ahead;
        let excess_tokens = decision.terms[choice.replica].queued.min(proven_tokens) - f64::from(LOOKAHEAD_TOKENS);
        let has_enough_work = excess_tokens > 0.0;
        let is_long_local_prefill = choice.uncached > LOOKAHEAD_TOKENS && choice.prefill.is_none() && !choice.pulls;
        let is_due = now_us >= poll.entry.deadline_us;
        let may_yield = !is_due && !self.has_precedence(now_us, &chosen.replica, &poll.request.claim);
        if chosen.order == Order::Unchanged || !has_enough_work || !is_long_local_prefill || !may_yield {
            return Ok(());
        }
        // With a guessed time per token, the replica could run idle while prompts are held.
        let is_measured = self.replica(&chosen.replica).token_time.is_measured(now_us);
        if !is_measured || !self.would_yielding_help(now_us, &chosen.replica, choice.uncached) {
            return Ok(());
        }
        // The next poll is due after half of the expected wait.
        let retry_us = (excess_tokens * self.typical_token_time(now_us, poll.pool) / 2.0) as u64;
        let obstacle = Obstacle::Prefill { replica: chosen.replica.clone(), tokens: choice.uncached.into() };
        Err(Hold { obstacle, retry_us: retry_us.min(2 * POSITION_US) })
    }
}

/// Positions of the candidates on which backlogs leave room for the interactive keys, which use `interactive_share` of
/// the pool. These are at most half of the candidates, so the others keep their full throughput. All nodes reserve the
/// same replicas, because they are taken in the order of their names.
fn reserved_replicas(candidates: &[Candidate], interactive_share: Option<f64>) -> Vec<usize> {
    let Some(share) = interactive_share else { return Vec::new() };
    let generates_answers = |position: &usize| candidates[*position].role != Role::Prefill;
    let mut positions: Vec<usize> = (0..candidates.len()).filter(generates_answers).collect();
    let wanted = (RESERVE_FACTOR * share * positions.len() as f64).ceil() as usize;
    positions.sort_unstable_by_key(|position| &candidates[*position].replica);
    positions.truncate(wanted.min(positions.len() / 2));
    positions
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pick::tests::Fleet;
    use crate::pick::{LoadReport, Progress, RequestId};

    /// Offers 100 requests of one key, and returns how many are sent.
    fn burst(ledger: &mut Ledger, origin: u64, candidates: &[Candidate], has_rivals: bool) -> usize {
        burst_at(1, ledger, origin, candidates, has_rivals)
    }

    fn burst_at(now_us: u64, ledger: &mut Ledger, origin: u64, candidates: &[Candidate], has_rivals: bool) -> usize {
        let mut sent = 0;
        for number in 1..=100 {
            let claim = Claim { digest: 100 * origin + number, may_wait: true, has_rivals, ..Claim::default() };
            let request = Request { id: RequestId { origin, number }, tokens: 1_000, claim, ..Request::default() };
            let Ok(choice) = ledger.admit(now_us, &request, candidates, |_, _, _| false) else { continue };
            ledger.assign(now_us, choice.unwrap().assignment(&request, candidates).unwrap());
            ledger.update(now_us, request.id, &Progress::Tracked);
            sent += 1;
        }
        sent
    }

    /// A ledger whose replicas each run ten requests, and have a queue.
    fn saturated(replicas: &[Candidate]) -> Ledger {
        reporting(replicas, 10, 11)
    }

    /// A ledger whose replicas have all reported this load.
    fn reporting(replicas: &[Candidate], running_requests: u32, waiting_requests: u32) -> Ledger {
        let mut ledger = Ledger::default();
        let report = LoadReport { reported_us: 1, waiting_requests, running_requests, running_tokens: 0.0 };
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
        assert_eq!(burst(&mut reporting(&replicas, 4, 0), 0, &replicas[..1], true), 7);
        assert_eq!(burst(&mut reporting(&replicas, 20, 0), 0, &replicas[..1], true), 34, "the slots were a guess");
        assert_eq!(burst(&mut Ledger::default(), 0, &replicas[..1], true), 12, "the slots may be a guess");
        replicas[0].role = Role::Prefill;
        replicas[1].role = Role::Decode;
        assert_eq!(burst(&mut saturated(&replicas), 0, &replicas, true), BUSY_PREFILL_PROMPTS);
    }

    #[test]
    fn a_backlog_for_one_replica_does_not_delay_requests_for_the_others() {
        let replicas = Fleet::new(2).candidates(&[]);
        let ledger = &mut saturated(&replicas);
        burst(ledger, 0, &replicas[..1], true);
        assert_eq!(burst(ledger, 1, &replicas, true), 11);
    }

    #[test]
    fn a_replica_without_a_current_report_does_not_get_the_whole_backlog() {
        let replicas = Fleet::new(2).candidates(&[]);
        assert_eq!(burst_at(10_000_000, &mut saturated(&replicas), 0, &replicas[..1], true), 14);
        let ledger = &mut saturated(&replicas[..1]);
        ledger.set_pool(&replicas[1].replica, 0);
        assert!((22..60).contains(&burst(ledger, 0, &replicas, true)), "one replica has never reported");
    }

    #[test]
    fn a_guessed_limit_grows_with_the_streams() {
        let mut replicas = Fleet::new(1).candidates(&[]);
        replicas[0].slots.count = 1;
        let ledger = &mut Ledger::default();
        let sent = burst(ledger, 0, &replicas, true);
        for number in 1..=sent as u64 {
            ledger.update(1, RequestId { origin: 0, number }, &Progress::FirstToken);
        }
        assert!(burst_at(3_000_000, ledger, 1, &replicas, true) >= sent / 2);
    }

    #[test]
    fn the_backlog_of_another_client_widens_the_window() {
        let replicas = Fleet::new(1).candidates(&[]);
        let ledger = reporting(&replicas, 10, 11);
        let replica = &ledger.replicas[&replicas[0].replica];
        assert_eq!(replica.capacity.window(1, 0, &replica.concurrency), Some(10.0 + 1.0 + 10.0 * 21.0));
    }
}
