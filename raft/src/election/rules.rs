//! The rules of [`crate::election`], as a state machine without IO. The caller passes an [`Observation`] to
//! [`Rules::step`], carries out the returned [`Plan`], and passes the result of each probe to [`Rules::record_probe`].
//!
//! A voter that has lost its leader is *leaderless*. It is a *candidate* if it could win an election, and it names the
//! best candidate as its *nominee*. A candidate that a quorum names starts an *early election*: one that doesn't wait
//! for openraft's election timer. A node *stands* when it starts an election of either kind.
//!
//! The timers of this module stop while this node's own process or disk is stalled, so that the node doesn't blame the
//! leader for its own delay.

use crate::config::Timing;
use crate::election::probe::{DiskLatency, ProbeAnswer, ProbeResult};
use crate::member::{choose_next_leader, quorum};
use prefixd_storage::{LogPos, Vote};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Number of heartbeat intervals of silence after which the leader is in doubt.
const HEARTBEATS_UNTIL_DOUBT: u32 = 2;
/// Longest pause between two steps while the leader is in doubt or a probe is in flight.
const TICK: Duration = Duration::from_millis(20);
/// Interval of the first probes of a leaderless node. An early election needs three rounds of probes.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// Later, the interval is the time without a leader divided by this number, up to the heartbeat interval.
const PROBE_BACKOFF_DIVISOR: u32 = 8;
/// Failed probes in a row that show a dead process: its connection is closed, and the next one is refused.
const FAILURES_OF_DEAD_PROCESS: u32 = 2;
/// A node starts no early election once it has stood this often without a leader, counting openraft's elections. The
/// second attempt is needed if another node has already stood in the term of the first.
const MAX_EARLY_ELECTIONS: u32 = 2;
/// Number of consecutive log writes in an election. The time limits grow by the duration of these writes.
const WRITES_PER_ELECTION: u32 = 4;
/// Maximum extra time for slow log writes, in multiples of `election_max`.
const MAX_ALLOWANCE_TIMEOUTS: u32 = 4;
/// Factor by which the disks of the other voters must be faster than a stalled one to take over.
const FASTER_DISK_FACTOR: u32 = 4;

/// Answers to probes, by the id of the node.
type Answers = BTreeMap<u64, ProbeAnswer>;

/// The state of this node at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Observation {
    pub(crate) id: u64,
    pub(crate) vote: Vote,
    pub(crate) leader: Option<u64>,
    /// One set of voters, or two during a membership change.
    pub(crate) voter_sets: Vec<BTreeSet<u64>>,
    pub(crate) last_log_pos: Option<LogPos>,
    /// Age of the last message from the leader, or on the leader, of the last acknowledgment by a quorum.
    pub(crate) contact_age: Option<Duration>,
    pub(crate) disk: DiskLatency,
    /// False if the disk is low on space. The node then votes, but doesn't stand for election.
    pub(crate) may_lead: bool,
}

impl Observation {
    pub(crate) fn is_leader(&self) -> bool {
        self.leader == Some(self.id)
    }

    fn other_voters(&self) -> BTreeSet<u64> {
        self.voter_sets.iter().flatten().copied().filter(|id| *id != self.id).collect()
    }

    fn has_other_voters(&self) -> bool {
        !self.other_voters().is_empty()
    }

    fn is_voter(&self) -> bool {
        self.voter_sets.iter().any(|voters| voters.contains(&self.id))
    }

    /// True if the counted nodes are a quorum of each set of voters.
    fn is_quorum(&self, is_counted: impl Fn(u64) -> bool) -> bool {
        let has_quorum =
            |voters: &BTreeSet<u64>| voters.iter().filter(|id| is_counted(**id)).count() >= quorum(voters.len());
        !self.voter_sets.is_empty() && self.voter_sets.iter().all(has_quorum)
    }

    /// True if this node and the peers whose answers satisfy `agrees` are a quorum.
    fn forms_quorum_with(&self, answers: &Answers, agrees: impl Fn(&ProbeAnswer) -> bool) -> bool {
        self.is_quorum(|id| id == self.id || answers.get(&id).is_some_and(&agrees))
    }

    fn could_win_election(&self, answers: &Answers) -> bool {
        self.forms_quorum_with(answers, |peer| peer.is_leaderless && peer.last_log_pos <= self.last_log_pos)
    }

    fn is_named_by_quorum(&self, answers: &Answers) -> bool {
        self.forms_quorum_with(answers, |peer| peer.nominee == Some(self.id))
    }
}

/// What a voter without a leader tells the others.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Leaderless {
    /// Only used in the warning for operators.
    pub(crate) reason: &'static str,
    pub(crate) is_candidate: bool,
    pub(crate) nominee: Option<u64>,
}

/// The event that causes a step.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wakeup {
    /// The pause has ended, or a probe has finished.
    Routine,
    /// A connection from the leader has broken.
    BrokenConnection,
}

/// A command for openraft.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Elect,
    TransferTo(u64),
}

/// The result of a step.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) leaderless: Option<Leaderless>,
    pub(crate) action: Option<Action>,
    /// False while openraft's timer must not start an election.
    pub(crate) is_raft_timer_enabled: bool,
    /// Nodes to probe now.
    pub(crate) probes: Vec<u64>,
    /// Longest time until the next step: a heartbeat interval, unless [`Plan::wake_within`] has shortened it.
    pub(crate) pause: Duration,
}

impl Plan {
    fn wake_within(&mut self, limit: Duration) {
        self.pause = self.pause.min(limit);
    }
}

/// The probes of one peer since the vote last changed.
#[derive(Debug, Default)]
struct PeerProbes {
    /// True while a probe is in flight.
    is_probing: bool,
    /// When the latest probe was sent; `None` if that was before the vote changed.
    sent_at: Option<Instant>,
    /// Number of consecutive failed probes.
    failures: u32,
    /// When the peer last responded, even if only to say that it doesn't support probes.
    answered_at: Option<Instant>,
    /// The answer to the last finished probe; `None` if that probe failed or is unsupported.
    last_answer: Option<TimedAnswer>,
}

/// An answer, and the time at which its probe was sent.
#[derive(Copy, Clone, Debug)]
struct TimedAnswer {
    answer: ProbeAnswer,
    sent_at: Instant,
}

/// The election state of one node.
pub(crate) struct Rules {
    timing: Timing,
    last_step: Instant,
    last_pause: Duration,
    vote: Option<Vote>,
    peers: BTreeMap<u64, PeerProbes>,
    /// Elections in which this node has stood since it last knew a leader.
    elections_without_leader: u32,
    /// The last step at which a log write had been pending for longer than a heartbeat.
    waited_for_disk_at: Option<Instant>,
    timers: Timers,
}

/// Timers that restart whenever this node's vote changes.
#[derive(Default)]
struct Timers {
    /// Time without a message from the leader, or on the leader, without an acknowledgment by a quorum.
    silent_for: Duration,
    /// Time without an answer to a probe of the leader.
    unanswered_for: Duration,
    /// Time since this node became leaderless.
    leaderless_for: Duration,
    /// Random part of the delay of openraft's timer. Without it, all nodes with slow disks would stand at once.
    jitter: Duration,
    /// When this leader last began to transfer its leadership.
    transfer_started_at: Option<Instant>,
}

impl Rules {
    pub(crate) fn new(timing: Timing, now: Instant) -> Self {
        Self {
            timing,
            last_step: now,
            last_pause: Duration::ZERO,
            vote: None,
            peers: BTreeMap::new(),
            elections_without_leader: 0,
            waited_for_disk_at: None,
            timers: Timers::default(),
        }
    }

    /// Records the outcome of a probe that a [`Plan`] has asked for.
    pub(crate) fn record_probe(&mut self, id: u64, result: ProbeResult, now: Instant) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.is_probing = false;
        // A probe from before the current vote says nothing about the current leader.
        let Some(sent_at) = peer.sent_at else { return };
        if let ProbeResult::Answered(answer) = result {
            peer.last_answer = Some(TimedAnswer { answer, sent_at });
            peer.failures = 0;
            peer.answered_at = Some(now);
        } else {
            peer.last_answer = None;
            peer.failures = peer.failures.saturating_add(1);
        }
    }

    /// Advances the timers, and decides what to do. `random` is between 0 and 1.
    pub(crate) fn step(&mut self, own: &Observation, now: Instant, wakeup: Wakeup, random: f64) -> Plan {
        let elapsed = self.advance_timers(own, now, random);
        let is_raft_timer_enabled = own.may_lead && !self.should_delay_raft_timer(own, now);
        let mut plan = Plan { is_raft_timer_enabled, pause: self.timing.heartbeat, ..Plan::default() };
        if own.is_leader() {
            self.plan_transfer_if_stalled(own, now, &mut plan);
        } else if let Some(leader) = own.leader {
            self.plan_leader_probe(leader, now, wakeup, &mut plan);
        }
        if let Some(reason) = self.leaderless_reason(own) {
            self.timers.leaderless_for += elapsed;
            self.seek_leader(own, reason, now, &mut plan);
        } else {
            self.timers.leaderless_for = Duration::ZERO;
            if self.is_leader_in_doubt(own) {
                plan.wake_within(TICK);
            }
        }
        self.last_step = now;
        self.last_pause = plan.pause;
        plan
    }

    /// Advances the timers that watch the leader, or restarts all timers after a new vote. Returns the time that counts
    /// as elapsed since the last step.
    fn advance_timers(&mut self, own: &Observation, now: Instant, random: f64) -> Duration {
        let is_new_vote = self.vote != Some(own.vote);
        if is_new_vote {
            self.reset_for_new_vote(own, random);
        }
        // Raft handles no messages while it waits for a vote or a purge to be written.
        let is_waiting_for_disk = own.disk.pending > self.timing.heartbeat;
        if is_waiting_for_disk {
            self.waited_for_disk_at = Some(now);
        }
        let elapsed = if is_new_vote || is_waiting_for_disk { Duration::ZERO } else { self.running_time(now) };
        self.timers.silent_for = advance_timer(self.timers.silent_for, elapsed, own.contact_age);
        if let Some(leader) = own.leader
            && !own.is_leader()
        {
            let answer_age = self.peers.get(&leader).and_then(|peer| peer.answered_at).map(|at| now - at);
            self.timers.unanswered_for = advance_timer(self.timers.unanswered_for, elapsed, answer_age);
        }
        elapsed
    }

    fn is_leader_in_doubt(&self, own: &Observation) -> bool {
        own.leader.is_none() || self.timers.silent_for >= self.timing.heartbeat * HEARTBEATS_UNTIL_DOUBT
    }

    /// Time since the last step. A step counts as at most one tick late, because the delay is this node's own.
    fn running_time(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.last_step).min(self.last_pause + TICK)
    }

    /// Resets the timers and the probes after this node's vote has changed.
    fn reset_for_new_vote(&mut self, own: &Observation, random: f64) {
        if own.leader.is_some() {
            self.elections_without_leader = 0;
        } else if own.vote.voted_for == Some(own.id) && !own.vote.committed {
            self.elections_without_leader = self.elections_without_leader.saturating_add(1);
        }
        self.vote = Some(own.vote);
        self.timers = Timers { jitter: self.timing.election_max.mul_f64(random), ..Timers::default() };
        // Forget everything except which probes are still in flight.
        self.peers.retain(|_, peer| peer.is_probing);
        for peer in self.peers.values_mut() {
            *peer = PeerProbes { is_probing: true, ..PeerProbes::default() };
        }
    }

    /// Extra time that a limit allows for a disk whose log writes take `write_time`.
    fn disk_allowance(&self, write_time: Duration) -> Duration {
        write_time.saturating_mul(WRITES_PER_ELECTION).min(self.timing.election_max * MAX_ALLOWANCE_TIMEOUTS)
    }

    /// True while this node's own disk may be the reason why it hears from no leader.
    fn should_delay_raft_timer(&self, own: &Observation, now: Instant) -> bool {
        // A sole voter has no other node's election or leadership to disrupt.
        if !own.has_other_voters() {
            return false;
        }
        let timeout = self.timing.election_min + self.timers.jitter;
        // After a wait for the disk, Raft needs time to handle the messages that arrived meanwhile.
        if self.waited_for_disk_at.is_some_and(|at| now - at < timeout) {
            return true;
        }
        // On a slow disk, the writes of an election outlast openraft's timeout, so the timeout is extended.
        let allowance = self.disk_allowance(own.disk.usual);
        let is_disk_slow = allowance > self.timing.election_min;
        let extended_timeout = timeout + allowance;
        is_disk_slow && self.timers.silent_for < extended_timeout
    }

    /// Plans a probe, unless one is in flight or the last one was sent within `interval`. Shortens the pause of the
    /// plan so that the next probe is on time.
    fn plan_probe(&mut self, id: u64, interval: Duration, now: Instant, plan: &mut Plan) {
        let peer = self.peers.entry(id).or_default();
        let due_in = peer.sent_at.map_or(Duration::ZERO, |at| (at + interval).saturating_duration_since(now));
        if !peer.is_probing && due_in.is_zero() {
            peer.is_probing = true;
            peer.sent_at = Some(now);
            plan.probes.push(id);
        }
        plan.wake_within(if peer.is_probing { TICK } else { due_in });
    }

    fn plan_voter_probes(&mut self, own: &Observation, interval: Duration, now: Instant, plan: &mut Plan) {
        for id in own.other_voters() {
            self.plan_probe(id, interval, now, plan);
        }
    }

    /// Returns the answers of the other voters to probes that were sent within the shortest election timeout.
    fn recent_answers(&self, own: &Observation, now: Instant) -> Answers {
        let mut answers = Answers::new();
        for id in own.other_voters() {
            if let Some(TimedAnswer { answer, sent_at }) = self.peers.get(&id).and_then(|peer| peer.last_answer)
                && now - sent_at <= self.timing.election_min
            {
                answers.insert(id, answer);
            }
        }
        answers
    }

    /// Probes the leader once per heartbeat, and at once to confirm the first sign of a failure.
    fn plan_leader_probe(&mut self, leader: u64, now: Instant, wakeup: Wakeup, plan: &mut Plan) {
        let has_failed_once = self.peers.get(&leader).is_some_and(|peer| peer.failures == 1);
        let is_urgent = has_failed_once || wakeup == Wakeup::BrokenConnection;
        let interval = if is_urgent { Duration::ZERO } else { self.timing.heartbeat };
        self.plan_probe(leader, interval, now, plan);
    }

    /// The part of [`Timers::silent_for`] that slow disks don't explain. A leader sends no heartbeats while it purges
    /// its log, and the supporters of a candidate must write their votes.
    fn unexplained_silence(&self, own: &Observation) -> Duration {
        let mut write_time = own.disk.usual;
        for TimedAnswer { answer, .. } in self.peers.values().filter_map(|peer| peer.last_answer) {
            if answer.is_leader || answer.nominee == Some(own.id) {
                write_time = write_time.max(answer.write_time);
            }
        }
        self.timers.silent_for.saturating_sub(self.disk_allowance(write_time))
    }

    /// Returns why this node is leaderless, if it is.
    fn leaderless_reason(&self, own: &Observation) -> Option<&'static str> {
        let unexplained_silence = self.unexplained_silence(own);
        let Some(leader) = own.leader else {
            return (unexplained_silence >= self.timing.heartbeat).then_some("no leader was elected");
        };
        if own.is_leader() {
            let has_lost_quorum = unexplained_silence >= self.timing.election_max && own.has_other_voters();
            return has_lost_quorum.then_some("this node leads, but no quorum answers it");
        }
        let peer = self.peers.get(&leader)?;
        if peer.failures >= FAILURES_OF_DEAD_PROCESS {
            return Some("calls to the leader fail");
        }
        if peer.last_answer.is_some_and(|last| !last.answer.is_leader) {
            return Some("the leader has stepped down");
        }
        if self.timers.unanswered_for >= self.timing.election_min + self.disk_allowance(own.disk.usual) {
            return Some("the leader does not answer calls");
        }
        (unexplained_silence >= self.timing.election_min).then_some("the leader sends no heartbeats")
    }

    /// Probes all voters, names a nominee, and plans an election if a quorum names this node.
    fn seek_leader(&mut self, own: &Observation, reason: &'static str, now: Instant, plan: &mut Plan) {
        // A node that is cut off for long must not flood its network and its name server.
        let backoff = self.timers.leaderless_for / PROBE_BACKOFF_DIVISOR;
        let interval = backoff.max(MIN_PROBE_INTERVAL).min(self.timing.heartbeat);
        self.plan_voter_probes(own, interval, now, plan);
        // A node that can't cast a vote must not count towards a leaderless quorum.
        let is_disk_stalled = own.disk.pending > self.timing.election_min;
        if is_disk_stalled || !own.is_voter() {
            return;
        }
        let answers = self.recent_answers(own, now);
        let may_stand = own.may_lead && !own.is_leader() && self.elections_without_leader < MAX_EARLY_ELECTIONS;
        let is_candidate = may_stand && own.could_win_election(&answers);
        let other_candidates = answers.iter().filter(|(_, answer)| answer.is_candidate);
        let other_log_ends = other_candidates.map(|(id, answer)| (*id, answer.last_log_pos));
        let own_log_end = is_candidate.then_some((own.id, own.last_log_pos));
        let nominee = choose_next_leader(other_log_ends.chain(own_log_end));
        plan.leaderless = Some(Leaderless { reason, is_candidate, nominee });
        if nominee == Some(own.id) && own.is_named_by_quorum(&answers) {
            plan.action = Some(Action::Elect);
        }
    }

    /// Plans a transfer if this leader's disk is stalled, and a quorum of other voters has much faster disks.
    fn plan_transfer_if_stalled(&mut self, own: &Observation, now: Instant, plan: &mut Plan) {
        if own.disk.worst() <= self.timing.election_max {
            return;
        }
        self.plan_voter_probes(own, self.timing.heartbeat, now, plan);
        let answers = self.recent_answers(own, now);
        // With a stalled disk, Raft can't write the vote for the new leader, and still seems to lead.
        let is_replaced = answers.values().any(|answer| answer.is_leader);
        let is_transferring = self.timers.transfer_started_at.is_some_and(|at| now - at < self.timing.election_max);
        let mut faster_voters = answers;
        faster_voters.retain(|_, answer| answer.write_time <= own.disk.worst() / FASTER_DISK_FACTOR);
        if is_replaced || is_transferring || !own.is_quorum(|id| faster_voters.contains_key(&id)) {
            return;
        }
        self.timers.transfer_started_at = Some(now);
        let log_ends = faster_voters.iter().map(|(id, answer)| (*id, answer.last_log_pos));
        plan.action = choose_next_leader(log_ends).map(Action::TransferTo);
    }
}

/// Advances a timer that measures the time since an event. The result is at most `event_age`, the age of the latest
/// event, so each new event restarts the timer.
fn advance_timer(timer: Duration, elapsed: Duration, event_age: Option<Duration>) -> Duration {
    let timer = timer + elapsed;
    event_age.map_or(timer, |age| timer.min(age))
}
