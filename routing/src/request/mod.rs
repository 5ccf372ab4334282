//! Reads the body of a client's request within a memory budget, and parses it. Everything in it is hostile.

pub(crate) mod body;
pub(crate) mod memory;
pub(crate) mod openai;
pub(crate) mod prompt;
