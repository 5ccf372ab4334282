//! The rules of [`crate::election`], as a state machine without IO. The caller passes an [`Observation`] to
//! [`Rules::step`], carries out the returned [`Plan`], and passes the result of each probe to [`Rules::record_probe`].
//!
//! A voter that has lost its leader is *leaderless*. It is a *candidate* if it could win an election, and it names the
//! best candidate as its *successor*. The timers pause while this node's own process or disk is stalled, so that the
//! node doesn't blame the leader for its own delay.

use crate::config::Timing;
use crate::election::probe::{DiskLatency, ProbeAnswer, ProbeResult};
use crate::member::{choose_successor, quorum};
use prefixd_storage::{LogPos, Vote};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Pause between two steps while a leader is in doubt.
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

/// The state of this node at one moment.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub(super) id: u64,
    pub(super) vote: Vote,
    pub(super) leader: Option<u64>,
    /// One set of voters, or two during a membership change.
    pub(super) voters: Vec<BTreeSet<u64>>,
    /// The last entry of the log.
    pub(super) last: Option<LogPos>,
    /// Age of the last message from the leader, or on the leader, of the last acknowledgment by a quorum.
    pub(super) contact_age: Option<Duration>,
    pub(super) disk: DiskLatency,
    /// False if the disk is low on space. The node then votes, but doesn't stand for election.
    pub(super) may_lead: bool,
}

impl Observation {
    pub(super) fn is_leader(&self) -> bool {
        self.leader == Some(self.id)
    }

    fn other_voters(&self) -> BTreeSet<u64> {
        self.voters.iter().flatten().copied().filter(|id| *id != self.id).collect()
    }

    fn is_voter(&self) -> bool {
        self.voters.iter().any(|voters| voters.contains(&self.id))
    }

    /// True if the counted nodes are a quorum of each set of voters.
    fn is_quorum(&self, is_counted: impl Fn(u64) -> bool) -> bool {
        let has_quorum =
            |voters: &BTreeSet<u64>| voters.iter().filter(|id| is_counted(**id)).count() >= quorum(voters.len());
        !self.voters.is_empty() && self.voters.iter().all(has_quorum)
    }
}

/// What a voter without a leader tells the others.
#[derive(Copy, Clone, Debug)]
pub(super) struct Leaderless {
    /// For the log only.
    pub(super) reason: &'static str,
    pub(super) is_candidate: bool,
    pub(super) successor: Option<u64>,
}

/// The event that causes a step.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Wakeup {
    /// The pause has ended, or a probe has finished.
    Routine,
    /// A connection from the leader has broken.
    BrokenConnection,
}

/// A command for openraft.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Elect,
    TransferTo(u64),
}

/// The result of a step.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) leaderless: Option<Leaderless>,
    pub(super) action: Option<Action>,
    /// False while openraft's timer must not start an election.
    pub(super) is_raft_timer_enabled: bool,
    /// Nodes to probe now.
    pub(super) probes: Vec<u64>,
    /// Longest time until the next step.
    pub(super) pause: Duration,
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
    answered_at: Option<Instant>,
    /// The answer to the last finished probe.
    sample: Option<Sample>,
}

/// An answer, and the time at which its probe was sent.
#[derive(Copy, Clone, Debug)]
struct Sample {
    answer: ProbeAnswer,
    sent_at: Instant,
}

/// The election state of one node.
pub(super) struct Rules {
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
    silent: Duration,
    /// Time without an answer to a probe of the leader.
    unanswered: Duration,
    /// Time since this node became leaderless.
    leaderless: Duration,
    /// Random part of the delay of openraft's timer. Without it, all nodes with slow disks would stand at once.
    jitter: Duration,
    /// When this leader last began to transfer its leadership.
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
            elections_without_leader: 0,
            waited_for_disk_at: None,
            timers: Timers::default(),
        }
    }

    /// Records the outcome of a probe that a [`Plan`] has asked for.
    pub(super) fn record_probe(&mut self, id: u64, result: ProbeResult, now: Instant) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.is_probing = false;
        // A probe from before the current vote says nothing about the current leader.
        let Some(sent_at) = peer.sent_at else { return };
        peer.sample = match result {
            ProbeResult::Answered(answer) => Some(Sample { answer, sent_at }),
            ProbeResult::Unsupported | ProbeResult::Failed => None,
        };
        if result == ProbeResult::Failed {
            peer.failures = peer.failures.saturating_add(1);
        } else {
            peer.failures = 0;
            peer.answered_at = Some(now);
        }
    }

    /// Advances the timers, and decides what to do. `random` is between 0 and 1.
    pub(super) fn step(&mut self, own: &Observation, now: Instant, wakeup: Wakeup, random: f64) -> Plan {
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
        self.timers.silent = advance(self.timers.silent, elapsed, own.contact_age);

        let mut plan = Plan { pause: self.timing.heartbeat, ..Plan::default() };
        plan.is_raft_timer_enabled = own.may_lead && !self.delays_raft_timer(own, now);
        match own.leader {
            Some(_) if own.is_leader() => self.transfer_if_stalled(own, now, &mut plan),
            Some(leader) => {
                let answer_age = self.peers.get(&leader).and_then(|peer| peer.answered_at).map(|at| now - at);
                self.timers.unanswered = advance(self.timers.unanswered, elapsed, answer_age);
                self.watch_leader(leader, now, wakeup, &mut plan);
            }
            None => {}
        }
        if let Some(reason) = self.leaderless_reason(own) {
            self.timers.leaderless += elapsed;
            self.seek_leader(own, reason, now, &mut plan);
        } else {
            self.timers.leaderless = Duration::ZERO;
            let is_leader_in_doubt = own.leader.is_none() || self.timers.silent >= self.timing.heartbeat * 2;
            if is_leader_in_doubt {
                plan.pause = plan.pause.min(TICK);
            }
        }
        self.last_step = now;
        self.last_pause = plan.pause;
        plan
    }

    /// Time since the last step. Time beyond the planned pause is a stall of this process, and doesn't count.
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

    /// True if this node's disk is too slow for an election to finish within openraft's timeout.
    fn delays_raft_timer(&self, own: &Observation, now: Instant) -> bool {
        let timeout = self.timing.election_min + self.timers.jitter;
        let allowance = self.disk_allowance(own.disk.usual);
        let has_just_waited = self.waited_for_disk_at.is_some_and(|at| now - at < timeout);
        let is_slow = allowance > self.timing.election_min && self.timers.silent < timeout + allowance;
        (has_just_waited || is_slow) && !own.other_voters().is_empty()
    }

    /// Plans a probe, unless one is in flight or the last one was sent within `interval`. Shortens the pause of the
    /// plan so that the next probe is on time.
    fn probe(&mut self, id: u64, interval: Duration, now: Instant, plan: &mut Plan) {
        let peer = self.peers.entry(id).or_default();
        let due_in = peer.sent_at.map_or(Duration::ZERO, |at| (at + interval).saturating_duration_since(now));
        if !peer.is_probing && due_in.is_zero() {
            peer.is_probing = true;
            peer.sent_at = Some(now);
            plan.probes.push(id);
        }
        plan.pause = plan.pause.min(if peer.is_probing { TICK } else { due_in });
    }

    /// Probes the other voters, and returns their answers to recent probes.
    fn probe_voters(&mut self, own: &Observation, interval: Duration, now: Instant, plan: &mut Plan) -> Answers {
        let mut answers = Answers::new();
        for id in own.other_voters() {
            self.probe(id, interval, now, plan);
            if let Some(Sample { answer, sent_at }) = self.peers[&id].sample
                && now - sent_at <= self.timing.election_min
            {
                answers.insert(id, answer);
            }
        }
        answers
    }

    /// Probes the leader once per heartbeat, and at once to confirm the first sign of a failure.
    fn watch_leader(&mut self, leader: u64, now: Instant, wakeup: Wakeup, plan: &mut Plan) {
        let has_failed_once = self.peers.get(&leader).is_some_and(|peer| peer.failures == 1);
        let is_urgent = has_failed_once || wakeup == Wakeup::BrokenConnection;
        let interval = if is_urgent { Duration::ZERO } else { self.timing.heartbeat };
        self.probe(leader, interval, now, plan);
    }

    /// The part of [`Timers::silent`] that slow disks don't explain. A leader sends no heartbeats while it purges its
    /// log, and the supporters of a candidate must write their votes.
    fn unexplained_silence(&self, own: &Observation) -> Duration {
        let mut write_time = own.disk.usual;
        for Sample { answer, .. } in self.peers.values().filter_map(|peer| peer.sample) {
            if answer.is_leader || answer.successor == Some(own.id) {
                write_time = write_time.max(answer.write_time);
            }
        }
        self.timers.silent.saturating_sub(self.disk_allowance(write_time))
    }

    /// Returns why this node is leaderless, if it is.
    fn leaderless_reason(&self, own: &Observation) -> Option<&'static str> {
        let silent = self.unexplained_silence(own);
        let Some(leader) = own.leader else {
            return (silent >= self.timing.heartbeat).then_some("no leader was elected");
        };
        if own.is_leader() {
            let has_lost_quorum = silent >= self.timing.election_max && !own.other_voters().is_empty();
            return has_lost_quorum.then_some("this node leads, but no quorum answers it");
        }
        let peer = self.peers.get(&leader)?;
        if peer.failures >= FAILURES_OF_DEAD_PROCESS {
            return Some("calls to the leader fail");
        }
        if peer.sample.is_some_and(|sample| !sample.answer.is_leader) {
            return Some("the leader has stepped down");
        }
        if self.timers.unanswered >= self.timing.election_min + self.disk_allowance(own.disk.usual) {
            return Some("the leader does not answer calls");
        }
        (silent >= self.timing.election_min).then_some("the leader sends no heartbeats")
    }

    /// Probes all voters, names a successor, and plans an election if a quorum names this node.
    fn seek_leader(&mut self, own: &Observation, reason: &'static str, now: Instant, plan: &mut Plan) {
        // A node that is cut off for long must not flood its network and its name server.
        let interval =
            (self.timers.leaderless / PROBE_BACKOFF_DIVISOR).max(MIN_PROBE_INTERVAL).min(self.timing.heartbeat);
        let answers = self.probe_voters(own, interval, now, plan);
        // A node that can't cast a vote must not count towards a leaderless quorum.
        let is_disk_stalled = own.disk.pending > self.timing.election_min;
        if is_disk_stalled || !own.is_voter() {
            return;
        }
        let is_quorum_with = |rule: &dyn Fn(&ProbeAnswer) -> bool| {
            own.is_quorum(|id| id == own.id || answers.get(&id).is_some_and(rule))
        };
        let may_stand = own.may_lead && !own.is_leader() && self.elections_without_leader < MAX_EARLY_ELECTIONS;
        let is_candidate = may_stand && is_quorum_with(&|answer| answer.is_leaderless && answer.last <= own.last);
        let others = answers.iter().filter(|(_, answer)| answer.is_candidate).map(|(id, answer)| (*id, answer.last));
        let this_node = is_candidate.then_some((own.id, own.last));
        let successor = choose_successor(others.chain(this_node));
        plan.leaderless = Some(Leaderless { reason, is_candidate, successor });
        if successor == Some(own.id) && is_quorum_with(&|answer| answer.successor == successor) {
            plan.action = Some(Action::Elect);
        }
    }

    /// Plans a transfer if this leader's disk is stalled, and a quorum of other voters has much faster disks.
    fn transfer_if_stalled(&mut self, own: &Observation, now: Instant, plan: &mut Plan) {
        if own.disk.worst() <= self.timing.election_max {
            return;
        }
        let mut answers = self.probe_voters(own, self.timing.heartbeat, now, plan);
        // With a stalled disk, Raft can't write the vote for the new leader, and still seems to lead.
        let is_replaced = answers.values().any(|answer| answer.is_leader);
        let is_transferring = self.timers.transferred_at.is_some_and(|at| now - at < self.timing.election_max);
        answers.retain(|_, answer| answer.write_time <= own.disk.worst() / FASTER_DISK_FACTOR);
        if is_replaced || is_transferring || !own.is_quorum(|id| answers.contains_key(&id)) {
            return;
        }
        self.timers.transferred_at = Some(now);
        plan.action = choose_successor(answers.iter().map(|(id, answer)| (*id, answer.last))).map(Action::TransferTo);
    }
}

/// Answers to probes, by the id of the node.
type Answers = BTreeMap<u64, ProbeAnswer>;

/// Advances a timer that measures the time since an event. `true_age` is the age of the latest event, if there was one,
/// and caps the result.
fn advance(timer: Duration, elapsed: Duration, true_age: Option<Duration>) -> Duration {
    let timer = timer + elapsed;
    true_age.map_or(timer, |age| timer.min(age))
}
