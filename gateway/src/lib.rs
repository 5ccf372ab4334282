//! Chooses the engine for a request, in the protocols that gateways speak.
//!
//! The fronts are `endpoint_picker` (Envoy and Gateway API), `route_api` (any proxy that can call a URL) and `kv_indexer`
//! (SGLang's router). The first two choose with `router`; the last returns what each engine has cached.

#![cfg_attr(test, expect(clippy::unwrap_used, reason = "a test may panic"))]

pub mod authorize;
mod body_memory;
mod cached_blocks;
pub mod counters;
pub mod endpoint_picker;
mod engine_client;
pub mod fleet;
mod http_errors;
pub mod kv_indexer;
mod openai;
pub mod pick;
mod request_body;
pub mod route;
pub mod route_api;
pub mod router;
pub mod text;
pub mod tokenizer_check;
pub mod tokens;
