//! Chooses the replica that answers a request soonest, without making other requests wait longer.
//!
//! A *replica* is one KV cache with its own queue. An engine has one replica for each data-parallel rank.
//!
//! The [`Ledger`] tracks the requests in flight, and the prompts that each `replica` has yet to compute. `token_time`
//! learns the prefill time per token from those prompts. `capacity` predicts the time of an answer and its wait for a
//! slot or for memory, with the `step_time` that the engines' metrics show. `cost` combines these values and the cached
//! prefixes into the cost of a request on each candidate. docs/contributing/router-design.md explains the cost
//! function.
//!
//! The ledger also has the `queue`. A request waits there while another API key is owed its share (`fairness`), while
//! shorter prefills go first (`order`), or while `admission` protects the cache `reservations` of live conversations.
//!
//! Every node has a ledger. The node that receives a request is its *origin*. One node, the model's *owner*, chooses
//! the replicas for all requests of that model, and keeps their queue.
//!
//! Time is an argument and nothing here does IO, so the simulator runs the same code.

mod admission;
mod capacity;
mod concurrency;
mod cost;
pub(crate) mod decaying;
mod fairness;
mod input;
mod ledger;
mod measured;
mod order;
mod policy;
mod popularity;
mod queue;
mod replica;
mod reservations;
mod resource;
mod slots;
mod step_time;
mod token_time;
mod tuning;

pub use admission::capacity_tokens;
pub use cost::HOST_LOAD_SHARE;
pub use input::{
    Assignment, Candidate, Claim, HashedPrefix, LoadReport, Order, PrefixKind, Progress, Pull, Reading, Request,
    RequestId, Role, Slots, WorkCounters,
};
pub use ledger::choice::{Choice, Estimate};
pub use ledger::demand::Demand;
pub(crate) use ledger::demand::Member;
pub(crate) use ledger::occupancy::EngineQueue;
pub use ledger::occupancy::Occupancy;
pub(crate) use ledger::siblings::LedgerUsage;
pub use ledger::snapshot::OpenRequest;
pub use ledger::{Ledger, Work};
pub use measured::Measured;
pub use policy::{Policy, Session, SessionHashes};
pub use queue::Wait;
pub use replica::History;
pub use reservations::{IdleTime, Reservation};
pub use resource::Resource;
pub use tuning::Tuning;

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
