//! Chooses the replica that answers a request soonest, without making other requests wait longer.
//!
//! A [`Ledger`] tracks each replica's requests in flight (`replica`) and measured prefill time per token (`token_time`).
//! `capacity` predicts the time of an answer and its wait for room, with the `step_time` that the metrics show. `cost`
//! combines all that with the cached prefixes into the cost of a request on each candidate. docs/ROUTING.md explains
//! the cost function, and `prefixd replay` compares it with other routing policies.
//!
//! The ledger also has the `queue`. A request waits there while another key is owed its share (`fairness`), while
//! shorter prefills go first (`order`), or while `admission` protects the cache `reservations` of live conversations.
//!
//! Time is an argument and nothing here does IO, so the simulator runs the same code.

mod admission;
mod capacity;
mod cost;
pub(crate) mod decaying;
mod fairness;
mod input;
mod ledger;
mod measured;
pub(crate) mod order;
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
pub use ledger::demand::Demand;
pub(crate) use ledger::demand::Member;
pub use ledger::occupancy::Occupancy;
pub use ledger::{Choice, Estimate, Ledger, OpenRequest, Work};
pub use measured::Measured;
pub use policy::{Policy, Session};
pub use queue::Wait;
pub use replica::History;
pub use reservations::{IdleTime, Reservation};
pub use resource::Resource;
pub use tuning::Tuning;

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
