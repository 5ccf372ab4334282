//! Chooses the engine for a request, in the protocols that gateways speak.
//!
//! A request arrives at a frontend in [`api`]. The [`router`] parses the body (`request`), identifies its conversation
//! and blocks (`identify`, with token ids from [`tokenize`]), and looks up the [`engines`] and their cached prefixes.
//! It then chooses an engine ([`pick`]) in coordination with the other nodes ([`live`]). `response` parses the engine's
//! response, and the [`journal`] records finished requests. Operators manage engines through [`admin`].

pub mod admin;
pub mod api;
pub mod engines;
pub mod finding_codes;
pub mod hit_counts;
mod identify;
mod index_view;
pub mod journal;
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
mod wait_cause;

pub use index_view::{Freshness, IndexView, ReadIndex};
pub use limits::MemoryLimits;
pub use reason::Reason;
pub use wait_cause::{WaitCause, Waits};
