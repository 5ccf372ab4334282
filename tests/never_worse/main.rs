//! The proxy and `Choose` are never worse than round-robin, whatever the engines do.
//!
//! Each `round` has two equal fleets of simulated engines, which get the same requests and faults at the same time. New
//! nodes are in front of one fleet, and the clients call the engines of the other in turn. `plan` has the behaviors that
//! rounds are drawn from, and `setup` has their roles and connectors. Most rounds are `simulated` in virtual time, and a
//! few run on `sockets`. `scenarios` uses the same parts for fixed sequences, and `choose` for rounds with
//! gateways and sidecars. `live_faults` has the faults of the nodes themselves.

mod choose;
mod fleet;
mod frozen_prefill;
mod live_faults;
mod outcome;
mod plan;
mod requests;
mod round;
mod scenarios;
mod setup;
mod simulated;
mod sockets;
