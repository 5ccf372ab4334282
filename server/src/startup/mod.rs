//! Start and stop of a node. [`run`] starts and stops the parts in order; start reading there.

pub mod allocator_env;
pub mod listeners;
pub mod local_models;
pub mod routing;
pub mod run;
pub mod telemetry;
mod warm_up;
