//! Runs the router in a node, as an [extension](prefixd_server::extension) of the index service.
//!
//! `prefixd-routing` chooses engines, and knows nothing of Raft or of the process. This crate gives it its
//! [`settings`], its ports (`frontends`), the pods of its pools (`pods`) and the KV cache events of its engines
//! (`subscribe`), and adds its part to the node's metrics and [`overview`]. Without settings, the router
//! contacts no engine, and serves only Choose and the commands for engines. Start reading at [`start()`].

mod affinity_file;
mod choose;
mod engine_admin;
mod frontends;
mod inference_pool;
mod metrics;
pub mod overview;
mod pd_route;
mod pods;
mod service;
pub mod settings;
mod start;
mod subscribe;
mod traced;
mod warm_up;

pub use start::start;
