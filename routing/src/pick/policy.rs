//! The routing policies: the cost function, and the simple policies with which it is compared.

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use std::str::FromStr;
use std::sync::Arc;

/// Number of hashes after which [`Sessions`] starts a new generation, and drops the generation before the last.
const GENERATION_HASHES: usize = 100_000;

/// A way to choose among the replicas that can serve a request.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Policy {
    /// The replica with the lowest cost.
    #[default]
    #[serde(rename = "prefixd")]
    LowestCost,
    /// The replica that was chosen least recently.
    RoundRobin,
    /// The replica with the fewest requests in flight.
    LeastRequests,
    /// A session stays on the replica that had the fewest requests when it first appeared.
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

    /// True if requests are sent as a load balancer would: without the queue, raised priorities and pulls.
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

/// The hashes that link a request to the other requests of its session. A hash of 0 is absent.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Session {
    /// Hash of the session header and an agent's task, or of the whole chat if there is no such header.
    pub current: u64,
    /// Hash of the chat without its last message, which some clients rewrite in the next turn. For an agent with a
    /// session header, hash of that header alone.
    pub history: u64,
    /// The `current` or `history` hash of an earlier request, whose replica is to be chosen again.
    pub previous: u64,
}

/// The hashes by which a request finds its [`Session`]. They depend only on the request, so a trace can record them
/// under any policy. A hash of 0 is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionHashes {
    /// See [`Session::current`].
    pub current: u64,
    /// See [`Session::history`].
    pub history: u64,
    /// Hashes that earlier requests of the session may have had. The first one with a replica is [`Session::previous`].
    pub earlier: Vec<u64>,
    /// [`Session::previous`] if no earlier hash has a replica.
    pub fallback: u64,
}

impl SessionHashes {
    /// The hashes of a session whose requests all have the same hash.
    pub fn named(hash: u64) -> Self {
        Self { current: hash, history: 0, earlier: Vec::new(), fallback: hash }
    }

    /// Returns the result of a function for each hash that is present.
    #[must_use]
    pub fn rehashed(&self, rehash: impl Fn(u64) -> u64) -> Self {
        let if_present = |hash: u64| if hash == 0 { 0 } else { rehash(hash) };
        Self {
            current: if_present(self.current),
            history: if_present(self.history),
            earlier: self.earlier.iter().map(|hash| if_present(*hash)).collect(),
            fallback: if_present(self.fallback),
        }
    }
}

/// The replicas of the sessions under [`Policy::Sticky`].
#[derive(Debug, Default)]
pub(super) struct Sessions {
    /// The replica of each recent session. A chat that several replicas have received, such as a greeting, identifies
    /// no session and has `None`.
    homes: HashMap<u64, Option<Arc<str>>>,
    /// The previous generation of `homes`.
    former_homes: HashMap<u64, Option<Arc<str>>>,
}

impl Sessions {
    /// The replica of a session.
    pub(super) fn home(&self, session: u64) -> Option<&Arc<str>> {
        self.homes.get(&session).or_else(|| self.former_homes.get(&session))?.as_ref()
    }

    pub(super) fn absorb(&mut self, other: Self) {
        self.homes.extend(other.homes);
        self.former_homes.extend(other.former_homes);
    }

    /// Records the replica of a session.
    pub(super) fn record(&mut self, session: Session, replica: &Arc<str>) {
        if self.homes.len() >= GENERATION_HASHES {
            self.former_homes = std::mem::take(&mut self.homes);
        }
        let is_named = session.previous == session.current;
        for hash in [session.current, session.history] {
            if hash == 0 {
                continue;
            }
            let had_other_home = self.homes.get(&hash).is_some_and(|home| home.as_ref() != Some(replica));
            let is_ambiguous = had_other_home && !is_named;
            let home = if is_ambiguous { None } else { Some(Arc::clone(replica)) };
            self.homes.insert(hash, home);
        }
    }
}
