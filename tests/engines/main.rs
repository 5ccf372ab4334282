//! Tests with inference engines: two engines with their sidecars, three nodes, and chats that share prefixes. What the
//! index says about an engine is compared with the engine's own count of cached tokens. In `picks`, a real Envoy is in
//! front of the engines, and `fail_open` compares Envoy with and without prefixd. `causes` checks why tokens were
//! computed. `istio` checks that responses arrive unchanged when Envoy has Istio's settings.
//!
//! The engine is Dynamo's mock engine, or vLLM with `PREFIXD_TEST_ENGINE=vllm`. `install.sh` installs them, and
//! `install-envoy.sh` Envoy. `kinds` has the tests with SGLang, llama.cpp and Ollama.

use prefixd_test_support::ports;

mod causes;
mod chats;
mod deployment;
mod endpoints;
mod engine;
mod envoy;
mod fail_open;
mod faults;
mod istio;
mod kinds;
mod picks;
mod process;
mod routing;
