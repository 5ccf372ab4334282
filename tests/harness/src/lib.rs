//! What tests of whole nodes share: real processes, traffic on them, faults, and what must hold meanwhile.

#![expect(clippy::missing_errors_doc, missing_docs, reason = "only tests use this crate")]

pub mod addresses;
pub mod browser;
pub mod cluster;
pub mod command_line;
pub mod durations;
pub mod findings;
pub mod http;
pub mod in_process;
pub mod invariants;
pub mod namespaces;
pub mod network;
pub mod options;
pub mod producer;
pub mod proxy;
pub mod retry;
pub mod shim;
pub mod small_disks;
pub mod traffic;

/// Path of the binary under test: PREFIXD_BINARY, or the one that Cargo gives to the tests of the root package.
pub fn binary() -> std::path::PathBuf {
    let path = std::env::var_os("PREFIXD_BINARY").or_else(|| std::env::var_os("CARGO_BIN_EXE_prefixd"));
    let path = path.expect("CARGO_BIN_EXE_prefixd names the binary; cargo test sets it");
    std::path::absolute(path).expect("the path of the binary")
}
