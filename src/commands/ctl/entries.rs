//! `prefixd ctl entries`: lists the entries of the index.

use crate::commands::ctl::Args;
use crate::{print, table};
use anyhow::{Result, anyhow};
use prefixd_net::duration::format_duration;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{Entry, ListEntriesRequest};
use prefixd_proto::json::{hex, tier_name};
use serde::{Serialize, Serializer};
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::process::ExitCode;
use tonic::Status;
use tonic::transport::Channel;

/// Flags of `prefixd ctl entries`.
#[derive(Debug, clap::Args)]
pub(super) struct Entries {
    /// List only the entries of this tenant
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// List only the entries of this model
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// List only the entries of this replica
    #[arg(long, value_name = "NAME")]
    replica: Option<String>,
    /// Maximum number of entries
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    limit: usize,
}

/// The entries that were read.
#[derive(Default, Serialize)]
struct EntryList {
    #[serde(serialize_with = "serialize_entries")]
    entries: Vec<Entry>,
    /// True if more entries match than the limit allows.
    #[serde(rename = "truncated")]
    is_truncated: bool,
}

impl Entries {
    /// Reads the entries and prints them.
    pub(super) async fn run(&self, args: &Args, node: AdminClient<Channel>) -> Result<ExitCode> {
        let read = tokio::time::timeout(args.timeout, self.read(node)).await;
        let mut list =
            read.map_err(|_| anyhow!("the listing took more than {} (--timeout)", format_duration(args.timeout)))??;
        // The sort is stable, so the blocks of a chain stay together.
        list.entries.sort_by(|a, b| (&a.tenant, &a.model, &a.replica).cmp(&(&b.tenant, &b.model, &b.replica)));
        if args.json {
            print::text(&to_json(&list)?);
        } else {
            print::text(&to_text(&list));
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Reads distinct entries up to the limit.
    async fn read(&self, mut node: AdminClient<Channel>) -> Result<EntryList, Status> {
        let request = ListEntriesRequest {
            tenant: self.tenant.clone().unwrap_or_default(),
            model: self.model.clone().unwrap_or_default(),
            replica: self.replica.clone().unwrap_or_default(),
        };
        let mut stream = node.list_entries(request).await?.into_inner();
        let mut list = EntryList::default();
        // The node repeats the entries that move during the listing.
        let mut seen = HashSet::new();
        let hashers = [RandomState::new(), RandomState::new()];
        while let Some(entry) = stream.message().await? {
            let Entry { tenant, model, replica, hash_scheme, adapter, hash, .. } = &entry;
            let key = (hash, tenant, model, replica, hash_scheme, adapter);
            if !seen.insert(hashers.each_ref().map(|hasher| hasher.hash_one(key))) {
                continue;
            }
            if list.entries.len() == self.limit {
                list.is_truncated = true;
                break;
            }
            list.entries.push(entry);
        }
        Ok(list)
    }
}

fn to_text(list: &EntryList) -> String {
    if list.entries.is_empty() && !list.is_truncated {
        return "the index has no such entry. Run `prefixd ctl status` for advice\n".into();
    }
    let header = ["tenant", "model", "replica", "hash scheme", "adapter", "hash", "tokens", "tier"];
    let mut rows = vec![header.map(str::to_owned)];
    for entry in &list.entries {
        let adapter = if entry.adapter.is_empty() { "-" } else { entry.adapter.as_str() };
        rows.push([
            entry.tenant.clone(),
            entry.model.clone(),
            entry.replica.clone(),
            entry.hash_scheme.clone(),
            adapter.to_owned(),
            hex(&entry.hash),
            entry.tokens.to_string(),
            tier_name(entry.tier),
        ]);
    }
    let mut text = table::render(&rows);
    if list.is_truncated {
        text += "more entries match; raise --limit, or filter with --tenant, --model and --replica\n";
    }
    text
}

fn to_json(list: &EntryList) -> Result<String> {
    Ok(serde_json::to_string_pretty(list)? + "\n")
}

fn serialize_entries<S: Serializer>(entries: &[Entry], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(entries.iter().map(entry_json))
}

/// An entry as `--json` prints it.
#[derive(Serialize)]
struct JsonEntry<'a> {
    tenant: &'a str,
    model: &'a str,
    replica: &'a str,
    hash_scheme: &'a str,
    adapter: &'a str,
    hash: String,
    tokens: i32,
    tier: String,
}

fn entry_json(entry: &Entry) -> JsonEntry<'_> {
    let Entry { tenant, model, replica, hash_scheme, adapter, hash, tokens, tier, .. } = entry;
    JsonEntry { tenant, model, replica, hash_scheme, adapter, hash: hex(hash), tokens: *tokens, tier: tier_name(*tier) }
}
