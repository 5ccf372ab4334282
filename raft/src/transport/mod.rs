//! Connections between nodes: channels and calls to peers.

pub(crate) mod address_book;
pub(crate) mod channels;
mod checked_stream;
pub(crate) mod disk_history;
pub(crate) mod limits;
pub(crate) mod peer_error;
pub(crate) mod peer_identity;
pub(crate) mod peer_table;
pub(crate) mod resolver;
