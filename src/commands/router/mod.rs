//! The router's part of the command line: `prefixd replay`, and what the router adds to the commands that it shares with
//! the index service. Each module is named after its command.

pub(super) mod ctl;
pub(super) mod demo;
pub(super) mod doctor;
pub mod replay;
pub(super) mod top;
