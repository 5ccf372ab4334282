//! `prefixd replay`: simulates engines on a request trace, and prints the time to the first token of each policy.

mod basis;
mod sizing;

use crate::error::usage;
use crate::table;
use anyhow::{Context, Result, anyhow};
use basis::Basis;
use indicatif::{ProgressBar, ProgressStyle};
use prefixd_client::Client;
use prefixd_client::flags::{Target, with_next_step_for_own_tenants};
use prefixd_proto::inferencecache as pb;
use prefixd_replay::{Cluster, Lookups, Options, PolicyResult, Recording, Results, Scope, trace};
use prefixd_server::config::LogFormat;
use prefixd_server::startup::telemetry::start_logging;
use prefixd_simulator::model::LLAMA_70B;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const DEFAULT_ENGINES: usize = 8;

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Replays a request trace against simulated engines, and compares the time to first token of prefixd's routing with \
other routing policies. The simulation runs in virtual time and needs no cluster.

For a trace of `prefixd serve --record-trace`, the command fits the engines to the recorded times, replays the \
recording, and shows the recorded beside the simulated times. If they differ by more than 35%, or an input had to be \
assumed, it gives no verdict and says why. Other traces need --engine-model, whose engines are calculated from data \
sheets for Llama 3.1 on H100 GPUs. The engines schedule and preempt as vLLM does, and publish KV cache events.

The policies are those of `prefixd serve --routing`: prefixd, round robin, least requests and sticky. They run the \
code of the nodes, with a queue that has no timeout.

The trace's timestamps are scaled to the request rate. The next turn of a conversation starts at least one second \
after the previous response, unless a shorter pause was recorded. The first 20% of the \
requests warm the caches and are not measured. Load 1 is the highest \
rate at which prefixd's mean time to first token is at most 1% of the simulated time.

With --target-ttft and --target-tpot, the command finds how many engines each policy needs at the trace's rate.

With --server or PREFIXD_SERVER, the engines report to a temporary tenant of a real cluster, in which prefixd's \
policy looks up each prompt. A hint is stale if the engine's cache has changed since the report, and wrong \
if the engine never had the blocks.

Other traces use the Mooncake format, with one JSON object per line: `{\"timestamp\": ms, \"input_length\": tokens, \
\"output_length\": tokens, \"hash_ids\": [id, ...]}`. Each id identifies a block of --block-tokens tokens together \
with all preceding blocks. Traces from Qwen Bailian and kv-cache-tester are also accepted.

Exit code: 0 after a complete replay without a wrong hint, even without a verdict; 1 otherwise; \
2 for an invalid trace or invalid flags.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd replay --trace examples/trace.jsonl.gz --engines 4 --engine-model 8b
  prefixd replay --trace examples/trace.jsonl.gz --engine-model 70b --fleet-sizes 1,2,4
  prefixd replay --trace recorded.jsonl --target-ttft 2s --target-tpot 20ms
  prefixd replay --trace examples/trace.jsonl.gz --engines 4 --load 0.75 --server 127.0.0.1:9090";

/// Flags of `prefixd replay`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Trace to replay: a .jsonl or .jsonl.gz file, or a directory with kv-cache-tester conversations
    #[arg(long, value_name = "FILE")]
    trace: PathBuf,
    /// Replay only the first N requests
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// Replay the requests for this pool and model of a recorded trace [default: the fleet with the most requests]
    #[arg(long, value_name = "POOL/MODEL")]
    fleet: Option<String>,
    /// Number of simulated engines [default: as recorded, or 8]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    engines: Option<u16>,
    /// Compare the policies of --routing with these numbers of engines, at the trace's rate
    #[arg(long, value_name = "N[,N...]", value_delimiter = ',', num_args = 1, conflicts_with_all = ["engines", "load"], value_parser = clap::value_parser!(u16).range(1..=1024))]
    fleet_sizes: Vec<u16>,
    #[command(flatten)]
    targets: sizing::TargetFlags,
    /// Number of concurrent kv-cache-tester conversations
    #[arg(long, value_name = "N", default_value_t = 80, value_parser = clap::value_parser!(u16).range(1..))]
    conversations: u16,
    /// Copies of the trace [default: 1 for a recorded trace, otherwise one for every four engines]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    copies: Option<u16>,
    /// KV cache size of each engine in tokens [default: from the recording, or that of --engine-model]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1 << 40))]
    cache_tokens: Option<u64>,
    /// Size in tokens of each engine's host tier, from which other engines can pull [default: no host tier]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1 << 40))]
    host_tokens: Option<u64>,
    /// Network bandwidth of each engine in Gb/s, for pulls and for transfers from prefill to decode engines
    #[arg(long, value_name = "N", default_value_t = LLAMA_70B.network_gbps, value_parser = parse_positive)]
    network_gbps: f64,
    /// Tokens per hash id in a Mooncake trace
    #[arg(long, value_name = "N", default_value_t = trace::MOONCAKE_BLOCK_TOKENS, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    block_tokens: u64,
    /// Maximum tokens per engine step. vLLM's default is 2048 on an A100 and 8192 on an H100 [default: fitted to the
    /// recording, or 2048]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(512..=1 << 20))]
    step_tokens: Option<u64>,
    /// Speed and memory of the engines: Llama 3.1 8B on one H100, 70B on eight, or the engine of benches/race. A
    /// recorded cache size still applies [default: fitted to the recording; for other traces, 70b without a verdict]
    #[arg(long, value_enum)]
    engine_model: Option<EngineModel>,
    /// Speed of the GPUs relative to the recording or to --engine-model, such as 0.5 for half as many GPUs or a model
    /// of twice the size
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0, value_parser = parse_positive)]
    speed: f64,
    /// Loads to simulate; 1 is the highest request rate that the engines sustain with prefixd's routing
    #[arg(
        long,
        value_name = "LOAD[,LOAD...]",
        default_value = "0.5,0.75,0.9",
        value_delimiter = ',',
        num_args = 1,
        value_parser = parse_positive
    )]
    load: Vec<f64>,
    /// Requests per second at load 1 [default: found by a search; with --fleet-sizes or targets, the trace's rate]
    #[arg(long, value_name = "N", value_parser = parse_positive)]
    rate: Option<f64>,
    /// Seed of random choices and delays
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// Model that the engines run.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum EngineModel {
    #[value(name = "8b")]
    Llama8b,
    #[value(name = "70b")]
    Llama70b,
    Race,
}

fn parse_positive(text: &str) -> Result<f64, String> {
    let value = text.parse().ok().filter(|value: &f64| (0.01..=1e6).contains(value));
    value.ok_or_else(|| "expected a number from 0.01 to 1000000".to_owned())
}

/// Runs the subcommand.
pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    start_logging(LogFormat::Text, "warn").map_err(usage)?;
    let (trace, recording) = read_trace(&args).with_context(|| args.trace.display().to_string()).map_err(usage)?;
    let mut basis = tokio::task::block_in_place(|| Basis::new(&args, &trace, recording.as_ref()));
    let trace = trace.requests;
    let cluster = select_cluster(&args).await?;
    let default_engines = recording.as_ref().map_or(DEFAULT_ENGINES, |recording| recording.engines);
    let options = Options {
        engines: args.engines.map_or(default_engines, usize::from),
        copies: args.copies.map(usize::from).or(recording.is_some().then_some(1)),
        profile: basis.profile,
        loads: args.load,
        full_rate: args.rate,
        seed: args.seed,
    };
    if let Some(targets) = args.targets.targets() {
        sizing::run(&options, &trace, recording.as_ref(), targets, basis, args.json);
        return Ok(ExitCode::SUCCESS);
    }
    if !args.fleet_sizes.is_empty() {
        compare_fleets(&options, &trace, &args.fleet_sizes, &basis, args.json);
        return Ok(ExitCode::SUCCESS);
    }
    let progress = progress_bar(options.simulations());
    let on_start = |policy: &str, load| {
        progress.set_message(format!("{policy} at load {load}"));
        progress.inc(1);
    };
    let results = tokio::task::block_in_place(|| prefixd_replay::run(&options, &trace, cluster.as_ref(), on_start));
    progress.finish_and_clear();
    let results = results?;
    if let Results { copies, wanted_copies: wanted, engines, .. } = results
        && copies < wanted
    {
        basis.warnings.push(format!(
            "{engines} engines should get {wanted} copies of the trace, but only {copies} fit into the limit of \
             requests, so each cache has fewer conversations than in a smaller fleet; \
             pass --copies {wanted}, or a --limit"
        ));
    }
    match args.json {
        true => basis.print_json(serde_json::json!(results)),
        false => basis.print_text(Some(&to_text(&results, &basis))),
    }
    match results.wrong_hints() {
        0 => Ok(ExitCode::SUCCESS),
        wrong => Err(anyhow!("{wrong} hints named blocks that the engine never had")),
    }
}

/// Connects to the cluster in `--server`, if there is one and the replay can use it. The address may come from the
/// environment, so flags that need no cluster don't conflict with it.
async fn select_cluster(args: &Args) -> Result<Option<Cluster>> {
    if !args.target.is_given() {
        return Ok(None);
    }
    if args.targets.targets().is_some() || !args.fleet_sizes.is_empty() || args.host_tokens.is_some() {
        eprintln!("prefixd replay: --target-ttft, --fleet-sizes and --host-tokens don't use the cluster in --server");
        return Ok(None);
    }
    Ok(Some(connect(args.target.client().map_err(usage)?).await?))
}

/// Reads a trace in any format. Only a recorded trace describes its engines.
fn read_trace(args: &Args) -> Result<(trace::Trace, Option<Recording>), trace::Error> {
    if args.fleet.is_some() || prefixd_replay::is_recording(&args.trace) {
        let (trace, recording) = prefixd_replay::read_recording(&args.trace, args.fleet.as_deref(), args.limit)?;
        return Ok((trace, Some(recording)));
    }
    if prefixd_replay::is_agent_trace(&args.trace) {
        return Ok((prefixd_replay::read_conversations(&args.trace, args.conversations.into(), args.limit)?, None));
    }
    Ok((trace::read(&args.trace, args.block_tokens, args.limit)?, None))
}

/// Prints a row for each number of engines and each policy.
fn compare_fleets(options: &Options, trace: &[trace::Request], sizes: &[u16], basis: &Basis, as_json: bool) {
    let (progress, sizes) = (progress_bar(sizes.len()), sizes.iter().copied().map(usize::from).collect::<Vec<_>>());
    let on_start = |engines| {
        progress.set_message(format!("{engines} engines"));
        progress.inc(1);
    };
    let fleets = tokio::task::block_in_place(|| prefixd_replay::fleets(options, trace, &sizes, on_start));
    progress.finish_and_clear();
    if as_json {
        return basis.print_json(serde_json::json!({"seed": options.seed, "fleets": fleets}));
    }
    let header =
        ["engines", "policy", "cached", "requests/s", "first token: mean s", "p99 s", "longest s", "end to end s"];
    let mut rows = vec![header.map(str::to_owned)];
    for fleet in &fleets {
        for result in &fleet.policies {
            let [mean, p99, longest, total] =
                [result.mean_s, result.p99_s, result.max_s, result.end_to_end_s].map(seconds);
            let (cached, rate) = (format!("{:.0}%", 100.0 * result.cached), format!("{:.2}", result.requests_per_s));
            rows.push([fleet.engines.to_string(), result.name.to_owned(), cached, rate, mean, p99, longest, total]);
        }
    }
    basis.print_text(Some(&basis.label(&table::render(&rows))));
}

/// Chooses a new tenant, and checks that the cluster accepts it. Ctrl-C stops the replay from then on.
async fn connect(client: Client) -> Result<Cluster> {
    let scope = Scope {
        tenant_id: format!("replay-{:016x}", rand::random::<u64>()),
        model_id: "replay".into(),
        hash_scheme: "mooncake-512".into(),
    };
    let request = pb::GetCacheStateRequest { model_id: scope.model_id.clone(), tenant_id: scope.tenant_id.clone() };
    client.cache_state(request).await.map_err(|error| anyhow!(with_next_step_for_own_tenants(&error)))?;
    let stop = CancellationToken::new();
    tokio::spawn(stop_on_signal(stop.clone()));
    Ok(Cluster { client, scope, stop })
}

/// Stops the replay at the first Ctrl-C, and exits at the second.
async fn stop_on_signal(stop: CancellationToken) {
    if tokio::signal::ctrl_c().await.is_ok() {
        stop.cancel();
        eprintln!("prefixd replay: removing the reported data; press Ctrl-C again to exit without that");
        // A signal to the whole process group may arrive twice.
        tokio::time::sleep(Duration::from_secs(1)).await;
        if tokio::signal::ctrl_c().await.is_ok() {
            std::process::exit(1);
        }
    }
}

/// Returns a progress bar, hidden unless standard error is a terminal.
fn progress_bar(simulations: usize) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:32} {pos}/{len} simulations, {eta} left, {msg}");
    let bar = ProgressBar::new(simulations as u64).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar.set_message("searching for the highest rate");
    bar
}

/// Formats a table for each load.
fn to_text(results: &Results, basis: &Basis) -> String {
    let Results { requests, engines, seed, full_load_requests_per_s: rate, loads, .. } = results;
    let summary = format!("{requests} requests, {engines} engines, seed {seed}. Load 1 is {rate:.2} requests/s.\n");
    let mut text = basis.label(&summary);
    for result in loads {
        text += &format!("\nload {}, {:.2} requests/s\n", result.load, result.requests_per_s);
        let header = ["time to first token", "mean s", "p50 s", "p90 s", "p99 s", "cached", "busiest/mean"];
        let mut rows = vec![header.map(str::to_owned)];
        rows.extend(result.policies.iter().map(row));
        text += &table::render(&rows);
        if let Some(Lookups { total, failed, stale_hints, wrong_hints, report_errors }) = result.lookups {
            text += &format!(
                "prefixd: {total} lookups, {failed} failed; {stale_hints} stale and {wrong_hints} wrong hints; \
                 {report_errors} reports or events failed\n"
            );
        }
    }
    text
}

fn seconds(value: f64) -> String {
    if value < 10.0 { format!("{value:.2}") } else { format!("{value:.1}") }
}

fn row(policy: &PolicyResult) -> [String; 7] {
    [
        policy.name.to_owned(),
        seconds(policy.mean_s),
        seconds(policy.p50_s),
        seconds(policy.p90_s),
        seconds(policy.p99_s),
        format!("{:.0}%", 100.0 * policy.cached),
        format!("{:.2}", policy.busiest_over_mean),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::parse_flags;

    #[test]
    fn sizing_needs_both_targets_and_no_number_of_engines() {
        let flags = "--trace t --target-ttft 2s --target-tpot 20ms";
        let targets = parse_flags::<Args>(flags).unwrap().targets.targets().unwrap();
        assert_eq!((targets.ttft_s, targets.tpot_s, targets.percentile), (2.0, 0.02, 90.0));
        assert!(parse_flags::<Args>(&format!("{flags} --engines 4")).is_err());
        assert!(parse_flags::<Args>("--trace t --target-ttft 2s").is_err());
    }

    #[test]
    fn sizes_loads_and_rates_must_be_positive_numbers() {
        assert!(parse_flags::<Args>("--trace t --engine-model 8b --load 0.5,1 --rate 3").is_ok());
        for flags in ["--copies 0", "--cache-tokens 0", "--block-tokens 0"] {
            let error = prefixd_net::error_chain(&*parse_flags::<Args>(&format!("--trace t {flags}")).unwrap_err());
            assert!(error.contains("0 is not in 1..="), "{flags}: {error}");
        }
        assert!(
            parse_flags::<Args>("--trace t --step-tokens 0").unwrap_err().to_string().contains("0 is not in 512..=")
        );
        for flags in ["--load 0", "--speed 0", "--rate nan", "--load 0.5,x"] {
            let error = prefixd_net::error_chain(&*parse_flags::<Args>(&format!("--trace t {flags}")).unwrap_err());
            assert!(error.contains("expected a number from 0.01"), "{flags}: {error}");
        }
    }
}
