//! Protocols in which gateways call the router, and the proxy for clients. Each frontend only converts messages; every
//! decision is in [`crate::router`].

pub mod authorize;
pub mod choose;
pub mod ext_proc;
#[doc(hidden)]
pub mod fuzzing;
mod http_errors;
pub mod proxy;
mod request_record;
pub mod route;
