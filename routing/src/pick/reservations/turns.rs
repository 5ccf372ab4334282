//! Statistics of the turns of one pool's conversations. They decide when reservations are *protected*, which means that
//! other requests must wait instead of evicting them, and how long an idle conversation keeps its reservation.

use crate::pick::decaying::DecayingSum;
use crate::pick::reservations::{LOW_WATERMARK, PrefillRate, Reservation, Reuse};
use std::collections::VecDeque;

/// Bounds of the idle time after which a conversation loses its reservation.
const MIN_IDLE_US: u64 = 3_000_000;
const MAX_IDLE_US: u64 = 60_000_000;
/// Upper bound of that idle time for a conversation that may never have another turn.
const FIRST_IDLE_US: u64 = 10_000_000;
/// Number of pauses between turns that are remembered, and the number that is needed to estimate a quantile.
const PAUSES: usize = 256;
const MIN_PAUSES: usize = 16;
/// Quantile of the remembered pauses. A conversation that is idle for longer loses its reservation.
const IDLE_QUANTILE: f64 = 0.98;
/// If more than this share of the later turns end their conversation, the clients are not agents. Reserving capacity
/// for further turns then costs more than it saves.
const MAX_ENDED_SHARE: f64 = 0.25;
/// Number of first turns that are assumed to have had a second turn, before any is observed.
const PRIOR_RETURNS: f64 = 2.0;
/// The protection starts only if evictions cause this share of all uncached tokens, and affect this many turns.
const MIN_LOST_SHARE: f64 = 0.3;
const MIN_LOST_TURNS: f64 = 4.0;
/// The protection starts only if turns could reuse this many tokens for each new token. It leaves replicas partly idle,
/// which short conversations don't repay.
const MIN_REUSE_FACTOR: f64 = 3.0;
/// The protection starts only if prefills take this share of the replicas' time, and lasts only while they would take
/// it without the reused tokens. Below it, computing a turn again costs less than waiting.
const BUSY_PREFILL_SHARE: f64 = 0.6;
/// How long the protection lasts after the latest evidence of its cause.
const PROTECTION_US: u64 = 30_000_000;
/// How long a node counts as the owner after a check. A waiting request is checked more often.
const OWNER_US: u64 = 5_000_000;
/// During the protection, no reservation is kept for more than this many break-even times.
const MAX_IDLE_FACTOR: u64 = 2;

/// Tokens of its previous turn that a request must compute again, because other conversations have evicted them.
#[derive(Copy, Clone, Default)]
pub(super) struct Loss {
    pub(super) tokens: u32,
    /// True if the eviction is inferred from the size of the cache, and false if the index shows it.
    pub(super) is_inferred: bool,
}

/// A turn that continues a known conversation.
pub(super) struct LaterTurn {
    /// True if the previous turn was the conversation's first.
    pub(super) is_second: bool,
    /// True if the conversation is slow.
    pub(super) is_slow: bool,
    /// Tokens of the previous turn that no other conversation shares.
    pub(super) reusable_tokens: f64,
    /// Time since the previous turn was sent, for which the cache had to keep those tokens.
    pub(super) kept_us: u64,
    /// Idle time of the conversation before this turn arrived.
    pub(super) pause_us: u64,
    /// Tokens that are reserved on the replica of the previous turn, and the tokens that it can cache.
    pub(super) reserved_tokens: f64,
    pub(super) capacity: u32,
}

/// The recent turns of one pool's conversations.
#[derive(Debug, Default)]
pub(super) struct TurnStatistics {
    /// Uncached tokens of all requests.
    uncached_tokens: DecayingSum<10>,
    /// The part of `uncached_tokens` that evictions caused, and the number of turns that they affected. Slow
    /// conversations count only in `slow_lost_tokens`.
    lost_tokens: DecayingSum<10>,
    lost_turns: DecayingSum<60>,
    slow_lost_tokens: DecayingSum<10>,
    /// Tokens that the later turns of all but slow conversations could have reused, with the same decay as
    /// `uncached_tokens`.
    reusable_tokens: DecayingSum<10>,
    /// Tokens that the waiting requests need. Only the owner sees them.
    waiting_tokens: f64,
    /// This node counts as the owner until this time, because it has checked a request of the pool.
    owner_until_us: u64,
    /// As of the latest request.
    pub(super) prefill_rate: PrefillRate,
    protected_until_us: u64,
    /// First turns that had a second turn, and first turns whose reservation expired without one.
    returned: DecayingSum<120>,
    abandoned: DecayingSum<120>,
    /// Tokens that later turns could have reused, and those tokens multiplied by the seconds for which they were kept.
    reused_tokens: DecayingSum<60>,
    token_seconds: DecayingSum<120>,
    /// The latest pauses between turns in microseconds, the newest first.
    pauses: VecDeque<u64>,
    /// Moving average of the share of later turns that were the last turn of their conversation.
    ended_share: f64,
    /// When the pool last had a reservation.
    pub(super) used_us: u64,
}

impl TurnStatistics {
    /// Records the uncached tokens of any request, and starts the protection if evictions have become too costly.
    /// `is_slow` is true if the request continues a slow conversation.
    pub(super) fn record_uncached(&mut self, now_us: u64, uncached: u32, loss: Loss, is_slow: bool) {
        self.uncached_tokens.add(now_us, uncached.max(loss.tokens).into());
        if is_slow {
            self.slow_lost_tokens.add(now_us, loss.tokens.into());
        }
        if is_slow || loss.tokens == 0 {
            return;
        }
        self.lost_tokens.add(now_us, loss.tokens.into());
        self.lost_turns.add(now_us, 1.0);

        let uncached_tokens = self.uncached_tokens.at(now_us);
        let lost_tokens = self.lost_tokens.at(now_us);
        let slow_lost_tokens = self.slow_lost_tokens.at(now_us);
        let new_tokens = uncached_tokens - lost_tokens - slow_lost_tokens;
        // An inferred loss may not have happened, so the engines' counters must confirm that the pool is busy.
        let computed_rate = if loss.is_inferred { self.prefill_rate.counted } else { self.uncached_rate(now_us) };

        let is_frequent = self.lost_turns.at(now_us) >= MIN_LOST_TURNS;
        let is_costly = lost_tokens >= MIN_LOST_SHARE * uncached_tokens;
        let would_pay_off = self.reusable_tokens.at(now_us) >= MIN_REUSE_FACTOR * new_tokens + slow_lost_tokens;
        if is_frequent && is_costly && self.would_be_busy(computed_rate) && would_pay_off {
            self.protect(now_us);
        }
    }

    /// True if computing this many prompt tokens per second takes most of the replicas' time.
    fn would_be_busy(&self, tokens_per_second: f64) -> bool {
        !self.prefill_rate.is_unreliable && tokens_per_second >= BUSY_PREFILL_SHARE * self.prefill_rate.possible
    }

    /// Extends the protection if the replicas couldn't afford to lose what the turns reuse, and would lose it because
    /// the conversations exceed the caches. Waits alone never extend it.
    ///
    /// Only the owner knows the size of the waiting conversations. The other nodes hold no request, so they assume that
    /// the caches are exceeded, and are thus prepared to take over.
    fn confirm_protection(&mut self, now_us: u64, turn: &LaterTurn) {
        let is_owner = now_us < self.owner_until_us;
        let live_tokens = turn.reserved_tokens + self.waiting_tokens / self.prefill_rate.replicas.max(1.0);
        let exceeds_cache = !is_owner || live_tokens > f64::from(turn.capacity);
        if self.is_protected(now_us) && exceeds_cache && self.would_be_busy(self.reusable_tokens.rate(now_us)) {
            self.protect(now_us);
        }
    }

    /// Records the tokens that the waiting requests need now.
    pub(super) fn record_waiting(&mut self, tokens: f64) {
        self.waiting_tokens = tokens;
    }

    /// Records that this node has checked whether a request must wait.
    pub(super) fn record_check(&mut self, now_us: u64) {
        self.owner_until_us = now_us + OWNER_US;
    }

    /// The time in which a typical replica computes what is admitted to a cache of `capacity` tokens, in microseconds.
    pub(super) fn break_even_us(&self, capacity: u32) -> u64 {
        let PrefillRate { possible, replicas, .. } = self.prefill_rate;
        if capacity == 0 || possible == 0.0 {
            return u64::MAX;
        }
        (1e6 * LOW_WATERMARK * f64::from(capacity) * replicas / possible) as u64
    }

    /// True if the pool is protected, and the conversation of a reservation is slow.
    pub(super) fn ignores(&self, now_us: u64, reservation: &Reservation) -> bool {
        self.is_protected(now_us) && reservation.mean_pause_us > self.break_even_us(reservation.capacity)
    }

    /// Records that a conversation has continued.
    pub(super) fn record_later_turn(&mut self, now_us: u64, turn: &LaterTurn) {
        if turn.is_second {
            self.returned.add(now_us, 1.0);
        } else {
            self.ended_share -= self.ended_share / PAUSES as f64;
        }
        if !turn.is_slow {
            self.reusable_tokens.add(now_us, turn.reusable_tokens);
            self.confirm_protection(now_us, turn);
        }
        self.reused_tokens.add(now_us, turn.reusable_tokens);
        self.token_seconds.add(now_us, turn.reusable_tokens * turn.kept_us as f64 / 1e6);
        self.pauses.truncate(PAUSES - 1);
        self.pauses.push_front(turn.pause_us);
    }

    /// Records that a conversation was idle for too long, and has lost its reservation.
    pub(super) fn record_expiry(&mut self, now_us: u64, was_first_turn: bool) {
        self.abandoned.add(now_us, f64::from(was_first_turn));
    }

    /// Records that a conversation with several turns has ended.
    pub(super) fn record_end(&mut self) {
        self.ended_share += (1.0 - self.ended_share) / PAUSES as f64;
    }

    /// Starts or extends the protection.
    pub(super) fn protect(&mut self, now_us: u64) {
        self.protected_until_us = now_us + PROTECTION_US;
    }

    pub(super) fn is_protected(&self, now_us: u64) -> bool {
        now_us < self.protected_until_us
    }

    /// Uncached tokens per second, as predicted when the requests were routed.
    pub(super) fn uncached_rate(&self, now_us: u64) -> f64 {
        self.uncached_tokens.rate(now_us)
    }

    pub(super) fn reuse(&self, now_us: u64) -> Reuse {
        Reuse { tokens_per_second: self.reused_tokens.rate(now_us), kept_tokens: self.token_seconds.rate(now_us) }
    }

    /// True if conversations that have had several turns usually continue.
    pub(super) fn do_conversations_continue(&self) -> bool {
        self.ended_share <= MAX_ENDED_SHARE
    }

    /// The pause that nearly all turns stay below, in microseconds.
    pub(super) fn longest_usual_pause_us(&self) -> u64 {
        if self.pauses.len() < MIN_PAUSES {
            return MAX_IDLE_US;
        }
        let mut pauses: Vec<u64> = self.pauses.iter().copied().collect();
        let position = (pauses.len() as f64 * IDLE_QUANTILE) as usize;
        let (_, pause_us, _) = pauses.select_nth_unstable(position);
        (*pause_us).clamp(MIN_IDLE_US, MAX_IDLE_US)
    }

    /// The idle time after which a conversation loses its reservation. `usual_pause_us` is the result of
    /// [`Self::longest_usual_pause_us`].
    pub(super) fn idle_limit_us(&self, now_us: u64, mut usual_pause_us: u64, reservation: &Reservation) -> u64 {
        if self.ignores(now_us, reservation) {
            return 0;
        }
        if self.is_protected(now_us) {
            let longest_useful_us = self.break_even_us(reservation.capacity).saturating_mul(MAX_IDLE_FACTOR);
            usual_pause_us = usual_pause_us.min(longest_useful_us);
        }
        let recurs = reservation.recurs;
        if recurs && self.do_conversations_continue() {
            return usual_pause_us;
        }
        let limit_us = usual_pause_us.min(FIRST_IDLE_US);
        if recurs {
            return limit_us;
        }
        let returned = self.returned.at(now_us) + PRIOR_RETURNS;
        let return_rate = returned / (returned + self.abandoned.at(now_us));
        (return_rate * limit_us as f64) as u64
    }
}
