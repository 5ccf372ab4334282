//! Tests with inference engines: two engines with their sidecars, three nodes, and chats that share prefixes. What the
//! index says about an engine is compared with the engine's own count of cached tokens.
//!
//! The engine is Dynamo's mock engine, or vLLM with `PREFIXD_TEST_ENGINE=vllm`. `install.sh` installs them.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "a test that cannot go on says so by panicking")]

#[expect(dead_code, reason = "the chaos tests use more of it")]
#[path = "../chaos/harness/mod.rs"]
mod harness;
#[path = "../ports.rs"]
mod ports;

mod chats;
mod deployment;
mod engine;
mod faults;
mod routing;
mod sidecar;
