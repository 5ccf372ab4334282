//! Implementations of openraft's storage, state machine and network traits.

pub(crate) mod append_stream;
pub(crate) mod instance;
pub(crate) mod log_store;
pub(crate) mod network;
pub(crate) mod peer_link;
pub(crate) mod state_machine;
