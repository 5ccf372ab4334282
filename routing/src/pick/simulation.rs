//! Three ledgers that exchange their messages over a faulty network, in virtual time. A seed decides everything.
//!
//! Messages are lost, late, reordered and repeated, and partitions leave two owners at once. That is worse than the
//! real channel, which keeps the order and starts again after a loss.

use super::tests::{Fleet, blocks, request};
use super::*;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::collections::BTreeMap;

const NODES: usize = 3;
const REPLICAS: usize = 4;
const STEP_US: u64 = 10_000;
const SECOND: u64 = 1_000_000;
/// Time of a replica for a token, and for an answer.
const US_PER_TOKEN: u64 = 100;
const ANSWER_US: u64 = SECOND;

#[derive(Clone)]
enum Event {
    /// A message arrives at a node.
    Assigned(usize, Assignment),
    Progress(usize, RequestId, Progress),
    /// A request whose origin has stopped waiting arrives at the owner.
    LateChoose(usize, Request, Vec<Candidate>),
    /// A replica has computed a prompt.
    Computed(usize, Vec<u64>),
    /// A gateway shows the origin how its request goes on.
    Seen(RequestId, Progress),
}

struct World {
    /// Decide the faults, and the requests.
    rng: StdRng,
    workload: StdRng,
    now_us: u64,
    ledgers: [Ledger; NODES],
    fleet: Fleet,
    /// Time at which each replica finishes its queued work.
    busy_until_us: [u64; REPLICAS],
    events: BTreeMap<(u64, u64), Event>,
    count: u64,
    /// Share of the messages that is lost, late or repeated.
    fault_rate: f64,
    /// The node that is cut off from the others.
    isolated: Option<usize>,
    /// Waits for the first token, in microseconds.
    waits_us: Vec<u64>,
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            workload: StdRng::seed_from_u64(!seed),
            now_us: SECOND,
            ledgers: Default::default(),
            fleet: Fleet::new(REPLICAS),
            busy_until_us: [0; REPLICAS],
            events: BTreeMap::new(),
            count: 0,
            fault_rate: 0.0,
            isolated: None,
            waits_us: Vec::new(),
        }
    }

    fn at(&mut self, at_us: u64, event: Event) {
        self.count += 1;
        self.events.insert((at_us, self.count), event);
    }

    fn are_connected(&self, a: usize, b: usize) -> bool {
        a == b || self.isolated.is_none_or(|isolated| isolated != a && isolated != b)
    }

    fn broadcast(&mut self, from: usize, message: impl Fn(usize) -> Event) {
        for to in (0..NODES).filter(|to| *to != from && self.are_connected(from, *to)).collect::<Vec<_>>() {
            let is_faulty = self.rng.random_bool(self.fault_rate);
            for _ in 0..if is_faulty { self.rng.random_range(0..3) } else { 1 } {
                let delay_us = if is_faulty { self.rng.random_range(0..3 * SECOND) } else { 1 };
                self.at(self.now_us + delay_us, message(to));
            }
        }
    }

    fn route(&mut self, origin: usize) {
        self.count += 1;
        let chat = blocks(0, self.count, self.workload.random_range(20..400));
        let id = RequestId { origin: origin as u64, number: self.count };
        let request = Request { id, ..request(&chat) };
        let candidates = self.fleet.candidates(&chat);
        let mut owner = (0..NODES).find(|node| self.are_connected(origin, *node)).unwrap();
        if owner != origin && self.rng.random_bool(self.fault_rate) {
            let at_us = self.now_us + self.rng.random_range(0..3 * SECOND);
            self.at(at_us, Event::LateChoose(owner, request.clone(), candidates.clone()));
            owner = origin;
        }
        let choice = self.ledgers[owner].choose(self.now_us, &request, &candidates, self.fleet.is_cached()).unwrap();
        let assignment = choice.assignment(&request, &candidates).unwrap();
        self.ledgers[origin].assign(self.now_us, assignment.clone());
        self.broadcast(origin, |to| Event::Assigned(to, assignment.clone()));

        let busy_until_us = &mut self.busy_until_us[choice.replica];
        *busy_until_us = self.now_us.max(*busy_until_us) + u64::from(request.tokens) * US_PER_TOKEN;
        let computed_us = *busy_until_us;
        self.waits_us.push(computed_us - self.now_us);
        self.at(computed_us, Event::Computed(choice.replica, chat));
        self.at(self.now_us, Event::Seen(id, Progress::Tracked));
        self.at(computed_us + ANSWER_US, Event::Seen(id, Progress::Ended));
    }

    /// Runs for some seconds. `batches` times a second, each node gets two requests at the same instant.
    fn run(&mut self, seconds: u64, batches: f64) {
        for _ in 0..seconds * SECOND / STEP_US {
            self.now_us += STEP_US;
            if self.workload.random_bool(batches * STEP_US as f64 / SECOND as f64) {
                (0..2 * NODES).for_each(|at| self.route(at % NODES));
            }
            while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= self.now_us) {
                let event = entry.remove();
                self.handle(event);
            }
            if self.now_us.is_multiple_of(20 * STEP_US) {
                self.ledgers.iter_mut().for_each(|ledger| ledger.maintain(self.now_us, self.fleet.is_cached()));
            }
        }
    }

    /// Delivers the messages that are still on the network.
    fn deliver_messages(&mut self) {
        let is_message = |_: &(u64, u64), event: &mut Event| matches!(event, Event::Assigned(..) | Event::Progress(..));
        for (_, message) in self.events.extract_if(.., is_message).collect::<Vec<_>>() {
            self.handle(message);
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Assigned(node, assignment) => self.ledgers[node].assign(self.now_us, assignment),
            Event::Progress(node, id, progress) => self.ledgers[node].update(self.now_us, id, &progress),
            Event::LateChoose(node, request, candidates) => {
                self.ledgers[node].choose(self.now_us, &request, &candidates, self.fleet.is_cached());
            }
            Event::Computed(replica, chat) => self.fleet.store(replica, &chat),
            Event::Seen(id, progress) => {
                self.ledgers[id.origin as usize].update(self.now_us, id, &progress);
                self.broadcast(id.origin as usize, |to| Event::Progress(to, id, progress.clone()));
            }
        }
    }

    /// Ends all subscriptions and starts them again, as nodes do after a fault.
    fn resubscribe(&mut self) {
        for (to, from) in (0..NODES).flat_map(|to| (0..NODES).map(move |from| (to, from))).filter(|(a, b)| a != b) {
            self.ledgers[to].stop_tracking(self.now_us, |id| id.origin == from as u64);
            for open in self.ledgers[from].open_requests(self.now_us, |id| id.origin == from as u64) {
                self.ledgers[to].restore(self.now_us, open);
            }
        }
    }

    /// Queued and tracked tokens of each replica, as a node sees them.
    fn work(&mut self, node: usize) -> Vec<(f64, f64)> {
        let work = |name| self.ledgers[node].work(self.now_us, name);
        self.fleet.names.iter().map(work).map(|work| (work.queued_tokens, work.tracked_tokens)).collect()
    }

    fn take_mean_wait_us(&mut self) -> u64 {
        let waits_us = std::mem::take(&mut self.waits_us);
        waits_us.iter().sum::<u64>() / waits_us.len() as u64
    }
}

#[test]
fn ledgers_agree_after_any_fault_and_keep_nothing() {
    for seed in 0..20 {
        let mut world = World::new(seed);
        for _ in 0..4 {
            (world.fault_rate, world.isolated) =
                (0.3, Some(world.rng.random_range(0..=NODES)).filter(|at| *at < NODES));
            world.run(5, 1.2);
        }
        (world.fault_rate, world.isolated) = (0.0, None);
        world.run(4, 1.2);
        world.resubscribe();
        world.run(3, 1.2);
        world.deliver_messages();
        // Simultaneous requests reach the copies in another order, so these may see the end of a prefill later.
        for (copy, owner) in [world.work(1), world.work(2)].concat().into_iter().zip(world.work(0).repeat(2)) {
            assert!(copy.0 >= owner.0 && copy.1 == owner.1, "seed {seed}: {copy:?} instead of {owner:?}");
        }
        world.run(40, 0.0);
        for node in 0..NODES {
            assert_eq!(world.work(node), [(0.0, 0.0); REPLICAS], "seed {seed}, node {node}");
            assert_eq!(
                world.ledgers[node].open_requests(world.now_us, |id| id.origin == node as u64),
                [],
                "seed {seed}, node {node}"
            );
        }
    }
}

#[test]
fn a_second_owner_only_makes_choices_a_little_worse() {
    let mean_wait_us = |isolated| {
        let mut world = World { isolated, ..World::new(1) };
        world.run(200, 1.0);
        world.take_mean_wait_us()
    };
    let one = mean_wait_us(None);
    let two = mean_wait_us(Some(2));
    assert!(one < two && two < 2 * one, "{one} µs with one owner, {two} µs with two");
}

#[test]
fn a_node_that_starts_takes_over_the_requests_in_flight() {
    let mut world = World::new(1);
    world.run(2, 5.0);
    world.run(1, 0.0);
    world.ledgers[2] = Ledger::default();
    world.resubscribe();
    world.run(1, 0.0);
    let queued = |work: Vec<(f64, f64)>| work.into_iter().map(|(queued, _)| queued).collect::<Vec<_>>();
    assert!(queued(world.work(0)).iter().all(|tokens| *tokens > 0.0));
    assert_eq!(queued(world.work(2)), queued(world.work(0)));
}
