//! What the router knows of the engines. A [`pool`] says which may get a request, [`health`] and `failures` which of them
//! work, [`load`] how busy they are, and the index what they have cached (`matches`).
//!
//! The [`registry`] has this knowledge for each tenant. A task for each tenant (`watch`) resolves host names and probes
//! the engines, so that no request waits for that.

pub(crate) mod addresses;
pub(crate) mod client_keys;
pub mod config;
mod discovery;
pub(crate) mod dns;
pub mod engine;
pub(crate) mod failures;
pub(crate) mod filter;
pub mod health;
pub(crate) mod inventory;
pub(crate) mod large_pool;
pub mod load;
pub(crate) mod matches;
pub(crate) mod models;
pub mod networks;
pub(crate) mod overrides;
pub mod pods;
pub mod pool;
pub mod probe;
pub(crate) mod pulls;
pub mod registry;
mod rendering;
pub(crate) mod responses;
pub(crate) mod retries;
pub mod role_warnings;
pub(crate) mod roles;
pub(crate) mod service;
mod slot_queue;
pub(crate) mod tenant;
pub mod trace;
mod watch;
