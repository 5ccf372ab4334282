//! The command line of prefixd: one file or folder for each subcommand. Each has its own `Args` and a `run` function.
//! The commands and checks of the router are in [`router`].

pub mod backup;
pub mod bench;
pub mod ctl;
pub mod demo;
pub mod dev;
pub mod doctor;
pub mod generate;
pub mod help;
pub mod lookup;
mod ports;
pub mod recover;
pub mod report;
pub mod restore;
pub mod router;
pub mod serve;
pub mod sidecar;
pub mod simulated_engine;
pub mod top;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use prefixd_net::port_runtime::cores_up_to;
use router::replay;
use rustix::fs::Mode;
use std::io;
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// Longest wait for blocking tasks before the process exits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Most threads for the async tasks of a command. A sidecar has little memory, and its host can have hundreds of cores.
const MAX_WORKER_THREADS: usize = 4;

/// A replicated index of the prompt prefixes that inference engines have cached, and a router that builds on it
#[derive(Debug, Parser)]
#[command(name = "prefixd", version, arg_required_else_help = true, help_template = help::template::<Command>("prefixd", help::GROUPS))]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses the arguments and variables of the process, or exits with a usage error.
    pub fn from_environment() -> Self {
        let mut command = without_empty_variables(Self::command());
        let parsed = Self::from_arg_matches_mut(&mut command.get_matches_mut());
        parsed.unwrap_or_else(|error| error.format(&mut command).exit())
    }
}

/// Makes an empty variable count as unset, as templates of deployments produce them.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |arg: &clap::Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    command.mut_args(|arg| if is_empty(&arg) { arg.env(None) } else { arg }).mut_subcommands(without_empty_variables)
}

/// Subcommands of prefixd.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node, which stores the index and can route requests
    #[command(long_about = serve::LONG_ABOUT, after_long_help = serve::EXAMPLES)]
    Serve(Box<serve::Args>),
    /// Demonstrate the index and the router on three local nodes
    #[command(long_about = demo::LONG_ABOUT, after_long_help = demo::EXAMPLES)]
    Demo(demo::Args),
    /// Inspect and administer a node or cluster
    Ctl(ctl::Args),
    /// Monitor the cluster, its engines and their load
    #[command(long_about = top::LONG_ABOUT, after_long_help = top::EXAMPLES)]
    Top(top::Args),
    /// Create a new cluster from one surviving data directory
    #[command(long_about = recover::LONG_ABOUT, after_long_help = recover::EXAMPLES)]
    Recover(recover::Args),
    /// Verify and inspect the files of `prefixd ctl backup`
    Backup(backup::Args),
    /// Create a new cluster from a backup
    #[command(long_about = restore::LONG_ABOUT, after_long_help = restore::EXAMPLES)]
    Restore(restore::Args),
    /// Run a local cluster for development
    #[command(long_about = dev::LONG_ABOUT, after_long_help = dev::EXAMPLES)]
    Dev(dev::Args),
    /// Look up which replicas have a prompt's prefix cached
    #[command(long_about = lookup::LONG_ABOUT, after_long_help = lookup::EXAMPLES)]
    Lookup(lookup::Args),
    /// Check a cluster, and diagnose missing cache hits
    #[command(long_about = doctor::LONG_ABOUT, after_long_help = doctor::EXAMPLES)]
    Doctor(Box<doctor::Args>),
    /// Report which prefixes a replica has cached or evicted
    #[command(long_about = report::LONG_ABOUT, after_long_help = report::EXAMPLES)]
    Report(report::Args),
    /// Subscribe to engines' KV events and report them to a cluster
    #[command(long_about = sidecar::LONG_ABOUT, after_long_help = sidecar::EXAMPLES)]
    Sidecar(Box<sidecar::Args>),
    /// Run a simulated engine that needs no model or GPU
    #[command(long_about = simulated_engine::LONG_ABOUT, after_long_help = simulated_engine::EXAMPLES)]
    SimulatedEngine(simulated_engine::Args),
    /// Replay a request trace against simulated engines
    #[command(long_about = replay::LONG_ABOUT, after_long_help = replay::EXAMPLES)]
    Replay(replay::Args),
    /// Measure the throughput and latency of a cluster
    #[command(long_about = bench::LONG_ABOUT, after_long_help = bench::EXAMPLES)]
    Bench(bench::Args),
    /// Generate shell completions or man pages
    #[command(subcommand)]
    Generate(generate::Generate),
}

/// Like [`run`], on a runtime that suits the subcommand.
pub fn run_blocking(command: Command) -> ExitCode {
    prepare_process(&command);
    let runtime = match build_runtime(&command) {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("can't start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let code = runtime.block_on(run(command));
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    prefixd_net::log_writer::flush_standard_streams();
    code
}

/// Changes the settings of the process, before it has further threads.
fn prepare_process(command: &Command) {
    // Data directories, backups, logs and traces have the tenants' names, hashes and templates. Only man pages and
    // completions are meant for all users.
    if !matches!(command, Command::Generate(_)) {
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
    }
    match command {
        Command::Serve(_) => prefixd_allocator::shorten_purge_delay(),
        Command::Sidecar(_) => prefixd_allocator::purge_large_buffers_at_once(),
        _ => {}
    }
}

/// A node runs Raft, the connections between nodes and its background tasks on one thread: a write passes through many
/// tasks, and each move to another thread would cost two context switches. The ports have threads of their own.
fn build_runtime(command: &Command) -> io::Result<Runtime> {
    match command {
        Command::Serve(_) => Builder::new_current_thread().enable_all().build(),
        // The load must be able to saturate a large cluster.
        Command::Bench(_) => Builder::new_multi_thread().enable_all().build(),
        _ => Builder::new_multi_thread().worker_threads(cores_up_to(MAX_WORKER_THREADS)).enable_all().build(),
    }
}

/// Runs a subcommand, and prints its error. Exit code: 0 for success, 1 for a failure, 2 for invalid flags.
pub async fn run(command: Command) -> ExitCode {
    if matches!(command, Command::Serve(_) | Command::SimulatedEngine(_)) {
        dev::exit_with_parent();
    }
    let (name, result) = match command {
        Command::Serve(args) => ("serve", serve::run(*args).await),
        Command::Ctl(args) => ("ctl", ctl::run(&args).await),
        Command::Top(args) => ("top", top::run(args).await),
        Command::Recover(args) => ("recover", recover::run(args).await),
        Command::Backup(args) => ("backup", backup::run(args).await),
        Command::Restore(args) => ("restore", restore::run(args).await),
        Command::Demo(args) => ("demo", demo::run(args).await),
        Command::Dev(args) => ("dev", dev::run(args).await),
        Command::Lookup(args) => ("lookup", lookup::run(args).await),
        Command::Doctor(args) => ("doctor", doctor::run(*args).await),
        Command::Report(args) => ("report", report::run(args).await),
        Command::Sidecar(args) => ("sidecar", sidecar::run(*args).await),
        Command::SimulatedEngine(args) => ("simulated-engine", simulated_engine::run(args).await),
        Command::Replay(args) => ("replay", replay::run(args).await),
        Command::Bench(args) => ("bench", bench::run(args).await),
        Command::Generate(generate) => ("generate", generate::run(&generate)),
    };
    crate::error::exit_code(name, result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_help_of_each_tool_has_a_description_and_examples() {
        let mut prefixd = Cli::command();
        for name in [
            "demo",
            "top",
            "recover",
            "restore",
            "dev",
            "lookup",
            "doctor",
            "report",
            "sidecar",
            "simulated-engine",
            "replay",
            "bench",
        ] {
            let subcommand = prefixd.find_subcommand_mut(name).unwrap();
            let about = subcommand.get_about().unwrap().to_string();
            let help = subcommand.render_long_help().to_string();
            assert!(!help.starts_with(&format!("{about}\n\nUsage")), "{name} has no long description:\n{help}");
            assert!(help.contains("Examples:\n") && help.contains(&format!("  prefixd {name} ")), "{name}:\n{help}");
        }
    }
}
