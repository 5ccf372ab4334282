//! `prefixd ctl engine`: lists, adds, drains and removes engines, and sends them commands.

use crate::print;
use crate::table::{self, known};
use anyhow::Result;
use clap::Subcommand;
use prefixd_proto::admin::ManageEnginesRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_routing::admin::POLL_INTERVAL;
use prefixd_routing::admin::messages::{Arguments, CommandResult, EngineDescription, Outcome, State};
use prefixd_server::config::parse;
use serde_json::{Value, json};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// How often `drain --wait` prints its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Flags of `prefixd ctl engine`.
#[derive(Debug, clap::Args)]
pub(crate) struct EngineArgs {
    /// Tenant of the engines [default: the node's --default-tenant]
    #[arg(long, value_name = "NAME", global = true)]
    tenant: Option<String>,
    #[command(subcommand)]
    command: EngineCommand,
}

#[derive(Debug, Subcommand)]
enum EngineCommand {
    /// List the engines and the cost of removing each engine
    ///
    /// Exclusive tokens belong to active conversations and are cached on no other engine.
    List,
    /// Add an engine to a pool on all nodes, change its role, or return a removed engine to service
    Add {
        /// URL of the engine, as in --engines
        url: String,
        /// Name of the pool [default: the default pool, or the only pool]
        #[arg(long, value_name = "NAME")]
        pool: Option<String>,
        /// Phases of a request that the engine runs [default: its current role, or both]
        #[arg(long, value_parser = ["prefill", "decode", "both"])]
        role: Option<String>,
    },
    /// Stop sending new conversations to an engine, and gradually move its active conversations to other engines
    Drain {
        /// URL, address or replica id of the engine
        engine: String,
        /// Time after which the engine receives no more requests [default: 5m]
        #[arg(long, value_name = "DURATION", value_parser = parse::argument(deadline))]
        deadline: Option<Duration>,
        /// Wait for a replacement that is still starting, and then until the engine can be stopped
        #[arg(long)]
        wait: bool,
        /// Continue even if a model is left without a healthy engine
        #[arg(long)]
        force: bool,
    },
    /// Return a drained engine to service
    Undrain {
        /// URL, address or replica id of the engine
        engine: String,
    },
    /// Remove an engine from all pools immediately; in-flight requests continue
    Remove {
        /// URL, address or replica id of the engine
        engine: String,
        /// Continue even if a model is left without a healthy engine
        #[arg(long)]
        force: bool,
    },
    /// Put engines to sleep, which frees their GPU memory
    Sleep(Target),
    /// Wake sleeping engines
    Wake(Target),
    /// Clear the prefix caches of engines
    ResetCache(Target),
    /// Load a LoRA adapter
    LoadAdapter {
        #[command(flatten)]
        target: Target,
        /// Model name under which clients use the adapter
        #[arg(long)]
        name: String,
        /// Path of the adapter on the engines
        #[arg(long)]
        path: String,
    },
    /// Unload a LoRA adapter
    UnloadAdapter {
        #[command(flatten)]
        target: Target,
        /// Model name of the adapter
        #[arg(long)]
        name: String,
    },
    /// Send an arbitrary POST request to engines
    Call {
        #[command(flatten)]
        target: Target,
        /// Path and query, such as /sleep?level=2
        #[arg(long)]
        path: String,
        /// Body of the request
        #[arg(long, value_name = "JSON", value_parser = |text: &str| text.parse::<Value>())]
        body: Option<Value>,
    },
}

/// The engines that get a command.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Target {
    /// URL, address or replica id of the engine
    engine: Option<String>,
    /// Select all engines of this pool, such as "default"
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
}

impl Target {
    fn arguments(&self) -> Arguments {
        Arguments { engine: self.engine.clone(), pool: self.pool.clone(), ..Arguments::default() }
    }
}

impl EngineCommand {
    /// Name and arguments of the operation.
    fn operation(&self) -> (&'static str, Arguments) {
        let of = |engine: &String| Arguments { engine: Some(engine.clone()), ..Arguments::default() };
        match self {
            Self::List => ("list", Arguments::default()),
            Self::Add { url, pool, role } => ("add", Arguments { pool: pool.clone(), role: role.clone(), ..of(url) }),
            Self::Drain { engine, deadline, force, .. } => {
                let deadline_seconds = deadline.map(|time| time.as_secs());
                ("drain", Arguments { deadline_seconds, force: *force, ..of(engine) })
            }
            Self::Undrain { engine } => ("undrain", of(engine)),
            Self::Remove { engine, force } => ("remove", Arguments { force: *force, ..of(engine) }),
            Self::Sleep(target) => ("sleep", target.arguments()),
            Self::Wake(target) => ("wake", target.arguments()),
            Self::ResetCache(target) => ("reset-cache", target.arguments()),
            Self::LoadAdapter { target, name, path } => (
                "load-adapter",
                Arguments { adapter: Some(name.clone()), path: Some(path.clone()), ..target.arguments() },
            ),
            Self::UnloadAdapter { target, name } => {
                ("unload-adapter", Arguments { adapter: Some(name.clone()), ..target.arguments() })
            }
            Self::Call { target, path, body } => {
                ("call", Arguments { path: Some(path.clone()), body: body.clone(), ..target.arguments() })
            }
        }
    }
}

impl EngineArgs {
    /// False if the command only reads.
    pub(crate) fn changes_state(&self) -> bool {
        !matches!(self.command, EngineCommand::List)
    }

    /// Runs the command and prints its result. The exit code is 1 if an engine has failed it.
    pub(crate) async fn run(&self, node: AdminClient<Channel>, timeout: Duration, is_json: bool) -> Result<ExitCode> {
        let (operation, arguments) = self.command.operation();
        let waits = matches!(self.command, EngineCommand::Drain { wait: true, .. });
        let mut outcome = if waits {
            self.drain_when_replaced(&node, &arguments, is_json).await?
        } else {
            self.call(&node, operation, &arguments).await?
        };
        if waits {
            if !is_json {
                print::text(&text(&outcome));
            }
            outcome = self.wait_until_drained(&node, &arguments, timeout, is_json).await?;
        }
        match &self.command {
            _ if is_json => print::line(&print::pretty_json(&json!(outcome))),
            EngineCommand::Drain { engine, wait: true, .. } => print::line(&format!("{engine} can be stopped")),
            EngineCommand::Remove { engine, .. } if outcome.engines.is_empty() => {
                print::line(&format!("removed {engine}"))
            }
            _ => print::text(&text(&outcome)),
        }
        Ok(if outcome.is_success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    async fn call(
        &self,
        node: &AdminClient<Channel>,
        operation: &str,
        arguments: &Arguments,
    ) -> Result<Outcome, Status> {
        let request = ManageEnginesRequest {
            tenant: self.tenant.clone(),
            operation: operation.to_owned(),
            arguments: json!(arguments).to_string(),
        };
        let document = node.clone().manage_engines(request).await?.into_inner().document;
        serde_json::from_str(&document).map_err(|error| Status::internal(error.to_string()))
    }

    /// Repeats a drain while the node refuses it because no other engine is healthy yet.
    async fn drain_when_replaced(
        &self,
        node: &AdminClient<Channel>,
        arguments: &Arguments,
        is_json: bool,
    ) -> Result<Outcome, Status> {
        let mut is_silent = is_json;
        loop {
            let refusal = match self.call(node, "drain", arguments).await {
                Err(status) if status.code() == Code::FailedPrecondition => status,
                result => return result,
            };
            if !std::mem::replace(&mut is_silent, true) {
                print::line(&format!("Waiting, because {}.", refusal.message()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the node until the engine can be stopped. The node may be unavailable for up to `timeout`.
    async fn wait_until_drained(
        &self,
        node: &AdminClient<Channel>,
        arguments: &Arguments,
        timeout: Duration,
        is_json: bool,
    ) -> Result<Outcome, Status> {
        let mut answered_at = Instant::now();
        let mut printed_at = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let outcome = match self.call(node, "check-drain", arguments).await {
                Ok(outcome) => outcome,
                Err(status) if matches!(status.code(), Code::InvalidArgument | Code::NotFound) => return Err(status),
                Err(status) if answered_at.elapsed() > timeout => return Err(status),
                Err(_) => continue,
            };
            answered_at = Instant::now();
            if outcome.can_stop() {
                return Ok(outcome);
            }
            if !is_json && printed_at.elapsed() >= PROGRESS_INTERVAL {
                printed_at = Instant::now();
                for engine in &outcome.engines {
                    let EngineDescription { name, requests, conversations, .. } = engine;
                    print::line(&format!(
                        "{name}: {}, {requests} requests, {conversations} conversations",
                        state(engine)
                    ));
                }
            }
        }
    }
}

fn deadline(text: &str) -> parse::Parsed<Duration> {
    parse::duration(Duration::ZERO..=Duration::from_hours(24))(text)
}

fn text(outcome: &Outcome) -> String {
    let mut text = if outcome.results.is_empty() { engines(&outcome.engines) } else { results(&outcome.results) };
    for finding in &outcome.findings {
        text += &format!("Warning: {finding}.\n");
    }
    text
}

fn engines(engines: &[EngineDescription]) -> String {
    if engines.is_empty() {
        return "There are no engines. `prefixd ctl engine add URL` adds one.\n".to_owned();
    }
    let header = [
        "engine",
        "address",
        "kind",
        "pools",
        "role",
        "source",
        "health",
        "state",
        "requests",
        "conversations",
        "exclusive tokens",
    ];
    let mut rows = vec![header.map(str::to_owned)];
    for engine in engines {
        rows.push([
            engine.name.clone(),
            engine.id.clone().unwrap_or_else(|| "not found".to_owned()),
            known(engine.kind.as_ref()),
            if engine.pools.is_empty() { "-".to_owned() } else { engine.pools.join(",") },
            known(engine.role.as_ref()),
            known(engine.source.as_ref()),
            known(engine.condition.as_ref()),
            state(engine),
            engine.requests.to_string(),
            engine.conversations.to_string(),
            engine.exclusive_tokens.to_string(),
        ]);
    }
    table::render(&rows)
}

fn state(engine: &EngineDescription) -> String {
    match engine.state {
        State::Active => "active".to_owned(),
        State::Draining => format!("draining ({} s left)", engine.seconds_left.unwrap_or(0)),
        State::Drained => "drained".to_owned(),
        State::Removed => "removed".to_owned(),
    }
}

fn results(results: &[CommandResult]) -> String {
    let width = results.iter().map(|result| result.engine.len()).max().unwrap_or(0);
    let mut text = String::new();
    for CommandResult { engine, ok, status, message } in results {
        let verdict = if *ok { "ok" } else { "failed" };
        let line = format!("{engine:<width$}  {verdict:<6}  {:>3}  {}", known(*status), table::escape(message));
        text += line.trim_end();
        text.push('\n');
    }
    text
}
