//! What the router knows of the engines: which exist, whether they work, and what they have cached.

pub(crate) mod health;
pub(crate) mod matches;
pub mod registry;
