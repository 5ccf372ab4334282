//! Chooses the engine that gives a request its first token soonest, without making other requests wait longer.
//!
//! A [`Ledger`] has the requests in flight on each engine (`engine`) and the speed that it has shown (`pace`). From these
//! and the caches, `cost` computes what a request costs on each candidate. docs/ROUTING.md explains the terms, and
//! `prefixd replay` compares them with other ways of choosing.
//!
//! It also has the `places` of the live conversations, and `admission` holds back those for which there is no room.
//! `order` lets short prefills overtake long ones.
//!
//! Time is an argument and nothing here does IO, so the simulator runs the same code.

mod admission;
mod cost;
mod engine;
pub(crate) mod fading;
mod input;
mod ledger;
pub(crate) mod order;
mod pace;
mod places;
mod slots;

pub use admission::{Wait, capacity_tokens};
pub use cost::HOST_LOAD_SHARE;
pub use engine::History;
pub use input::{
    Booking, Candidate, Claim, Deferral, LoadReport, Mark, MarkKind, Order, Progress, Pull, Request, RequestId, Role,
    Slots,
};
pub use ledger::{Choice, Estimate, Ledger, Occupancy, OpenRequest, Work};
pub use places::Place;

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
