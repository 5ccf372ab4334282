//! Start and stop of a node. [`process`] reacts to signals and successors, and [`run`] starts and stops the parts in order.

mod affinity_file;
pub mod allocator_env;
mod engine_admin;
mod handover;
pub mod listeners;
pub mod local_models;
pub mod process;
pub mod reload;
pub mod routing;
pub mod run;
mod systemd;
pub mod telemetry;
mod warm_up;
