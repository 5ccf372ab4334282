//! `prefixd bench`: puts load on a running cluster and measures throughput and latency at the client. [`content`]
//! generates the prompts, [`load`] decides when calls start, [`results`] counts and formats.

mod content;
mod load;
mod results;

use crate::error::usage;
use crate::print;
use anyhow::{Context, Result, anyhow};
use clap::{Subcommand, value_parser};
use content::{Content, PromptForm};
use futures::{StreamExt, TryStreamExt};
use load::Load;
use prefixd_client::Client;
use prefixd_client::flags::{Target, with_next_step_for_own_tenants};
use prefixd_net::duration::flag_in_seconds;
use prefixd_proto::inferencecache as pb;
use results::{CallResults, Results};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Generates load on the gRPC API of a running cluster, and measures throughput and latency at the client.

With --rate or --block-rate, calls start on schedule even if earlier calls are still in flight. Latency is measured \
from the scheduled start, so it includes server stalls. Without a rate, each connection keeps a fixed number of calls \
in flight, which measures the maximum throughput and the latency of a saturated server.

Prompts are chains of blocks. Each group of 16 chains shares its first half, like prompts with a common system \
prompt, and each chain is cached on one replica. `lookup` and `mixed` first report --chains chains and wait until all \
are committed. The data belongs to a temporary tenant and is deleted afterwards. If the index is full, the data \
evicts entries of other tenants.

If the benchmark runs on the server's machine, the two compete for CPU time.

Exit code: 0 if every call was answered; 1 if a call failed or no node was reachable; 2 for invalid arguments.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd bench lookup --duration 30s                         # maximum throughput of lookups
  prefixd bench lookup --rate 5000                            # latency at 5000 lookups per second
  prefixd bench lookup --token-ids --blocks 2048              # prompts of 32,768 token ids
  prefixd bench mixed --rate 5000 --block-rate 100000 --json  # with reports at the same time
  prefixd bench events --in-flight 32                         # evicted blocks, reported one by one";

/// Maximum streams in flight per connection with --block-rate.
const MAX_STREAMS: u16 = 64;
/// Blocks of all chains together, unless --chains is given.
const DEFAULT_TOTAL_BLOCKS: u64 = 262_144;
/// Default of --in-flight with --rate.
const DEFAULT_MAX_LOOKUPS: u16 = 256;

/// Flags of `prefixd bench`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    workload: Workload,
}

#[derive(Debug, Subcommand)]
enum Workload {
    /// Measure lookups
    Lookup {
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        lookups: Lookups,
    },
    /// Measure reports of new chains
    Ingest {
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        reports: Reports,
    },
    /// Measure eviction events for single blocks
    Events {
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        events: EventLoad,
    },
    /// Measure lookups and reports at the same time
    Mixed {
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        lookups: Lookups,
        #[command(flatten)]
        reports: Reports,
    },
}

#[derive(Debug, clap::Args)]
struct Common {
    #[command(flatten)]
    target: Target,
    /// Duration of the measurement
    #[arg(long, default_value = "10s", value_parser = flag_in_seconds(Duration::from_secs(1)..=Duration::from_hours(24)))]
    duration: Duration,
    /// Warm-up time before the measurement
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = flag_in_seconds(Duration::ZERO..=Duration::from_hours(1)))]
    warmup: Duration,
    /// Blocks per chain, of 16 tokens each
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u64).range(2..=8_192))]
    blocks: u64,
    /// Bytes per block hash
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = value_parser!(u8).range(8..=32))]
    hash_bytes: u8,
    /// Number of replicas on which the chains are cached
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u64).range(1..=4_096))]
    replicas: u64,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
struct Lookups {
    /// Send token ids instead of block hashes
    #[arg(long, conflicts_with = "hash_bytes")]
    token_ids: bool,
    /// Chains to report before the lookups start [default: 262144 / --blocks]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=10_000_000))]
    chains: Option<u64>,
    /// Connections for lookups
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = value_parser!(u16).range(1..=1_024))]
    connections: u16,
    /// Total lookups per second; 0 for the maximum rate
    #[arg(long, value_name = "N", default_value_t = 0.0, value_parser = parse_rate)]
    rate: f64,
    /// Lookups in flight per connection: exactly this many with --rate 0 [default: 1], at most this many otherwise [default: 256]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=4_096))]
    in_flight: Option<u16>,
}

#[derive(Debug, clap::Args)]
struct Reports {
    /// Connections for reports; with --block-rate 0, each sends one stream at a time
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = value_parser!(u16).range(1..=1_024))]
    streams: u16,
    /// Updates per stream, each with one chain; they are acknowledged together
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u64).range(1..=4_096))]
    updates: u64,
    /// Total blocks per second; 0 for the maximum rate
    #[arg(long, value_name = "N", default_value_t = 0.0, value_parser = parse_rate)]
    block_rate: f64,
}

#[derive(Debug, clap::Args)]
struct EventLoad {
    /// Connections for events
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..=1_024))]
    connections: u16,
    /// Events in flight per connection
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u16).range(1..=4_096))]
    in_flight: u16,
}

/// Rate and duration of the load.
#[derive(Copy, Clone, Debug)]
pub struct Schedule {
    /// Calls per second on all connections together; `None` for a closed loop.
    pub rate: Option<f64>,
    /// Calls in flight per connection.
    pub in_flight: u16,
    /// Time before the measurement.
    pub warmup: Duration,
    /// Duration of the measurement.
    pub duration: Duration,
    /// Seed of the random intervals.
    pub seed: u64,
}

fn parse_rate(text: &str) -> Result<f64, String> {
    let value: f64 = text.parse().map_err(|_| "expected a number".to_owned())?;
    if (0.0..=1e9).contains(&value) { Ok(value) } else { Err("expected a number from 0 to 1e9".into()) }
}

/// Calls of a workload.
#[derive(Default)]
struct Calls {
    lookups: Option<Lookups>,
    reports: Option<Reports>,
    events: Option<EventLoad>,
}

impl Calls {
    /// Returns the number of chains of `blocks` blocks that are reported for the lookups.
    fn chains(&self, blocks: u64) -> u64 {
        self.lookups.as_ref().map_or(0, |lookups| lookups.chains.unwrap_or(DEFAULT_TOTAL_BLOCKS / blocks))
    }
}

/// Runs the subcommand.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let (common, calls) = match args.workload {
        Workload::Lookup { common, lookups } => (common, Calls { lookups: Some(lookups), ..Calls::default() }),
        Workload::Ingest { common, reports } => (common, Calls { reports: Some(reports), ..Calls::default() }),
        Workload::Events { common, events } => (common, Calls { events: Some(events), ..Calls::default() }),
        Workload::Mixed { common, lookups, reports } => {
            (common, Calls { lookups: Some(lookups), reports: Some(reports), events: None })
        }
    };
    let client = common.target.client().map_err(usage)?;
    let results = run_workload(&common, client, &calls).await?;
    if common.json {
        print::line(&results.json().to_string());
    } else {
        print::text(&results.table());
    }
    Ok(if results.has_no_failures() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Fills the index, runs the measurement, and removes the data, also after an interrupt.
async fn run_workload(common: &Common, client: Client, calls: &Calls) -> Result<Results> {
    let sends_token_ids = calls.lookups.as_ref().is_some_and(|lookups| lookups.token_ids);
    let form = if sends_token_ids { PromptForm::TokenIds } else { PromptForm::Hashes(common.hash_bytes.into()) };
    let content = Arc::new(Content::new(common.blocks, form, common.replicas));
    let request = pb::GetCacheStateRequest { model_id: content.model(), tenant_id: content.tenant() };
    let response = client.cache_state(request).await;
    response.map_err(|error| anyhow!(with_next_step_for_own_tenants(&error)))?;
    let load = async {
        fill(&client, &content, calls.chains(common.blocks)).await?;
        measure(common, calls, &content).await
    };
    let outcome = tokio::select! {
        outcome = load => outcome,
        Ok(()) = tokio::signal::ctrl_c() => Err(anyhow!("interrupted; the reported data was removed")),
    };
    content.clear(&client).await?;
    outcome
}

/// Reports the first `chains` chains, with several streams at a time.
async fn fill(client: &Client, content: &Content, chains: u64) -> Result<()> {
    const STREAMS: usize = 4;
    let chains_per_stream = (content::FILL_BLOCKS / content.blocks()).max(1);
    let streams = (0..chains.div_ceil(chains_per_stream)).map(|stream| {
        let first = stream * chains_per_stream;
        client.report((first..chains.min(first + chains_per_stream)).map(|chain| content.update(chain)).collect())
    });
    let filling = futures::stream::iter(streams).buffer_unordered(STREAMS);
    filling.try_for_each(|_| std::future::ready(Ok(()))).await.context("could not fill the index")
}

/// Runs all kinds of calls at the same time.
async fn measure(common: &Common, calls: &Calls, content: &Arc<Content>) -> Result<Results> {
    let (lookups, reports, events) = tokio::join!(
        measure_lookups(common, calls, content.clone()),
        measure_reports(common, calls, content.clone()),
        measure_events(common, calls, content.clone()),
    );
    Ok(Results { lookups: lookups?, reports: reports?, events: events?, blocks: content.blocks() })
}

async fn measure_lookups(common: &Common, calls: &Calls, content: Arc<Content>) -> Result<Option<CallResults>> {
    let Some(Lookups { connections, rate, in_flight, .. }) = calls.lookups else { return Ok(None) };
    let chains = calls.chains(common.blocks);
    let rate = (rate > 0.0).then_some(rate);
    let in_flight = in_flight.unwrap_or(if rate.is_some() { DEFAULT_MAX_LOOKUPS } else { 1 });
    let look_up = move |client: Client, number: u64| {
        let request = content.lookup(content::mix(number) % chains);
        async move {
            let scores = client.lookup(request).await?.message.replica_scores;
            let is_match = scores.iter().any(|score| score.matched_tokens > 0);
            Ok(u64::from(is_match))
        }
    };
    Ok(Some(common.load(connections, rate, in_flight)?.run(look_up).await))
}

async fn measure_reports(common: &Common, calls: &Calls, content: Arc<Content>) -> Result<Option<CallResults>> {
    let Some(Reports { streams, updates, block_rate }) = calls.reports else { return Ok(None) };
    let blocks = content.blocks() * updates;
    let rate = (block_rate > 0.0).then_some(block_rate / blocks as f64);
    let in_flight = if rate.is_some() { MAX_STREAMS } else { 1 };
    // Starts after the chains for lookups, so that every reported chain is new.
    let next_chain = Arc::new(AtomicU64::new(calls.chains(common.blocks)));
    let report = move |client: Client, _| {
        let first = next_chain.fetch_add(updates, Ordering::Relaxed);
        let stream = (first..first + updates).map(|chain| content.update(chain)).collect();
        async move { client.report(stream).await.map(|_| blocks) }
    };
    Ok(Some(common.load(streams, rate, in_flight)?.run(report).await))
}

async fn measure_events(common: &Common, calls: &Calls, content: Arc<Content>) -> Result<Option<CallResults>> {
    let Some(EventLoad { connections, in_flight }) = calls.events else { return Ok(None) };
    let evict = move |client: Client, number: u64| {
        let event = content.eviction(content::mix(number));
        async move { client.publish(event).await.map(|_| 1) }
    };
    Ok(Some(common.load(connections, None, in_flight)?.run(evict).await))
}

impl Common {
    /// Creates the clients and the schedule for one kind of call.
    fn load(&self, connections: u16, rate: Option<f64>, in_flight: u16) -> Result<Load> {
        let clients = (0..connections).map(|_| self.target.client()).collect::<Result<_, _>>()?;
        let schedule = Schedule { rate, in_flight, warmup: self.warmup, duration: self.duration, seed: self.seed };
        Ok(Load { clients, schedule })
    }
}

#[cfg(test)]
mod tests;
