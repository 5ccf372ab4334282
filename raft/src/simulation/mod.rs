//! Simulation of whole clusters on one thread, reproducible by seed. Each host runs the [`Node`](crate::Node) that is
//! shipped, on a real data directory. Only the node's [environment](crate::environment) is simulated.
//!
//! | module | |
//! |---|---|
//! | [`executor`], [`network`], [`disk`], [`environment`] | tasks and time, connections and names, syncs of the log |
//! | [`world`], [`hosts`], [`process`] | the state of a run |
//! | [`clients`], [`policy_changes`], [`operator`], [`faults`] | what happens to a cluster |
//! | [`checker`], [`eviction_model`] | the invariants |
//! | [`run`], [`bootstrap_scenarios`], [`failover_scenarios`], [`progress_scenarios`], [`old_disks`], [`recoveries`], `tests` | the scenarios |
//!
//! Nothing here may use the real clock, or a random number that doesn't come from the seed.
//! docs/contributing/reliability.md says how to run the simulation and what it covers.

mod bootstrap_scenarios;
mod checker;
mod clients;
mod disk;
pub(crate) mod environment;
mod eviction_model;
mod executor;
mod failover_scenarios;
mod faults;
mod hosts;
mod network;
mod old_disks;
mod operator;
mod policy_changes;
mod process;
mod progress_scenarios;
mod recoveries;
mod run;
mod tests;
mod world;
