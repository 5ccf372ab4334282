//! Engines that compute nothing. [`model`] decides what such an engine does in each step, and how long the step takes.
//! [`replay`] plays a request trace against many engines in virtual time, with the picker that the nodes run.
//! [`engine`] gives one engine the HTTP API, the events and the faults of vLLM.
//! [`cluster`] runs the real proxies in front of such engines, in a deterministic simulation.

#![cfg_attr(test, expect(clippy::unwrap_used, reason = "a test may panic"))]

pub mod cluster;
pub mod engine;
pub mod model;
pub mod replay;
