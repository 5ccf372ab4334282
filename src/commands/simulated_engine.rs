//! `prefixd simulated-engine`: runs an engine that computes nothing, and its sidecar.

use crate::commands::sidecar::stop_signal;
use crate::error::usage;
use crate::print;
use anyhow::{Context, Result};
use prefixd_client::flags::Target;
use prefixd_server::config::LogFormat;
use prefixd_server::startup::telemetry::start_logging;
use prefixd_sidecar::engine_http::EngineApi;
use prefixd_sidecar::{EngineSettings, RemoteCluster};
use prefixd_simulator::engine::{self, Config};
use prefixd_simulator::model::Profile;
use std::net::SocketAddr;
use std::process::ExitCode;

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Runs a simulated engine, so that you can try prefixd without a model. The engine provides vLLM's HTTP API and KV \
events, and has a prefix cache with LRU eviction. It batches and preempts requests like the engines of \
`prefixd replay`.

A sidecar runs in the same process unless you pass --no-sidecar. To start several engines together with a cluster, \
use `prefixd dev --engines N`.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd simulated-engine --addr 127.0.0.1:8000 --server 127.0.0.1:9090";

/// Flags of `prefixd simulated-engine`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Address of the HTTP API
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8000")]
    addr: SocketAddr,
    #[command(flatten)]
    target: Target,
    /// Tenant that the engine serves
    #[arg(long, value_name = "ID", default_value = "default")]
    tenant: String,
    /// Name of the model
    #[arg(long, value_name = "ID", default_value = "simulated")]
    model: String,
    /// Size of the KV cache in tokens
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    cache_tokens: u64,
    /// Prefill speed in tokens per second
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    prefill_rate: u32,
    /// Decode speed of a single request in tokens per second
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    decode_rate: u32,
    /// Disable the built-in sidecar, to try `prefixd sidecar` or routing without cache reports
    #[arg(long)]
    no_sidecar: bool,
}

/// Runs the engine and its sidecar until SIGTERM or SIGINT.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    start_logging(LogFormat::Text, "warn").map_err(usage)?;
    let Args { addr, target, tenant, model, cache_tokens, prefill_rate, decode_rate, no_sidecar } = args;
    let settings =
        EngineSettings { tenant, ..EngineSettings::new(EngineApi::new(&addr.to_string(), None).map_err(usage)?) };
    let servers = target.config().map_err(usage)?.endpoints.join(",");
    let cluster = RemoteCluster::new(target).map_err(usage)?;
    let stopped = stop_signal()?;
    let config = Config { addr, model, profile: Profile::from_rates(cache_tokens, prefill_rate, decode_rate) };
    let server = tokio::spawn(engine::bind(&config).await.context(addr).map_err(usage)?);
    if no_sidecar {
        print::line(&format!("model {:?} at http://{addr}", config.model));
        stopped.await;
    } else {
        print::line(&format!("model {:?} at http://{addr}, reported to {servers}", config.model));
        prefixd_sidecar::run(vec![settings], cluster, None, Box::pin(stopped)).await;
    }
    server.abort();
    Ok(ExitCode::SUCCESS)
}
