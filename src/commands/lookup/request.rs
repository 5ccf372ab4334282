//! Sends one LookupRoute call and shows the response that a gateway would get.

use crate::commands::lookup::json::{LookupOutput, headers};
use crate::error::usage;
use crate::input::{self, Stdin, Tokens};
use crate::scope::Scope;
use crate::{print, table};
use anyhow::{Result, anyhow};
use prefixd_client::flags::{Target, with_next_step};
use prefixd_client::{ClientResponse, HashChain};
use prefixd_proto::inferencecache as pb;
use prefixd_proto::json::{self, Hash};
use prefixd_server::config::parse;
use std::num::NonZeroU16;
use std::process::ExitCode;

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Looks up which replicas have a prompt's prefix cached, and prints the reason code and the replicas ordered by score.

Specify the prompt in one of these ways:
  --blocks HEX,HEX,...   hashes of its blocks: finds the longest cached prefix
  --prefix-hash HEX      one hash for the whole prompt: finds exact matches only
  --tokens N,N,...       token ids: the server hashes them with the engines' block size
  --hash-tokens N,N,...  token ids: hashed locally in blocks of --block-tokens
  --text TEXT            text: needs a server with a tokenizer
  standard input         token ids separated by commas or white space, or the whole request as JSON

The JSON has the fields of LookupRouteRequest in snake_case or camelCase. All are optional, hashes are hexadecimal:
  {\"tenant_id\": \"t\", \"model_id\": \"m\", \"hash_scheme\": \"vllm\", \"adapter_id\": \"\",
   \"block_hashes\": [\"00a1\", \"00a2\"], \"block_token_counts\": [16, 16],
   \"prefix_hash\": \"00a2\", \"prefix_token_count\": 32, \"token_ids\": [1, 2], \"prompt_text\": \"\",
   \"slo\": {\"ttft_ms\": 100, \"tbt_ms\": 20}}
Flags set the tenant, model, scheme and adapter unless the JSON contains them.

To investigate an unexpected result, add --explain. The command then asks the node port for each replica's cached \
blocks, explains a missing hint and recommends a fix.

Exit code: 0 if a node answered, with or without a match; 1 if no node answered, or if --require-match found no \
match; 2 for an invalid request.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd lookup --server node1:9090 --model llama --tokens $(seq -s, 80)
  prefixd lookup --model llama --blocks 0a01,0a02,0a03 --block-tokens 64
  prefixd lookup --model llama --json < request.json
  prefixd lookup --model llama --explain < request.json";

/// Flags of `prefixd lookup`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("input").multiple(false))]
pub struct Args {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(flatten)]
    scope: Scope,
    /// Hashes of the prompt's blocks, in order
    #[arg(long, value_name = "HEX,HEX", value_delimiter = ',', group = "input")]
    blocks: Vec<Hash>,
    /// One hash for the whole prefix
    #[arg(long, value_name = "HEX", group = "input")]
    prefix_hash: Option<Hash>,
    /// Token ids, hashed by the server
    #[arg(long, value_name = "N,N", group = "input")]
    tokens: Option<Tokens>,
    /// Token ids, hashed by this command
    #[arg(long, value_name = "N,N", group = "input")]
    hash_tokens: Option<Tokens>,
    /// Text of the prompt
    #[arg(long, group = "input", allow_hyphen_values = true)]
    text: Option<String>,
    /// Tokens per block of --blocks and --hash-tokens; must equal the engines' block size
    #[arg(long, value_name = "N", default_value = "16", value_parser = input::block_tokens)]
    block_tokens: NonZeroU16,
    /// Number of tokens that --prefix-hash covers
    #[arg(long, value_name = "N", conflicts_with_all = ["blocks", "tokens", "hash_tokens", "text"])]
    prefix_tokens: Option<i32>,
    /// Target for the time to first token (slo.ttft_ms); a number without a unit is in milliseconds
    #[arg(long, value_name = "DURATION", value_parser = parse::argument(parse::milliseconds))]
    ttft_ms: Option<i32>,
    /// Exit with code 1 unless the reason is PREFIX_MATCH
    #[arg(long)]
    require_match: bool,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl Args {
    /// Creates the request. May read standard input.
    ///
    /// # Errors
    /// Flags or standard input that make no valid request.
    pub fn request(&self) -> Result<pb::LookupRouteRequest> {
        let mut request = pb::LookupRouteRequest::default();
        if !self.blocks.is_empty() {
            let hashes = self.blocks.iter().map(|hash| hash.0.clone()).collect();
            HashChain::from_hashes(hashes, i32::from(self.block_tokens.get())).set_input(&mut request);
        } else if let Some(hash) = &self.prefix_hash {
            request.prefix_hash = hash.0.clone().into();
            request.prefix_token_count = self.prefix_tokens.unwrap_or(0);
        } else if let Some(tokens) = &self.tokens {
            request.token_ids.clone_from(&tokens.0);
        } else if let Some(tokens) = &self.hash_tokens {
            tokens.to_chain(self.block_tokens)?.set_input(&mut request);
        } else if let Some(text) = &self.text {
            request.prompt_text.clone_from(text);
        } else {
            match input::read_stdin()? {
                Stdin::Json(text) => request = json::parse_lookup_request(&text)?,
                Stdin::Tokens(tokens) => request.token_ids = tokens.0,
            }
        }
        self.scope.fill_lookup(&mut request);
        if let Some(ttft_ms) = self.ttft_ms {
            request.slo.get_or_insert_default().ttft_ms = ttft_ms;
        }
        Ok(request)
    }
}

/// Runs the subcommand.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let request = args.request().map_err(usage)?;
    let client = args.target.client().map_err(usage)?;
    let answer = client.lookup(request).await.map_err(|error| anyhow!(with_next_step(&error)))?;
    if args.json {
        print::line(&serde_json::to_string(&LookupOutput::new(&answer))?);
    } else {
        print::text(&to_text(&answer));
    }
    if args.require_match && answer.message.reason_code != "PREFIX_MATCH" {
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

fn to_text(answer: &ClientResponse<pb::LookupRouteResponse>) -> String {
    let message = &answer.message;
    let mut text = format!("{} from {} in {} us", message.reason_code, answer.endpoint, message.lookup_latency_us);
    if answer.attempts > 1 {
        text += &format!(", {} attempts", answer.attempts);
    }
    if !message.adapter_id.is_empty() {
        text += &format!(", adapter {}", table::escape(&message.adapter_id));
    }
    text.push('\n');
    if !message.replica_scores.is_empty() {
        let mut rows = vec![["replica", "score", "matched tokens", "hit probability", "tier"].map(str::to_owned)];
        rows.extend(message.replica_scores.iter().map(|score| {
            [
                score.replica_id.clone(),
                format!("{:.3}", score.score),
                score.matched_tokens.to_string(),
                format!("{:.3}", score.estimated_cache_hit_prob),
                json::tier_name(score.tier),
            ]
        }));
        text += &table::render(&rows);
    }
    let headers = headers(answer);
    if !headers.is_empty() {
        let headers: Vec<String> = headers.iter().map(|(name, value)| format!("{name}: {value}")).collect();
        text += &format!("{}\n", headers.join(", "));
    }
    if !message.token_ids.is_empty() {
        text += &format!("{} tokens\n", message.token_ids.len());
    }
    if message.reason_code != "PREFIX_MATCH" {
        text += "No cached prefix was found. To see why, repeat the command with --explain.\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<pb::LookupRouteRequest> {
        input::parse_flags::<Args>(line)?.request()
    }

    #[test]
    fn each_kind_of_input_sets_its_field() {
        let chain = parse("--blocks 0a,0b --block-tokens 32 --tenant t --model m --scheme s --adapter a").unwrap();
        assert_eq!((chain.block_hashes.len(), &chain.block_token_counts[..]), (2, &[32, 32][..]));
        assert_eq!([&*chain.tenant_id, &chain.model_id, &chain.hash_scheme, &chain.adapter_id], ["t", "m", "s", "a"]);
        let exact = parse("--prefix-hash 0a --prefix-tokens 64 --ttft-ms 100").unwrap();
        assert_eq!((&exact.prefix_hash[..], exact.prefix_token_count), (&[10][..], 64));
        assert_eq!(exact.slo.unwrap().ttft_ms, 100);
        assert_eq!([&*exact.tenant_id, &exact.model_id, &exact.hash_scheme], ["default", "default", "vllm"]);
        assert_eq!(parse("--tokens 1,2,3").unwrap().token_ids, [1, 2, 3]);
        assert_eq!(parse("--text hello").unwrap().prompt_text, "hello");
        let hashed = parse("--hash-tokens 1,2,3,4,5 --block-tokens 2").unwrap();
        assert_eq!((hashed.block_hashes.len(), hashed.token_ids.len()), (2, 0));
    }

    #[test]
    fn errors_name_the_invalid_flag() {
        for (line, word) in [
            ("--blocks zz", "'z'"),
            ("--blocks 0a --tokens 1", "cannot be used with"),
            ("--tokens x", "token id"),
            ("--hash-tokens 1,2", "less than one block of 16"),
            ("--blocks 0a --block-tokens 0", "expected a whole number from 1 to 65535"),
            ("--prefix-tokens 3 --tokens 1", "cannot be used with"),
        ] {
            let error = prefixd_net::error_chain(&*parse(line).unwrap_err());
            assert!(error.contains(word), "{line}: {error}");
        }
    }
}
