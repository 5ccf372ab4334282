//! `prefixd dev`: runs a local cluster. Each node is a child process of the same executable, with its own data directory
//! and ports. Nodes that end are not restarted, so that failures can be tried out. [`plan`] decides the flags of the
//! nodes, [`child`] starts and stops one process.

pub(super) mod child;
pub(super) mod plan;
pub(super) mod ready;

use crate::error::usage;
use crate::print;
use anyhow::{Context, Result, anyhow, bail};
use child::{Child, ExitReason, StopSignal};
use plan::{Engine, Node};
use prefixd_net::duration::flag_in_seconds;
use prefixd_net::escape::shell_word;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

const MAX_NODES: u16 = 9;
const MAX_ENGINES: u16 = 64;
/// Timeout for checking whether a local port is in use.
const PORT_CHECK_TIMEOUT: Duration = Duration::from_millis(200);

/// Environment variable with the process id of the parent; set for each child.
const PARENT_VARIABLE: &str = "PREFIXD_EXIT_WITH_PARENT";

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Runs a local cluster for development and tests. Each node is a process with its own data directory, and listens on \
127.0.0.1 only. In production, run one `prefixd serve` per node.

The nodes are called n0, n1, … and keep their data in DIR/n0, DIR/n1, … Node i uses these ports:
  base port + 10 * i      gRPC for gateways and producers
  base port + 10 * i + 1  HTTP: /healthz /readyz /metrics
  base port + 10 * i + 2  HTTP for the controller
  base port + 10 * i + 3  node port, for `prefixd ctl`
  base port + 10 * i + 4  with --engines: POST /v1/route, which returns the engine for a request
  base port + 10 * i + 5  with --engines: endpoint picker for Envoy
  base port + 10 * i + 6  with --engines: proxy for clients of the OpenAI and Anthropic APIs
The engines use the next ports, in steps of 10.

Ctrl-C or SIGTERM stops all nodes gracefully, and a second signal kills them. Reuse the same --data-dir to restart \
the cluster. Nodes that exit are not restarted, so you can kill a node to observe a failover. On Linux, the \
nodes also stop if this command is killed: it passes them its process id in PREFIXD_EXIT_WITH_PARENT.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd dev --nodes 3 --data-dir /tmp/prefixd
  prefixd dev --nodes 1 --engines 2
  prefixd dev --nodes 3 -- --log-level debug    # pass flags to each node's `prefixd serve`";

/// Flags of `prefixd dev`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_NODES)))]
    nodes: u16,
    /// Number of simulated engines, to try routing without a model
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..=i64::from(MAX_ENGINES)))]
    engines: u16,
    /// gRPC port of the first node, from which all other ports are derived
    #[arg(long, value_name = "PORT", default_value_t = 19000, value_parser = clap::value_parser!(u16).range(1..))]
    base_port: u16,
    /// Directory for the data of all nodes
    #[arg(long, value_name = "DIR", default_value = "./prefixd-dev")]
    data_dir: PathBuf,
    /// Time to wait for a node's graceful shutdown before killing the node
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = flag_in_seconds(Duration::ZERO..=Duration::from_hours(1)))]
    stop_timeout: Duration,
    /// Flags to pass to `prefixd serve` on every node
    #[arg(last = true, value_name = "SERVE FLAGS")]
    serve_flags: Vec<String>,
}

/// Runs the subcommand until a signal stops it. Exit code: 0 if all nodes then stopped gracefully, 1 if not or if they
/// ended before, 2 if the cluster can't start.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let executable = std::env::current_exe().context("can't find the executable to run").map_err(usage)?;
    run_cluster(&executable, args, signals()).await
}

/// Makes the kernel stop this process when its parent ends, if it is a node of `prefixd dev`. Without this, nodes would
/// go on running when `dev` is killed. Called by `prefixd serve`. The kernel watches the thread that started the node,
/// which is the main thread of `dev`. Linux only.
pub fn exit_with_parent() {
    let Some(parent) = std::env::var(PARENT_VARIABLE).ok().and_then(|pid| pid.parse::<i32>().ok()) else { return };
    #[cfg(target_os = "linux")]
    {
        use rustix::process;
        if let Err(error) = process::set_parent_process_death_signal(Some(process::Signal::TERM)) {
            eprintln!("this node will keep running if `prefixd dev` is killed: {error}");
        }
        // The parent may have ended before the call.
        if process::getppid().map(|pid| pid.as_raw_nonzero().get()) != Some(parent) {
            std::process::exit(0);
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = parent;
}

/// An event of a process, which is identified by its position in the list of processes.
enum Event {
    Ready { process: usize },
    Exited { process: usize, reason: ExitReason },
}

/// A node or an engine to run.
struct Process {
    name: String,
    /// Address of /readyz.
    http: SocketAddr,
    arguments: Vec<String>,
    is_engine: bool,
}

/// Returns a channel of the signals that stop the cluster.
fn signals() -> mpsc::Receiver<&'static str> {
    use tokio::signal::unix::{SignalKind, signal};
    let (sender, receiver) = mpsc::channel(4);
    for (kind, name) in
        [(SignalKind::interrupt(), "SIGINT"), (SignalKind::terminate(), "SIGTERM"), (SignalKind::hangup(), "SIGHUP")]
    {
        match signal(kind) {
            Ok(mut stream) => {
                let sender = sender.clone();
                tokio::spawn(async move { while stream.recv().await.is_some() && sender.send(name).await.is_ok() {} });
            }
            Err(error) => eprintln!("prefixd dev: can't handle {name}: {error}"),
        }
    }
    receiver
}

async fn run_cluster(executable: &Path, args: Args, signals: mpsc::Receiver<&'static str>) -> Result<ExitCode> {
    let (nodes, engines) = prepare(&args).map_err(usage)?;
    print::text(&plan::table(&nodes));
    let timeout = args.stop_timeout;
    let stop_signals = StopSignals { nodes: StopSignal::new(timeout), engines: StopSignal::new(timeout) };
    let hint = plan::hint(&nodes, &engines);
    let mut processes = Vec::new();
    for Node { name, http, arguments, .. } in nodes {
        processes.push(Process { name, http, arguments, is_engine: false });
    }
    for Engine { name, http, arguments } in engines {
        processes.push(Process { name, http, arguments, is_engine: true });
    }
    // Each process sends at most two events.
    let (sender, events) = mpsc::channel(processes.len() * 2);
    for (index, process) in processes.iter().enumerate() {
        // Must run on the main thread, see `exit_with_parent`.
        match Child::start(executable, &process.name, &process.arguments, None) {
            Ok(child) => {
                let stop_signal = if process.is_engine { &stop_signals.engines } else { &stop_signals.nodes };
                watch(index, process.http, child, stop_signal, &sender);
            }
            Err(error) => {
                stop_signals.kill();
                return Err(usage(anyhow!(error).context(format!("can't run {}", executable.display()))));
            }
        }
    }
    drop(sender);
    Ok(supervise(&processes, &hint, events, signals, &stop_signals).await)
}

/// Signals that stop the processes. Engines stop first, so that they can tell the nodes.
struct StopSignals {
    nodes: StopSignal,
    engines: StopSignal,
}

impl StopSignals {
    fn kill(&self) {
        self.nodes.kill();
        self.engines.kill();
    }
}

/// Plans the nodes and engines, checks that their ports are free, and creates the data directory.
fn prepare(args: &Args) -> Result<(Vec<Node>, Vec<Engine>)> {
    let mut nodes = plan::nodes(args.nodes, args.base_port, &args.data_dir, &args.serve_flags)?;
    let engines = plan::engines(args.engines, &mut nodes)?;
    if let Some(engine) = engines.iter().find(|engine| is_in_use(&engine.http)) {
        bail!("{} (for {}) is in use by another process; use another --base-port", engine.http, engine.name);
    }
    // Another process on a node's HTTP port could be mistaken for a ready node.
    if let Some((node, addr)) = nodes.iter().find_map(|node| Some((node, port_in_use(node)?))) {
        bail!("{addr} (for {}) is in use by another process; use another --base-port", node.name);
    }
    if let Some(highest) = (args.nodes..=MAX_NODES).rev().find(|i| args.data_dir.join(format!("n{i}")).exists()) {
        let dir = args.data_dir.display();
        let found = highest + 1;
        bail!("{dir} has the data of {found} nodes; use --nodes {found}, or another --data-dir");
    }
    std::fs::create_dir_all(&args.data_dir).with_context(|| format!("can't create {}", args.data_dir.display()))?;
    Ok((nodes, engines))
}

/// True if a process listens at an address.
pub(super) fn is_in_use(addr: &SocketAddr) -> bool {
    TcpStream::connect_timeout(addr, PORT_CHECK_TIMEOUT).is_ok()
}

/// Returns an address of the node on which another process listens.
fn port_in_use(node: &Node) -> Option<SocketAddr> {
    let all = [node.grpc, node.http, node.internal, node.node];
    all.into_iter().find(is_in_use)
}

/// Starts tasks that report when a process becomes ready and when it ends.
fn watch(index: usize, http: SocketAddr, child: Child, stop_signal: &StopSignal, sender: &mpsc::Sender<Event>) {
    let on_ready = sender.clone();
    let on_exit = sender.clone();
    let ready = ready::wait(http);
    let polling = tokio::spawn(async move {
        ready.await;
        // Fails only if `supervise` has ended.
        let _ = on_ready.send(Event::Ready { process: index }).await;
    });
    let stop_signal = stop_signal.clone();
    tokio::spawn(async move {
        let reason = child.wait(&stop_signal).await;
        polling.abort();
        let _ = on_exit.send(Event::Exited { process: index, reason }).await;
    });
}

/// Prints events and handles signals until all processes have ended. Prints `hint` when all are ready.
async fn supervise(
    processes: &[Process],
    hint: &str,
    mut events: mpsc::Receiver<Event>,
    mut signals: mpsc::Receiver<&'static str>,
    stop_signals: &StopSignals,
) -> ExitCode {
    let started = Instant::now();
    let mut ready = 0;
    let mut running = processes.len();
    let mut is_stopping = false;
    let mut all_graceful = true;
    let mut running_engines = processes.iter().filter(|process| process.is_engine).count();
    while running > 0 {
        if is_stopping && running_engines == 0 {
            stop_signals.nodes.stop();
        }
        tokio::select! {
            Some(event) = events.recv() => match event {
                Event::Ready { process } => {
                    ready += 1;
                    let elapsed_s = started.elapsed().as_secs_f64();
                    print::line(&format!("{} is ready after {elapsed_s:.1} s", processes[process].name));
                    if ready == processes.len() {
                        print::line(hint);
                    }
                }
                Event::Exited { process, reason } => {
                    let Process { name, arguments, is_engine, .. } = &processes[process];
                    running -= 1;
                    running_engines -= usize::from(*is_engine);
                    all_graceful &= is_stopping && reason.is_success();
                    let mut line = format!("{name} {reason}");
                    if !is_stopping {
                        let words = arguments.iter().map(|argument| shell_argument(argument)).collect::<Vec<_>>();
                        line += &format!("; {running} still running. Start it again with: prefixd {}", words.join(" "));
                    }
                    print::line(&line);
                }
            },
            Some(signal) = signals.recv() => {
                if is_stopping {
                    print::line(&format!("second signal ({signal}): killing {running} processes"));
                    stop_signals.kill();
                } else {
                    print::line(&format!("{signal}: stopping {running} processes"));
                    is_stopping = true;
                    stop_signals.engines.stop();
                }
            }
        }
    }
    if is_stopping && all_graceful { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests;

/// Quotes an argument for a shell. Of `--flag=value`, only the value is quoted.
fn shell_argument(argument: &str) -> String {
    match argument.split_once('=') {
        Some((flag, value)) => format!("{}={}", shell_word(flag), shell_word(value)),
        None => shell_word(argument),
    }
}
