//! The simple ways to choose an engine, with which the cost function is compared.

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use std::str::FromStr;
use std::sync::Arc;

/// Number of sessions in each of the two generations of [`Sessions`].
const GENERATION_SESSIONS: usize = 1 << 16;

/// A way to choose among the engines that can serve a request.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Policy {
    /// The engine with the lowest cost.
    #[default]
    #[serde(rename = "prefixd")]
    LowestCost,
    /// The engine that was chosen least recently.
    RoundRobin,
    /// The engine with the fewest requests in flight.
    LeastRequests,
    /// A session stays on the engine that had the fewest requests when it first appeared.
    Sticky,
}

impl Policy {
    /// All policies. Nodes send a policy as its position here.
    pub const ALL: [Self; 4] = [Self::LowestCost, Self::RoundRobin, Self::LeastRequests, Self::Sticky];

    /// The name in settings and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::LowestCost => "prefixd",
            Self::RoundRobin => "round-robin",
            Self::LeastRequests => "least-requests",
            Self::Sticky => "sticky",
        }
    }

    /// True if requests are sent as a load balancer would: without the queue, priorities, slices and pulls.
    pub fn is_simple(self) -> bool {
        self != Self::LowestCost
    }
}

impl FromStr for Policy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let policy = Self::ALL.into_iter().find(|policy| policy.as_str() == text);
        policy.ok_or_else(|| format!("one of {}", Self::ALL.map(Self::as_str).join(", ")))
    }
}

/// The engines of the sessions under [`Policy::Sticky`].
#[derive(Debug, Default)]
pub(super) struct Sessions {
    /// The engines of the recent sessions, and of the sessions before them.
    homes: HashMap<u64, Arc<str>>,
    former_homes: HashMap<u64, Arc<str>>,
}

impl Sessions {
    /// True if a session is on an engine.
    pub(super) fn is_home(&self, session: u64, engine: &Arc<str>) -> bool {
        self.homes.get(&session).or_else(|| self.former_homes.get(&session)) == Some(engine)
    }

    /// Records the engine of a session, unless the session is 0.
    pub(super) fn record(&mut self, session: u64, engine: &Arc<str>) {
        if session == 0 {
            return;
        }
        if self.homes.len() >= GENERATION_SESSIONS {
            self.former_homes = std::mem::take(&mut self.homes);
        }
        self.homes.insert(session, Arc::clone(engine));
    }
}
