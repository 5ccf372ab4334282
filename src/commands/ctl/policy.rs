//! `prefixd ctl policy`: shows, replaces and validates the policy set. Files are parsed like a node's --policy-file; the
//! node validates what it receives again.

use crate::commands::ctl::{Args, input_file};
use crate::print::{self, pretty_json};
use anyhow::{Context, Result};
use clap::Subcommand;
use prefixd_index::policy::PolicySet;
use prefixd_net::duration::format_duration;
use prefixd_net::error_chain;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{GetPolicyRequest, SetPolicyRequest};
use prefixd_proto::policy;
use prefixd_server::config::{parse, policy_file};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tonic::transport::Channel;

/// Subcommands of `prefixd ctl policy`.
#[derive(Debug, Subcommand)]
pub(super) enum PolicyCommand {
    /// Print the current policy document, in the format that `set` accepts
    Get,
    /// Replace the policy document; requires nodes with --policy-source=push
    Set {
        /// JSON file, or YAML if the name ends in .yaml or .yml; - reads JSON from standard input
        file: PathBuf,
    },
    /// Check whether a policy file is valid, without contacting a node
    Validate {
        /// JSON file, or YAML if the name ends in .yaml or .yml; - reads JSON from standard input
        file: PathBuf,
    },
}

fn read(file: &Path) -> Result<PolicySet> {
    let content = input_file::read(file, policy::MAX_BYTES)?;
    Ok(policy_file::parse(file, content.as_bytes())?)
}

/// Validates a file and prints the result.
pub(super) fn validate(args: &Args, file: &Path) -> Result<ExitCode> {
    let PolicySet { policies, quotas } = match read(file) {
        Err(error) if args.json => {
            print::line(&pretty_json(&json!({"valid": false, "reason": error_chain(&*error)})));
            return Ok(ExitCode::FAILURE);
        }
        result => result?,
    };
    let text = format!("{}: valid, {} policies, {} quotas", file.display(), policies.len(), quotas.len());
    args.print(&text, &json!({"valid": true, "policies": policies.len(), "quotas": quotas.len()}));
    Ok(ExitCode::SUCCESS)
}

/// Prints the current policy set; as text, with its origin on standard error.
pub(super) async fn get(args: &Args, mut node: AdminClient<Channel>) -> Result<ExitCode> {
    let response = node.get_policy(GetPolicyRequest {}).await?.into_inner();
    let document = with_durations(&response.document)?;
    let json = json!({"source": response.source, "applied_index": response.applied_index, "document": document});
    args.print(&pretty_json(&document), &json);
    if !args.json {
        eprintln!("source: {} (log index {})", response.source, response.applied_index);
    }
    Ok(ExitCode::SUCCESS)
}

/// Parses a node's document, and writes each TTL as a duration such as `1h`, provided that it reads back exactly.
fn with_durations(document: &str) -> Result<Value> {
    let mut document: Value = serde_json::from_str(document).context("the node sent invalid JSON")?;
    let policies = document.get_mut("policies").and_then(Value::as_array_mut).context("the node sent no policies")?;
    for policy in policies {
        let Some(ttl) = policy["evictionTTL"].as_u64().map(Duration::from_nanos) else { continue };
        let text = format_duration(ttl);
        if parse::tenant_ttl(&text) == Ok(ttl) {
            policy["evictionTTL"] = text.into();
        }
    }
    Ok(document)
}

/// Replaces the policy set.
pub(super) async fn set(args: &Args, file: &Path, mut node: AdminClient<Channel>) -> Result<ExitCode> {
    let document = policy::encode(&read(file)?);
    let index = node.set_policy(args.request(SetPolicyRequest { document })).await?.into_inner().index;
    args.print(&format!("policy set committed at log index {index}"), &json!({"index": index}));
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p.json");
        assert!(error_chain(&*read(&path).unwrap_err()).contains("p.json: No such file"));
        std::fs::write(&path, r#"{"version":7,"policys":[]}"#).unwrap();
        assert!(error_chain(&*read(&path).unwrap_err()).contains("p.json: unknown field `policys`"));
    }

    #[test]
    fn output_of_get_is_valid_input_of_set() {
        for ns in [0, 1_000_001_000, 1_100_000_000, 3_600_000_000_000, 3_000_000_000_000_001_000, i64::MAX] {
            let pushed = json!({"version": 7, "policies": [{"namespace": "t", "evictionTTL": ns}]});
            let set = policy::decode(pushed.to_string().as_bytes()).unwrap();
            let shown = pretty_json(&with_durations(&policy::encode(&set)).unwrap());
            assert_eq!(policy_file::parse(Path::new("-"), shown.as_bytes()).unwrap(), set, "{shown}");
        }
    }
}
