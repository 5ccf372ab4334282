//! Chooses the engine for a request, in the protocols that gateways speak.
//!
//! A request arrives at a front in [`api`]. The [`router`] then parses it (`request`), recognizes its
//! conversation and its blocks (`identify`, with the token ids of [`tokenize`]), asks which [`engines`] exist and what
//! they have cached, and chooses one ([`pick`]) together with the other nodes ([`live`]). `response` reads what the engine
//! answers, and [`accuracy`] compares the predictions with what the engines find. The [`journal`] has the
//! requests that have ended. Operators change the engines through [`admin`].

#![cfg_attr(test, expect(clippy::unwrap_used, reason = "a test may panic"))]

pub mod accuracy;
pub mod admin;
pub mod api;
pub mod engines;
mod identify;
mod index_view;
pub mod journal;
pub mod keys;
mod limits;
pub mod live;
pub mod metrics;
mod outbox;
pub mod pick;
mod reason;
mod recent;
mod request;
mod response;
pub mod router;
pub mod tokenize;

pub use index_view::{Freshness, IndexView, ReadIndex};
pub use limits::MemoryLimits;
pub use reason::Reason;
