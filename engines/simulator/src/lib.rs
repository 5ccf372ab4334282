//! Engines that compute nothing. [`model`] decides what such an engine does in each step, and how long the step takes.
//! [`engine`] gives one engine the HTTP API and the events of vLLM.

pub mod engine;
pub mod model;
