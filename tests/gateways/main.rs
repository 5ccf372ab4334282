//! Tests with real gateways in front of two inference engines, and three nodes that choose between them.
//!
//! The engine is Dynamo's mock engine, or vLLM with `PREFIXD_TEST_ENGINE=vllm`. `tests/engines/install.sh` installs them, and
//! `install.sh` in this folder the gateways.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "a test that cannot go on says so by panicking")]

#[expect(dead_code, reason = "the tests with engines use more of it")]
#[path = "../engines/chats.rs"]
mod chats;
#[expect(dead_code, reason = "the tests with engines use more of it")]
#[path = "../engines/engine.rs"]
mod engine;
#[expect(dead_code, reason = "the chaos tests use more of it")]
#[path = "../chaos/harness/mod.rs"]
mod harness;
#[path = "../ports.rs"]
mod ports;
#[expect(dead_code, reason = "the tests with engines use more of it")]
#[path = "../engines/sidecar.rs"]
mod sidecar;

mod envoy;
mod picks;
