//! Start and stop of a node. [`process`] reacts to signals and successors, and [`run`] starts and stops the parts in
//! order.

mod handover;
pub mod heap;
pub mod host;
pub mod listeners;
pub mod local_models;
pub mod process;
pub mod reload;
pub mod run;
mod steps;
mod systemd;
pub mod telemetry;
