//! The router's view of the engines. A [`pool`] lists the eligible replicas, [`health`] and `failures` detect broken
//! engines, [`load`] measures how busy the engines are, and `matches` looks up their cached prefixes in the index.
//!
//! The [`registry`] holds this state for each tenant. A background task per tenant (`watch`) resolves host names and
//! probes the engines, off the request path.
//!
//! An engine that the node may not contact has no [`engine::Engine::url`]. Only gateways can be sent there, and
//! its sidecar reads it for the node.

pub(crate) mod addresses;
mod backoff;
pub(crate) mod client_keys;
pub mod config;
mod departures;
mod discovery;
pub(crate) mod dns;
pub mod engine;
pub(crate) mod failures;
pub(crate) mod filter;
pub(crate) mod gateway_requests;
pub mod health;
pub(crate) mod inventory;
pub(crate) mod large_pool;
mod ledgers;
pub mod load;
pub(crate) mod matches;
pub(crate) mod model_directory;
pub(crate) mod models;
pub(crate) mod name_set;
pub mod names;
pub mod networks;
pub(crate) mod overrides;
pub mod pods;
pub mod pool;
pub mod probe;
pub(crate) mod pulls;
pub mod registry;
mod replacement;
pub(crate) mod responses;
pub(crate) mod retries;
mod role_problems;
pub(crate) mod roles;
mod scan;
pub(crate) mod service;
pub(crate) mod silent_requests;
mod slot_queue;
pub(crate) mod tenant;
mod waking;
mod watch;
