//! The rules of [`crate::election`], as a state machine without IO.
//!
//! A node must not take slowness for a failure. The time limit for a leader is therefore
//!
//! ```text
//! (election_min + 4 × (time of a log write + time of a probe)) × 2 ^ (terms without a stable leader − 1)
//! ```
//!
//! and time doesn't count while this node's own process or disk is stalled.

use crate::config::Timing;
use crate::election::probe::{DiskLatency, ProbeAnswer, ProbeResult};
use crate::member::quorum;
use prefixd_storage::{LogPos, Vote};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// Pause between two steps while a leader is in doubt, and the shortest pause between two probes of a node.
const TICK: Duration = Duration::from_millis(20);
/// Failed probes in a row that show a dead process: its connection is closed, and the next one is refused.
const FAILURES_OF_DEAD_PROCESS: u32 = 2;
/// Log writes and round trips that the time limits allow for. An election takes about as many of each.
const LATENCY_FACTOR: u32 = 4;
/// Number of probes whose durations are remembered.
const LATENCY_SAMPLES: usize = 16;
/// Slowest of these probes that are ignored. They show a leader that was paused, and not a slow network.
const LATENCY_OUTLIERS: usize = 2;
/// Most doublings of the time limits.
const MAX_DOUBLINGS: u32 = 4;
/// Factor by which the disks of the other voters must be faster than a stalled one to take over.
const FASTER_DISK_FACTOR: u32 = 4;

/// The state of this node at one moment.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub(super) id: u64,
    pub(super) vote: Vote,
    pub(super) leader: Option<u64>,
    /// One set of voters, or two during a membership change.
    pub(super) voters: Vec<BTreeSet<u64>>,
    pub(super) last: Option<LogPos>,
    /// Age of the last message from the leader, or on the leader, of the last acknowledgment by a quorum.
    pub(super) contact_age: Option<Duration>,
    pub(super) disk: DiskLatency,
    /// False if the disk is low on space. The node then votes, but doesn't stand for election.
    pub(super) may_lead: bool,
}

impl Observation {
    fn other_voters(&self) -> BTreeSet<u64> {
        self.voters.iter().flatten().copied().filter(|id| *id != self.id).collect()
    }

    fn is_voter(&self) -> bool {
        self.voters.iter().any(|voters| voters.contains(&self.id))
    }

    fn is_quorum(&self, is_counted: impl Fn(u64) -> bool) -> bool {
        let has_quorum =
            |voters: &BTreeSet<u64>| voters.iter().filter(|id| is_counted(**id)).count() >= quorum(voters.len());
        !self.voters.is_empty() && self.voters.iter().all(has_quorum)
    }
}

/// What a node tells the others about the leadership.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Standing {
    /// The node leads, follows a leader, or awaits the result of an election.
    #[default]
    Settled,
    /// The node leads, but no quorum answers it.
    Isolated,
    /// The node has no leader, for the given reason.
    Leaderless { reason: &'static str, successor: Option<u64> },
}

/// A command for openraft.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Elect,
    PreVote,
    TransferTo(u64),
}

/// The result of a step.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) standing: Standing,
    pub(super) action: Option<Action>,
    /// Nodes to probe now.
    pub(super) probes: Vec<u64>,
    /// Longest time until the next step.
    pub(super) pause: Duration,
}

/// The probes of one node.
#[derive(Debug, Default)]
struct Peer {
    is_probing: bool,
    sent_at: Option<Instant>,
    failures: u32,
    answered_at: Option<Instant>,
    answer: Option<ProbeAnswer>,
}

/// The election state of one node.
pub(super) struct Rules {
    timing: Timing,
    last_step: Instant,
    last_pause: Duration,
    vote: Option<Vote>,
    peers: BTreeMap<u64, Peer>,
    probe_times: VecDeque<Duration>,
    /// Terms that have begun since a leader was last stable.
    unstable_terms: u32,
    timers: Timers,
}

/// Durations that begin anew with each vote.
#[derive(Default)]
struct Timers {
    /// Time without a message from the leader, or on the leader, without an acknowledgment by a quorum.
    silent: Duration,
    /// Time without an answer to a probe of the leader.
    unanswered: Duration,
    stable: Duration,
    leaderless: Duration,
    /// Value of `leaderless` at which the next pre-vote is due.
    pre_vote_due: Option<Duration>,
    transferred_at: Option<Instant>,
}

impl Rules {
    pub(super) fn new(timing: Timing, now: Instant) -> Self {
        Self {
            timing,
            last_step: now,
            last_pause: Duration::ZERO,
            vote: None,
            peers: BTreeMap::new(),
            probe_times: VecDeque::new(),
            unstable_terms: 0,
            timers: Timers::default(),
        }
    }

    /// Records the outcome of a probe that a [`Plan`] has asked for.
    pub(super) fn record_probe(&mut self, id: u64, result: ProbeResult, now: Instant) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.is_probing = false;
        // A probe from before the current vote says nothing about the current leader.
        let Some(sent_at) = peer.sent_at else { return };
        peer.answer = match result {
            ProbeResult::Answered(answer) => Some(answer),
            ProbeResult::Unsupported | ProbeResult::Failed => None,
        };
        if result == ProbeResult::Failed {
            peer.failures = peer.failures.saturating_add(1);
            return;
        }
        peer.failures = 0;
        peer.answered_at = Some(now);
        self.probe_times.push_front(now.saturating_duration_since(sent_at));
        self.probe_times.truncate(LATENCY_SAMPLES);
    }

    /// Advances the timers, and decides what to do. `is_urgent` is true if a connection from the leader has broken.
    /// `random` is between 0 and 1.
    pub(super) fn step(&mut self, own: &Observation, now: Instant, is_urgent: bool, random: f64) -> Plan {
        let mut elapsed = now.saturating_duration_since(self.last_step).min(self.last_pause + TICK);
        if self.vote != Some(own.vote) {
            self.begin_vote(own);
            elapsed = Duration::ZERO;
        }
        // Raft handles no messages while it waits for a vote or a purge to be written.
        if own.disk.pending > self.timing.heartbeat {
            elapsed = Duration::ZERO;
        }
        self.timers.silent = advance(self.timers.silent, elapsed, own.contact_age);

        let mut plan = Plan { pause: self.timing.heartbeat, ..Plan::default() };
        let mut lost_reason = None;
        match own.leader {
            Some(leader) if leader == own.id => self.lead(own, now, &mut plan),
            Some(leader) => {
                let answer_age = self.peers.get(&leader).and_then(|peer| peer.answered_at).map(|at| now - at);
                self.timers.unanswered = advance(self.timers.unanswered, elapsed, answer_age);
                self.watch_leader(own, leader, now, is_urgent, &mut plan);
                lost_reason = self.reason_for_loss(own, leader);
            }
            None if self.timers.silent >= self.election_limit(own) => lost_reason = Some("no leader was elected"),
            None => plan.pause = TICK,
        }

        if let Some(reason) = lost_reason {
            self.timers.stable = Duration::ZERO;
            self.timers.leaderless += elapsed;
            self.seek_leader(own, reason, now, random, &mut plan);
        } else {
            self.timers.leaderless = Duration::ZERO;
            self.timers.pre_vote_due = None;
            self.count_stable_time(own, elapsed);
        }
        self.last_step = now;
        self.last_pause = plan.pause;
        plan
    }

    fn begin_vote(&mut self, own: &Observation) {
        if self.vote.is_some_and(|before| before.term != own.vote.term) {
            self.unstable_terms = self.unstable_terms.saturating_add(1);
        }
        self.vote = Some(own.vote);
        self.timers = Timers::default();
        self.peers.retain(|_, peer| peer.is_probing);
        for peer in self.peers.values_mut() {
            *peer = Peer { is_probing: true, ..Peer::default() };
        }
    }

    fn count_stable_time(&mut self, own: &Observation, elapsed: Duration) {
        let is_in_contact = self.timers.silent.max(self.timers.unanswered) < self.timing.election_min;
        if own.leader.is_none() || !is_in_contact {
            return;
        }
        self.timers.stable += elapsed;
        if self.timers.stable >= self.timing.election_max {
            self.unstable_terms = 0;
        }
    }

    /// Lengthens a time limit by the formula at the top of this module.
    fn lengthen(&self, limit: Duration, own: &Observation) -> Duration {
        let mut probe_times = Vec::from(self.probe_times.clone());
        probe_times.sort_unstable();
        let probe_time = probe_times.iter().rev().nth(LATENCY_OUTLIERS).copied().unwrap_or_default();
        let doublings = self.unstable_terms.saturating_sub(1).min(MAX_DOUBLINGS);
        (limit + (own.disk.usual + probe_time) * LATENCY_FACTOR) * (1 << doublings)
    }

    /// Time for which a leader may be silent.
    fn leader_limit(&self, own: &Observation) -> Duration {
        self.lengthen(self.timing.election_min, own)
    }

    /// Time in which a vote should result in a leader.
    fn election_limit(&self, own: &Observation) -> Duration {
        // The supporters of this node must write their votes, and their disks may be slower.
        let answers = self.peers.values().filter_map(|peer| peer.answer);
        let supporters = answers.filter(|answer| answer.successor == Some(own.id));
        let write_time = supporters.map(|answer| answer.write_time).max().unwrap_or_default();
        self.lengthen(self.timing.heartbeat, own) + write_time * LATENCY_FACTOR
    }

    /// Plans a probe, unless one is in flight or the last one was sent within `interval`.
    fn probe(&mut self, id: u64, interval: Duration, now: Instant, plan: &mut Plan) {
        let peer = self.peers.entry(id).or_default();
        let due_in = peer.sent_at.map_or(Duration::ZERO, |at| (at + interval).saturating_duration_since(now));
        if peer.is_probing {
            plan.pause = plan.pause.min(TICK);
        } else if due_in.is_zero() {
            peer.is_probing = true;
            peer.sent_at = Some(now);
            plan.probes.push(id);
            plan.pause = plan.pause.min(TICK);
        } else {
            plan.pause = plan.pause.min(due_in);
        }
    }

    /// Returns the last answer of a node, unless it is out of date.
    fn answer(&self, id: u64, own: &Observation, now: Instant) -> Option<ProbeAnswer> {
        let peer = self.peers.get(&id)?;
        peer.answer.filter(|_| peer.answered_at.is_some_and(|at| now - at <= self.leader_limit(own)))
    }

    fn watch_leader(&mut self, own: &Observation, leader: u64, now: Instant, is_urgent: bool, plan: &mut Plan) {
        let has_failed_once = self.peers.get(&leader).is_some_and(|peer| peer.failures == 1);
        let interval = if is_urgent || has_failed_once { Duration::ZERO } else { self.timing.heartbeat };
        self.probe(leader, interval, now, plan);
        if self.timers.silent >= self.timing.heartbeat * 2 && self.timers.silent < self.leader_limit(own) {
            plan.pause = plan.pause.min(TICK);
        }
    }

    /// Returns why this follower has lost its leader, if it has.
    fn reason_for_loss(&self, own: &Observation, leader: u64) -> Option<&'static str> {
        let peer = self.peers.get(&leader)?;
        if peer.failures >= FAILURES_OF_DEAD_PROCESS {
            return Some("calls to the leader fail");
        }
        if peer.answer.is_some_and(|answer| !answer.is_leader) {
            return Some("the leader has stepped down or lost its quorum");
        }
        let limit = self.leader_limit(own);
        if self.timers.unanswered >= limit {
            return Some("the leader does not answer calls");
        }
        // A leader sends no heartbeats while it purges its log.
        let leader_write_time = peer.answer.map_or(Duration::ZERO, |answer| answer.write_time);
        if self.timers.silent >= limit + leader_write_time.min(self.timing.election_min) {
            return Some("the leader sends no heartbeats");
        }
        None
    }

    fn seek_leader(&mut self, own: &Observation, reason: &'static str, now: Instant, random: f64, plan: &mut Plan) {
        // A node that is cut off for long must not flood its network and its name server.
        let interval = (self.timers.leaderless / 8).max(TICK).min(self.timing.heartbeat);
        let others = own.other_voters();
        for id in &others {
            self.probe(*id, interval, now, plan);
        }
        if own.disk.pending > self.timing.election_min {
            // This node could neither stand nor vote.
            return;
        }

        let pre_vote_delay = self.lengthen(self.timing.election_min.mul_f64(0.5 + random / 2.0), own);
        let pre_vote_due = *self.timers.pre_vote_due.get_or_insert(self.timers.leaderless + pre_vote_delay);
        if own.may_lead && self.timers.leaderless >= pre_vote_due {
            self.timers.pre_vote_due = None;
            plan.action = Some(Action::PreVote);
        }
        if !own.is_voter() {
            return;
        }

        let mut best = own.may_lead.then_some((own.last, own.id));
        for id in others {
            if let Some(answer) = self.answer(id, own, now).filter(|answer| answer.is_candidate) {
                best = best.max(Some((answer.last, id)));
            }
        }
        let successor = best.map(|(_, id)| id);
        plan.standing = Standing::Leaderless { reason, successor };
        let names_this_node = |id| match self.answer(id, own, now) {
            Some(answer) => answer.successor == Some(own.id),
            None => id == own.id,
        };
        if successor == Some(own.id) && own.is_quorum(names_this_node) {
            plan.action = Some(Action::Elect);
        }
    }

    fn lead(&mut self, own: &Observation, now: Instant, plan: &mut Plan) {
        let limit = self.leader_limit(own);
        let is_disk_stalled = own.disk.worst() > self.timing.election_max;
        if self.timers.silent < limit && !is_disk_stalled {
            return;
        }
        let others = own.other_voters();
        for id in &others {
            self.probe(*id, self.timing.heartbeat, now, plan);
        }

        // Late acknowledgments alone prove nothing: the disks of the followers may be slow.
        let answered_at = |id| self.peers.get(&id).and_then(|peer| peer.answered_at);
        let is_reachable = |id| id == own.id || answered_at(id).is_some_and(|at| now - at <= limit);
        if self.timers.silent >= limit * 2 && !own.is_quorum(is_reachable) {
            plan.standing = Standing::Isolated;
        }

        let with_faster_disk = |id| {
            let answer = self.answer(id, own, now)?;
            (answer.write_time <= own.disk.worst() / FASTER_DISK_FACTOR).then_some((answer.last, id))
        };
        // With a stalled disk, Raft can't write the vote for the new leader, and still seems to lead.
        let is_replaced = others.iter().any(|id| self.answer(*id, own, now).is_some_and(|answer| answer.is_leader));
        let is_transferring = self.timers.transferred_at.is_some_and(|at| now - at < self.timing.election_max);
        if is_disk_stalled
            && !is_replaced
            && !is_transferring
            && own.is_quorum(|id| with_faster_disk(id).is_some())
            && let Some((_, successor)) = others.into_iter().filter_map(with_faster_disk).max()
        {
            self.timers.transferred_at = Some(now);
            plan.action = Some(Action::TransferTo(successor));
        }
    }
}

/// Advances the time since an event, whose true age is known if it has ever happened.
fn advance(timer: Duration, elapsed: Duration, true_age: Option<Duration>) -> Duration {
    let timer = timer + elapsed;
    true_age.map_or(timer, |age| timer.min(age))
}
