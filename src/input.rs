//! Input that several commands accept: token ids, texts, JSON on standard input, and the API key of the engines.

use crate::error::usage;
use anyhow::{Context, Result, anyhow, bail, ensure};
use prefixd_client::flags::{Target, with_next_step};
use prefixd_client::{Client, ClientConfig, HashChain};
use prefixd_net::{MAX_FILE_BYTES, read_text};
use prefixd_proto::inferencecache::LookupRouteRequest;
use std::fs::File;
use std::io::IsTerminal;
use std::num::NonZeroU16;
use std::path::Path;

/// Maximum size of standard input.
const STDIN_BYTES_MAX: usize = 64 << 20;

/// Parses a number of tokens per block.
pub fn block_tokens(text: &str) -> Result<NonZeroU16, String> {
    text.parse().map_err(|_| "expected a whole number from 1 to 65535".into())
}

/// Token ids, written in decimal and separated by commas or white space, with or without the brackets of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tokens(pub Vec<u32>);

impl Tokens {
    /// Asks a node for the token ids of a lookup's text, without counting the lookup as traffic. The result is empty if
    /// the node doesn't tokenize the text.
    ///
    /// # Errors
    /// No node answers, or the flags for the connection are wrong.
    pub async fn of_text(target: &Target, request: LookupRouteRequest) -> Result<Self> {
        let config = ClientConfig { is_dry_run: true, ..target.config().map_err(usage)? };
        match Client::new(config).map_err(usage)?.lookup(request).await {
            Ok(answer) => Ok(Self(answer.message.token_ids)),
            Err(error) => Err(anyhow!("can't tokenize the text: {}", with_next_step(&error))),
        }
    }

    /// Hashes the full blocks.
    ///
    /// # Errors
    /// The tokens don't fill a block.
    pub fn to_chain(&self, block_tokens: NonZeroU16) -> Result<HashChain> {
        let chain = HashChain::from_tokens(&self.0, block_tokens.into());
        ensure!(!chain.is_empty(), "{} tokens are less than one block of {block_tokens}", self.0.len());
        Ok(chain)
    }
}

impl std::str::FromStr for Tokens {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim();
        let text = text.strip_prefix('[').and_then(|list| list.strip_suffix(']')).unwrap_or(text);
        let words = text.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty());
        let mut tokens = Vec::new();
        for word in words {
            let Ok(token) = word.parse() else { bail!("{word:?} is not a token id (a number below 2^32)") };
            tokens.push(token);
        }
        ensure!(!tokens.is_empty(), "no token ids");
        Ok(Self(tokens))
    }
}

/// Content of standard input.
#[derive(Debug, PartialEq, Eq)]
pub enum Stdin {
    /// JSON: an object, or a list of objects.
    Json(String),
    /// Token ids: any other text.
    Tokens(Tokens),
}

/// Reads standard input.
///
/// # Errors
/// Text that is neither JSON nor token ids. Also if standard input is a terminal, since the command would seem to hang.
pub fn read_stdin() -> Result<Stdin> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        bail!("nothing to send: use --text, --tokens or --blocks, or pipe in token ids or JSON (see --help)");
    }
    parse_stdin(read_text(stdin.lock(), STDIN_BYTES_MAX).context("standard input")?)
}

fn parse_stdin(text: String) -> Result<Stdin> {
    let first_item = text.trim_start().strip_prefix('[').unwrap_or(&text);
    if first_item.trim_start().starts_with(['{', ']']) {
        return Ok(Stdin::Json(text));
    }
    text.parse().map(Stdin::Tokens).context("standard input")
}

/// Reads the API key in `--engine-key-file`, without surrounding white space.
///
/// # Errors
/// The file can't be read as text.
pub fn read_engine_key(file: &Path) -> Result<String> {
    let key = File::open(file).and_then(|opened| read_text(opened, MAX_FILE_BYTES));
    let key = key.with_context(|| format!("--engine-key-file {}", file.display()))?;
    Ok(key.trim().to_owned())
}

/// Parses a command line of flags, as `prefixd` does.
#[cfg(test)]
pub fn parse_flags<A: clap::Args>(line: &str) -> Result<A> {
    let words = std::iter::once("command").chain(line.split_whitespace());
    let parsed = A::augment_args(clap::Command::new("command")).try_get_matches_from(words);
    Ok(A::from_arg_matches(&parsed?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_token_ids() {
        assert_eq!("1,2 ,\n3".parse::<Tokens>().unwrap(), Tokens(vec![1, 2, 3]));
        for (text, part) in [("", "no token"), ("1,x", "\"x\""), ("4294967296", "2^32"), ("-1", "\"-1\"")] {
            assert!(text.parse::<Tokens>().unwrap_err().to_string().contains(part), "{text}");
        }
    }

    #[test]
    fn standard_input_is_json_or_token_ids() {
        assert!(matches!(parse_stdin(" {\"a\":1}".into()), Ok(Stdin::Json(_))));
        assert!(matches!(parse_stdin("[{}]".into()), Ok(Stdin::Json(_))));
        assert_eq!(parse_stdin("1 2".into()).unwrap(), Stdin::Tokens(Tokens(vec![1, 2])));
        assert_eq!(parse_stdin(" [\n 1, 2\n]\n".into()).unwrap(), Stdin::Tokens(Tokens(vec![1, 2])));
        assert!(parse_stdin("hello".into()).unwrap_err().to_string().contains("standard input"));
    }
}
