//! Protocols in which gateways call the router. Each front only converts messages; every decision is in [`crate::router`].

pub mod authorize;
mod errors;
pub mod ext_proc;
pub mod route;
pub mod sglang;
