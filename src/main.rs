//! The prefixd binary: parses the command line and runs one subcommand.

use prefixd::commands::{Cli, run_blocking};
use std::process::ExitCode;

/// The memory allocator. Calls allocate many small objects and free them on the same or another thread. mimalloc keeps
/// such objects in pages per thread, the system's allocator in arenas that threads share.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let Cli { command } = Cli::from_environment();
    run_blocking(command)
}
