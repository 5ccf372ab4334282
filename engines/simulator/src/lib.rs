//! Engines that compute nothing. [`model`] decides what such an engine does in each step, and how long the step takes.
//! [`replay`] plays a request trace against many engines in virtual time, with the picker that the nodes run.
//! [`engine`] gives one engine the HTTP API and the events of vLLM.

#![cfg_attr(test, expect(clippy::unwrap_used, reason = "a test may panic"))]

pub mod engine;
pub mod model;
pub mod replay;
