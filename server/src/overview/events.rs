//! Recent changes of the nodes and the engines. A node observes their state at an interval, and each difference between
//! two observations becomes an event. A member or an engine that is in only one of them causes no event.

use prefixd_index::engine::{EngineStatus, ReplicaId};
use prefixd_raft::Node;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Time between two observations.
pub const EVENT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of events that are kept.
const MAX_EVENTS: usize = 50;

/// A change of a node or an engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Event {
    /// When it was noticed, in seconds since the Unix epoch.
    pub time_s: u64,
    /// What has happened, as a sentence.
    pub text: String,
    /// True if it is a change for the worse.
    pub is_problem: bool,
}

/// The latest events, the newest first.
#[derive(Debug, Default)]
pub struct EventLog(VecDeque<Event>);

impl EventLog {
    /// Adds an event. At the limit, the oldest event is dropped.
    pub fn push(&mut self, event: Event) {
        self.0.push_front(event);
        self.0.truncate(MAX_EVENTS);
    }

    /// Adds these events to a list that has the newest first, and keeps the list within the limit.
    pub fn merge_into(&self, events: &mut Vec<Event>) {
        events.extend(self.0.iter().cloned());
        events.sort_by_key(|event| std::cmp::Reverse(event.time_s));
        events.truncate(MAX_EVENTS);
    }
}

/// The state of the nodes and the engines at one time.
#[derive(Default)]
pub(crate) struct Observation {
    time_s: u64,
    /// Name of this node.
    node: String,
    leader: Option<String>,
    /// The other members by name.
    peers: BTreeMap<String, Link>,
    registrations: BTreeMap<ReplicaId, Registration>,
}

/// Whether this node receives the live state of a peer.
#[derive(PartialEq)]
enum Link {
    Connected,
    Disconnected,
}

struct Registration {
    epoch: u64,
    /// True if a node has registered the engine. A new epoch may then be a handover between nodes, and not a restart.
    is_from_node: bool,
    status: EngineStatus,
}

/// Compares each observation with the previous one, and logs the differences.
#[derive(Default)]
pub(crate) struct EventRecorder {
    previous: Option<Observation>,
    log: EventLog,
}

impl Observation {
    /// Reads the current state. `connected` has the ids of the peers whose live state this node receives.
    pub(crate) fn read(node: &Node, connected: &BTreeSet<u64>) -> Self {
        let status = node.status();
        let time_s = Duration::from_micros(status.wall_us).as_secs();
        let mut now = Self { time_s, node: status.node_name, ..Self::default() };
        for member in status.members {
            if status.leader == Some(member.node_id) {
                now.leader = Some(member.name.clone());
            }
            if member.node_id != status.node_id {
                let link = if connected.contains(&member.node_id) { Link::Connected } else { Link::Disconnected };
                now.peers.insert(member.name, link);
            }
        }
        // An unready node may be replaying old registrations, which must not appear as new events.
        let registered = if status.ready { node.view().engines() } else { Vec::new() };
        for replica in registered {
            let registration = Registration {
                epoch: replica.engine.epoch,
                is_from_node: replica.engine.registration.info.is_from_node,
                status: replica.state.status,
            };
            now.registrations.insert(replica.engine.registration.id, registration);
        }
        now
    }

    fn notice(&self, text: String) -> Event {
        Event { time_s: self.time_s, text, is_problem: false }
    }

    fn problem(&self, text: String) -> Event {
        Event { is_problem: true, ..self.notice(text) }
    }

    fn changes_of_nodes(&self, before: &Self) -> Vec<Event> {
        let mut events = Vec::new();
        for (name, link) in &self.peers {
            if before.peers.get(name).is_some_and(|old| old != link) {
                events.push(match link {
                    Link::Connected => self.notice(format!("Node {name} has connected.")),
                    Link::Disconnected => self.problem(format!("Node {name} has stopped or can't be reached.")),
                });
            }
        }
        if self.leader != before.leader {
            events.push(match &self.leader {
                Some(name) => self.notice(format!("Node {name} is the leader.")),
                None => self.problem("No leader can be reached.".to_owned()),
            });
        }
        events
    }

    fn changes_of_engines(&self, before: &Self) -> Vec<Event> {
        let mut events = Vec::new();
        for (id, registration) in &self.registrations {
            let name = &id.replica;
            let Some(old) = before.registrations.get(id) else { continue };
            if registration.epoch != old.epoch && !registration.is_from_node {
                events.push(self.notice(format!("Engine {name} has registered again, probably after a restart.")));
            } else if registration.status != old.status {
                events.push(match registration.status {
                    EngineStatus::Active => self.notice(format!("Engine {name} reports again.")),
                    EngineStatus::Silent => self.problem(format!("Engine {name} has stopped reporting.")),
                    EngineStatus::Leaving => self.problem(format!("Engine {name} is leaving.")),
                });
            }
        }
        events
    }
}

impl EventRecorder {
    /// Adds the changes since the previous observation.
    pub(crate) fn observe(&mut self, now: Observation) {
        if self.previous.is_none() {
            self.log.push(now.notice(format!("Node {} has started.", now.node)));
        }
        // The first observation is compared with an empty one, which announces the leader.
        let before = self.previous.take().unwrap_or_default();
        for event in [now.changes_of_engines(&before), now.changes_of_nodes(&before)].concat() {
            self.log.push(event);
        }
        self.previous = Some(now);
    }

    /// The events, the newest first.
    pub(crate) fn latest(&self) -> Vec<Event> {
        self.log.0.iter().cloned().collect()
    }
}
