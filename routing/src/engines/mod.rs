//! What the router knows of the engines: which exist, which of them may get a request, and what they have cached.

pub(crate) mod filter;
pub(crate) mod health;
pub(crate) mod matches;
pub mod registry;
