//! `prefixd report`: reports what a replica has cached or evicted, like the producer next to an engine.

use crate::error::usage;
use crate::input::{self, Stdin, Tokens};
use crate::print;
use crate::scope::Scope;
use anyhow::{Context, Result, bail};
use prefixd_client::flags::{Target, with_next_step};
use prefixd_client::{Client, HashChain};
use prefixd_index::RankConfig;
use prefixd_proto::call_failure::CallFailure;
use prefixd_proto::inferencecache as pb;
use prefixd_proto::ingest::{self, DropCounts};
use prefixd_proto::json::{self, Hash, Report};
use prefixd_server::config::parse;
use std::num::NonZeroU16;
use std::process::ExitCode;
use tonic::Code;

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Reports what a replica has cached, and waits until a quorum of the nodes has committed the report.

Specify the cached prefix in one of these ways:
  --blocks HEX,HEX,...  hashes of a prompt's blocks, with --block-tokens tokens each
  --prefix-hash HEX     one hash for the whole prefix, with --prefix-tokens tokens
  --tokens N,N,...      token ids: hashed locally in blocks of --block-tokens
  --text TEXT           text: tokenized by a node as for `prefixd lookup --text`, then hashed like --tokens
  standard input        token ids separated by commas or white space, or whole messages as JSON
The replica's stats can be reported with or without a prefix.

Other events:
  --evict  the given hashes are no longer cached (one PREFIX_EVICTED event per hash)
  --clear  the cache is empty (ALL_CLEARED)
  --touch  keep-alive (REPLICA_UPDATED)

The JSON has the fields of CacheStateUpdate or, if it has a \"type\", of CacheEvent, in snake_case or camelCase. All are \
optional, hashes are hexadecimal. Several messages can follow each other or be in an array; they are sent in order:
  {\"replica_id\": \"r1\", \"tenant_id\": \"t\", \"model_id\": \"m\", \"hash_scheme\": \"vllm\", \"adapter_id\": \"\",
   \"timestamp_us\": 0,
   \"prefixes\": [{\"block_hashes\": [\"00a1\"], \"block_token_counts\": [16], \"prefix_hash\": \"\",
                 \"token_count\": 0, \"tier\": \"T1\", \"adapter_id\": \"\"}],
   \"stats\": {\"cache_memory_bytes\": 0, \"hit_rate\": 0.5, \"pressure\": 0.1, \"client_version\": \"\",
             \"t2_hit_tokens\": 0, \"t2_query_tokens\": 0}}
  {\"type\": \"PREFIX_EVICTED\", \"replica_id\": \"r1\", \"prefix_hash\": \"00a1\"}
Flags set the replica, tenant, model, scheme and adapter unless the JSON contains them.

Exit code: 0 if everything was acknowledged; 1 if not (it is safe to repeat the command); 2 for an invalid request.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd report --server node1:9090 --replica engine-1 --model llama --tokens $(seq -s, 64)
  prefixd report --replica engine-1 --model llama --blocks 0a01,0a02 --block-tokens 64
  prefixd report --replica engine-1 --model llama --evict --blocks 0a02
  prefixd report --replica engine-1 --model llama --hit-rate 0.6 --pressure 0.3";

/// Flags of `prefixd report`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("input").multiple(false))]
pub struct Args {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    scope: Scope,
    /// Id of the replica that the report describes
    #[arg(long, value_name = "ID", value_parser = parse::trimmed)]
    replica: Option<String>,
    /// Hashes of a prompt's blocks, in order
    #[arg(long, value_name = "HEX,HEX", value_delimiter = ',', group = "input")]
    blocks: Vec<Hash>,
    /// One hash for a whole prefix
    #[arg(long, value_name = "HEX", group = "input")]
    prefix_hash: Option<Hash>,
    /// Token ids, hashed by this command
    #[arg(long, value_name = "N,N", group = "input")]
    tokens: Option<Tokens>,
    /// Text of the prompt; needs a node with the model's tokenizer, and the right to look up
    #[arg(long, group = "input", allow_hyphen_values = true, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    text: Option<String>,
    /// Tokens per block of --blocks, --tokens and --text; must equal the block size of the model's other replicas
    #[arg(long, value_name = "N", default_value = "16", value_parser = input::block_tokens)]
    block_tokens: NonZeroU16,
    /// Number of tokens that --prefix-hash covers
    #[arg(long, value_name = "N", conflicts_with_all = ["blocks", "tokens", "text"])]
    prefix_tokens: Option<i32>,
    /// Cache tier: T1 (engine), T2 (offloaded) or T3 (remote)
    #[arg(long, default_value = "T1", value_parser = json::parse_tier)]
    tier: pb::CacheTier,
    /// Time of the report in microseconds since the Unix epoch; 0 for now
    #[arg(long, value_name = "US", default_value_t = 0)]
    timestamp_us: i64,
    #[command(flatten)]
    stats: Stats,
    /// Report that the given hashes are no longer cached
    #[arg(long, requires = "input", group = "event")]
    evict: bool,
    /// Report that the cache is empty
    #[arg(long, conflicts_with = "input", group = "event")]
    clear: bool,
    /// Send a keep-alive (does not renew entries)
    #[arg(long, conflicts_with = "input", group = "event")]
    touch: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Stats of the replica. Each report replaces all of its previous stats.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
#[group(id = "stats", multiple = true, conflicts_with = "event")]
struct Stats {
    /// Stats: bytes of KV cache in use
    #[arg(long, value_name = "BYTES")]
    cache_memory_bytes: Option<i64>,
    /// Stats: prefix cache hit rate of the engine, from 0 to 1
    #[arg(long, value_name = "RATE")]
    hit_rate: Option<f32>,
    /// Stats: load of the engine, from 0 to 1
    #[arg(long, value_name = "LOAD")]
    pressure: Option<f32>,
    /// Stats: total number of tokens found in tier 2
    #[arg(long, value_name = "N")]
    t2_hit_tokens: Option<i64>,
    /// Stats: total number of tokens looked up in tier 2
    #[arg(long, value_name = "N")]
    t2_query_tokens: Option<i64>,
    /// Stats: number of running requests
    #[arg(long, value_name = "N")]
    running_requests: Option<u32>,
    /// Stats: number of requests in the engine's queue
    #[arg(long, value_name = "N")]
    waiting_requests: Option<u32>,
    /// Stats: fraction of the KV cache in use, from 0 to 1
    #[arg(long, value_name = "PART")]
    kv_usage: Option<f32>,
    /// Stats: size of the KV cache in tokens
    #[arg(long, value_name = "N")]
    kv_capacity_tokens: Option<u64>,
    /// Stats: version of the cache library of the client
    #[arg(long, value_name = "VERSION")]
    client_version: Option<String>,
}

impl Stats {
    fn into_wire(self) -> Option<pb::ReplicaStats> {
        let is_given = self != Self::default();
        is_given.then(|| pb::ReplicaStats {
            replica_id: String::new(),
            cache_memory_bytes: self.cache_memory_bytes.unwrap_or_default(),
            hit_rate: self.hit_rate.unwrap_or_default(),
            pressure: self.pressure.unwrap_or_default(),
            client_version: self.client_version.unwrap_or_default(),
            t2_hit_tokens: self.t2_hit_tokens.unwrap_or_default(),
            t2_query_tokens: self.t2_query_tokens.unwrap_or_default(),
            running_requests: self.running_requests,
            waiting_requests: self.waiting_requests,
            kv_usage: self.kv_usage,
            kv_capacity_tokens: self.kv_capacity_tokens,
        })
    }
}

/// Runs the subcommand.
pub(super) async fn run(mut args: Args) -> Result<ExitCode> {
    if let Some(text) = args.text.take() {
        args.tokens = Some(tokenize(&args, text).await?);
    }
    let reports = build_reports(&args).map_err(usage)?;
    check(&reports).map_err(usage)?;
    let client = args.target.client().map_err(usage)?;
    let total = reports.len();
    let mut sent = Sent::default();
    let outcome = send(&client, reports, &mut sent).await;
    if args.json {
        let error = outcome.as_ref().err().map(ToString::to_string);
        let json = serde_json::json!({
            "accepted": error.is_none(),
            "updates": sent.updates,
            "events": sent.events,
            "warnings": sent.warnings,
            "error": error,
        });
        print::line(&json.to_string());
    } else if outcome.is_ok() {
        print::line(&format!("acknowledged: {} updates, {} events", sent.updates, sent.events));
        for warning in &sent.warnings {
            eprintln!("warning: {warning}");
        }
    }
    let Err(error) = outcome else { return Ok(ExitCode::SUCCESS) };
    let hint = if may_lack_quorum(&error) {
        "\nA report waits for a quorum of the nodes; `prefixd ctl member list` shows which ones respond."
    } else {
        ""
    };
    bail!("{}\n{} of {total} messages were acknowledged{hint}", with_next_step(&error), sent.updates + sent.events)
}

/// Asks a node for the token ids of a text, and warns if they are too few for a match.
async fn tokenize(args: &Args, prompt_text: String) -> Result<Tokens> {
    let mut request = pb::LookupRouteRequest { prompt_text, ..Default::default() };
    args.scope.fill_lookup(&mut request);
    let model = request.model_id.clone();
    let tokens = Tokens::of_text(&args.target, request).await?;
    let count = tokens.0.len();
    if count == 0 {
        bail!("the node didn't tokenize the text\nDoes its --tokenizer-models-dir have the model {model:?}?");
    }
    let minimum = RankConfig::default().minimum_matched_tokens;
    if !args.evict && count < minimum as usize {
        eprintln!(
            "warning: the text has only {count} tokens. Lookups ignore a match below the node's \
             --minimum-matched-tokens, by default {minimum}"
        );
    }
    Ok(tokens)
}

/// Checks all parts of the messages: nodes drop and count invalid ones, and acknowledge the rest.
fn check(reports: &[Report]) -> Result<()> {
    for (i, report) in reports.iter().enumerate() {
        let mut drops = DropCounts::default();
        match report {
            Report::Update(update) => drops = ingest::count_drops(update)?,
            Report::Event(event) => drop(ingest::event(event.clone(), &mut drops)),
        }
        let reasons: Vec<String> = drops.iter().map(|(reason, n)| format!("{n} × {}", reason.as_str())).collect();
        if !reasons.is_empty() {
            bail!("message {} has invalid parts, which nodes drop: {}; nothing was sent", i + 1, reasons.join(", "));
        }
    }
    Ok(())
}

/// Returns true if the cause may be a missing quorum: a node was reached, but answered UNAVAILABLE or not in time.
fn may_lack_quorum(error: &prefixd_client::Error) -> bool {
    let prefixd_client::Error::Exhausted { status, earlier, .. } = error else { return false };
    let is_waiting = |status: &tonic::Status| {
        matches!(
            CallFailure::from_status(status),
            CallFailure::Deadline | CallFailure::Answered { code: Code::Unavailable, .. }
        )
    };
    is_waiting(status) || earlier.as_ref().is_some_and(|(_, status)| is_waiting(status))
}

/// The messages that were acknowledged so far.
#[derive(Default)]
struct Sent {
    updates: usize,
    events: usize,
    /// The warnings in the acknowledgments of updates.
    warnings: Vec<String>,
}

/// Sends all reports in order: consecutive updates in one stream, events one by one.
async fn send(client: &Client, reports: Vec<Report>, sent: &mut Sent) -> Result<(), prefixd_client::Error> {
    let mut stream = Vec::new();
    for report in reports {
        match report {
            Report::Update(update) => stream.push(update),
            Report::Event(event) => {
                flush(client, &mut stream, sent).await?;
                client.publish(event).await?;
                sent.events += 1;
            }
        }
    }
    flush(client, &mut stream, sent).await
}

async fn flush(
    client: &Client,
    stream: &mut Vec<pb::CacheStateUpdate>,
    sent: &mut Sent,
) -> Result<(), prefixd_client::Error> {
    let updates = std::mem::take(stream);
    if updates.is_empty() {
        return Ok(());
    }
    let count = updates.len();
    let ack = client.report(updates).await?.message;
    if !ack.warning.is_empty() {
        sent.warnings.push(ack.warning);
    }
    sent.updates += count;
    Ok(())
}

fn build_reports(args: &Args) -> Result<Vec<Report>> {
    let mut reports = if args.clear {
        vec![event(pb::cache_event::Type::AllCleared)]
    } else if args.touch {
        vec![event(pb::cache_event::Type::ReplicaUpdated)]
    } else {
        build_prefix_reports(args)?
    };
    for report in &mut reports {
        fill_scope(args, report)?;
    }
    Ok(reports)
}

/// Creates the messages about cached or evicted prefixes, without their scope.
fn build_prefix_reports(args: &Args) -> Result<Vec<Report>> {
    let stats = args.stats.clone().into_wire();
    let entry = match entry_from_flags(args) {
        Some(entry) => entry?,
        None if stats.is_some() => return Ok(vec![update(Vec::new(), stats)]),
        None => match input::read_stdin()? {
            Stdin::Json(text) => return Ok(json::parse_reports(&text)?),
            Stdin::Tokens(tokens) => tokens.to_chain(args.block_tokens)?.into_entry(),
        },
    };
    if !args.evict {
        let entry = pb::PrefixEntry { tier: args.tier as i32, ..entry };
        return Ok(vec![update(vec![entry], stats)]);
    }
    let single = Some(entry.prefix_hash).filter(|hash| !hash.is_empty());
    // In reverse order, so that the remaining blocks are a prefix of the prompt at any time.
    let hashes = entry.block_hashes.into_iter().rev().chain(single);
    Ok(hashes
        .map(|prefix_hash| {
            let r#type = pb::cache_event::Type::PrefixEvicted as i32;
            Report::Event(pb::CacheEvent { r#type, prefix_hash, ..Default::default() })
        })
        .collect())
}

/// Returns the entry that the flags describe, if they do.
fn entry_from_flags(args: &Args) -> Option<Result<pb::PrefixEntry>> {
    if !args.blocks.is_empty() {
        let hashes = args.blocks.iter().map(|hash| hash.0.clone()).collect();
        return Some(Ok(HashChain::from_hashes(hashes, i32::from(args.block_tokens.get())).into_entry()));
    }
    if let Some(hash) = &args.prefix_hash {
        let prefix_hash = hash.0.clone().into();
        let token_count = args.prefix_tokens.unwrap_or(0);
        return Some(Ok(pb::PrefixEntry { prefix_hash, token_count, ..Default::default() }));
    }
    args.tokens.as_ref().map(|tokens| tokens.to_chain(args.block_tokens).map(HashChain::into_entry))
}

fn update(prefixes: Vec<pb::PrefixEntry>, stats: Option<pb::ReplicaStats>) -> Report {
    Report::Update(pb::CacheStateUpdate { prefixes, stats, ..Default::default() })
}

fn event(r#type: pb::cache_event::Type) -> Report {
    Report::Event(pb::CacheEvent { r#type: r#type as i32, ..Default::default() })
}

/// Sets the replica, tenant, model, scheme, adapter and time from the flags where the message has none.
fn fill_scope(args: &Args, report: &mut Report) -> Result<()> {
    let scope = &args.scope;
    let (replica_id, timestamp_us) = match report {
        Report::Update(update) => {
            scope.fill_tenant(&mut update.tenant_id);
            scope.fill_model(&mut update.model_id);
            scope.fill_scheme(&mut update.hash_scheme);
            scope.fill_adapter(&mut update.adapter_id);
            if update.tenant_id.is_empty() || update.model_id.is_empty() {
                bail!("an update needs a tenant and a model; nodes ignore it otherwise");
            }
            (&mut update.replica_id, &mut update.timestamp_us)
        }
        Report::Event(event) => {
            scope.fill_tenant(&mut event.tenant_id);
            scope.fill_model(&mut event.model_id);
            scope.fill_adapter(&mut event.adapter_id);
            (&mut event.replica_id, &mut event.timestamp_us)
        }
    };
    if *timestamp_us == 0 {
        *timestamp_us = args.timestamp_us;
    }
    if replica_id.is_empty() {
        *replica_id = args.replica.clone().filter(|id| !id.is_empty()).context("--replica is missing")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Vec<Report>> {
        build_reports(&input::parse_flags(line)?)
    }

    fn parse_update(line: &str) -> pb::CacheStateUpdate {
        match parse(line).unwrap().remove(0) {
            Report::Update(update) => update,
            Report::Event(event) => panic!("{event:?}"),
        }
    }

    fn parse_events(line: &str) -> Vec<pb::CacheEvent> {
        let events = parse(line).unwrap().into_iter().map(|report| match report {
            Report::Event(event) => event,
            Report::Update(update) => panic!("{update:?}"),
        });
        events.collect()
    }

    #[test]
    fn update_has_blocks_scope_and_stats() {
        let update = parse_update(
            "--replica r --tenant t --model m --scheme s --adapter a --blocks 0a,0b --tier t2 --hit-rate 0.5 --timestamp-us 9",
        );
        assert_eq!(update.prefixes[0].block_token_counts, [16, 16]);
        assert_eq!(update.prefixes[0].tier, pb::CacheTier::T2 as i32);
        assert_eq!(update.stats.unwrap().hit_rate, 0.5);
        assert_eq!(
            [&*update.replica_id, &update.tenant_id, &update.model_id, &update.hash_scheme],
            ["r", "t", "m", "s"]
        );
        assert_eq!((&*update.adapter_id, update.timestamp_us), ("a", 9));
        let alone = parse_update("--replica r --pressure 0.5");
        assert_eq!((alone.prefixes.len(), alone.stats.is_some()), (0, true));
        let exact = parse_update("--replica r --prefix-hash 0a --prefix-tokens 7");
        assert_eq!((exact.prefixes[0].token_count, exact.stats), (7, None));
        assert_eq!(parse_update("--replica r --tokens 1,2,3 --block-tokens 1").prefixes[0].block_hashes.len(), 3);
    }

    #[test]
    fn rejects_messages_with_invalid_parts() {
        let valid = || parse_update("--replica r --blocks 0a,0b");
        check(&[Report::Update(valid())]).unwrap();
        let mut invalid = valid();
        invalid.prefixes[0].block_token_counts[1] = -1;
        let error = prefixd_net::error_chain(&*check(&[Report::Update(valid()), Report::Update(invalid)]).unwrap_err());
        assert!(error.starts_with("message 2 has invalid parts") && error.contains("1 × negative_tokens"), "{error}");
    }

    #[test]
    fn suspects_a_missing_quorum_only_if_a_node_was_reached() {
        use tonic::Status;
        let exhausted = |status: Status, earlier: Option<Status>| prefixd_client::Error::Exhausted {
            attempts: 2,
            elapsed: std::time::Duration::ZERO,
            endpoint: "n0:9090".into(),
            status: Box::new(status),
            earlier: earlier.map(|status| ("n1:9090".into(), Box::new(status))),
        };
        use prefixd_proto::call_failure::deadline_exceeded;
        assert!(may_lack_quorum(&exhausted(Status::unavailable("not committed in time"), None)));
        assert!(may_lack_quorum(&exhausted(deadline_exceeded(), None)));
        let refused = || std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let unreachable = || Status::from_error(Box::new(tonic::ConnectError(refused().into())));
        assert!(may_lack_quorum(&exhausted(unreachable(), Some(Status::unavailable("no leader")))));
        for status in [
            Status::unimplemented(""),
            unreachable(),
            Status::from_error(Box::new(std::io::Error::other("http2 error"))),
            Status::resource_exhausted("the queue is full"),
        ] {
            assert!(!may_lack_quorum(&exhausted(status.clone(), None)), "{status:?}");
        }
    }

    #[test]
    fn evicts_the_last_block_first() {
        let events = parse_events("--replica r --evict --blocks 0a,0b --adapter a");
        assert_eq!(events.iter().map(|event| event.prefix_hash[0]).collect::<Vec<_>>(), [11, 10]);
        assert!(events.iter().all(|event| event.r#type() == pb::cache_event::Type::PrefixEvicted));
        assert_eq!(parse_events("--replica r --evict --prefix-hash 0a").len(), 1);
        assert_eq!(parse_events("--replica r --clear")[0].r#type(), pb::cache_event::Type::AllCleared);
        assert_eq!(parse_events("--replica r --touch")[0].r#type(), pb::cache_event::Type::ReplicaUpdated);
    }

    #[test]
    fn errors_name_the_invalid_flag() {
        for (line, word) in [
            ("--blocks 0a", "--replica"),
            ("--replica r --blocks 0a --tenant=", "needs a tenant"),
            ("--replica r --evict", "--blocks"),
            ("--replica r --clear --blocks 0a", "cannot be used with"),
            ("--replica r --clear --touch", "cannot be used with"),
            ("--replica r --clear --hit-rate 1", "cannot be used with"),
            ("--replica r --blocks 0a --tier T9", "T9"),
            ("--replica r --tokens 1", "less than one block"),
        ] {
            let error = prefixd_net::error_chain(&*parse(line).unwrap_err());
            assert!(error.contains(word), "{line}: {error}");
        }
    }
}
