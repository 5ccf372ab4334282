//! The prefixd binary: parses the command line and runs one subcommand.

use clap::Parser;
use prefixd::commands::{Cli, Command, run};
use std::io;
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// The memory allocator. Calls allocate many small objects and free them on the same or another thread. mimalloc keeps
/// such objects in pages per thread, the system's allocator in arenas that threads share.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Longest wait for blocking tasks before the process exits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let Cli { command } = Cli::parse();
    let runtime = match build_runtime(&command) {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("can't start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let code = runtime.block_on(run(command));
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    code
}

/// A node runs Raft, the connections between nodes and its background tasks on one thread: a write passes through many
/// tasks, and each move to another thread would cost two context switches. The ports have threads of their own.
fn build_runtime(command: &Command) -> io::Result<Runtime> {
    let mut builder = match command {
        Command::Serve(_) => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.enable_all().build()
}
