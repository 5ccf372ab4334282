//! Reads the body of a client's request within a memory budget, and parses it. All input is untrusted.
//!
//! `parse` chooses the parser of the API: `chat`, `completions`, `responses` or `messages`. Each gives a
//! [`prompt::Prompt`], and nothing outside this module knows their formats.

pub(crate) mod body;
mod cache_options;
mod chat;
mod completions;
mod digest;
mod fields;
pub(crate) mod memory;
mod messages;
pub(crate) mod model_field;
pub(crate) mod parse;
mod prefix_hash;
pub(crate) mod prompt;
mod responses;
pub(crate) mod sanitize;
#[cfg(test)]
mod tests;
