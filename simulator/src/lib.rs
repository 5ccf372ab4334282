//! Engines that compute nothing. [`replay`] plays a request trace against many of them in virtual time, with the picker
//! that the nodes run. [`engine`] is one of them in real time, with the HTTP API and the events of vLLM.
//! [`cluster`] runs the real proxies in front of such engines, in a deterministic simulation.

#![cfg_attr(test, expect(clippy::unwrap_used, reason = "a test may panic"))]

pub mod cluster;
pub mod engine;
pub mod replay;
