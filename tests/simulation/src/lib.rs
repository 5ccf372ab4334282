//! What the tests add to `prefixd-simulator`. [`engine`] gives a simulated engine limits, faults and KV connectors.
//! [`cluster`] runs the real proxies in front of such engines, in a deterministic [`simulation`].
//! [`balancer`] is a plain load balancer for such a simulation, and [`gateway`] one that calls Choose.

pub mod balancer;
pub mod cluster;
pub mod engine;
pub mod gateway;
pub mod simulation;
