//! Support for each kind of inference engine. No other crate contains engine-specific paths or metric names.
//!
//! A [`Kind`] dereferences to its [`Dialect`], which each kind implements in a file of its own, beside its [`Profile`].
//! Dialects do no IO: they parse *pages*, the responses to GET requests such as `/metrics`, which the profile lists and
//! a [`PageReader`] fetches. Everything that an engine sends is untrusted.

mod api;
pub mod description;
pub mod dialect;
mod health;
pub mod instructions;
mod kind;
mod llamacpp;
pub mod metrics;
pub mod models;
mod ollama;
mod pages;
pub mod profile;
mod reader;
pub mod reading;
mod registry;
pub mod rendered;
pub mod settings;
mod sglang;
#[cfg(test)]
mod tests;
pub mod tokenizer;
pub mod transfer;
mod unknown;
mod usage;
mod vllm;

pub use api::Api;
pub use dialect::Dialect;
pub use kind::Kind;
pub use pages::Pages;
pub use profile::Profile;
pub use reader::{LoadReading, PageReader};
pub use usage::Usage;
