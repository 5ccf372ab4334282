//! The server: everything that `prefixd serve` runs. [`run`] starts and stops the parts in order; start reading there.

pub mod allocator_env;
pub mod credentials;
pub mod gateway;
pub mod health;
pub mod listeners;
pub mod local_models;
pub mod policy_file;
pub mod run;
pub mod telemetry;
