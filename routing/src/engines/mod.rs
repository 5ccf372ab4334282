//! What the router knows of the engines: which exist, and what they have cached.

pub(crate) mod matches;
pub mod registry;
