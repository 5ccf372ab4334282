//! Tests of `prefixd doctor` with real nodes, engines and sidecars: each test breaks one thing, and the command must
//! name it. The engines are those of `prefixd simulated-engine`, or only their HTTP pages.

mod deployment;
mod engine_settings;
mod gateway_settings;
mod https;
mod index;
mod node_settings;
mod requests;
mod roles;
