//! `prefixd ctl policy`: shows, replaces and validates the policy set. Files are parsed like a node's --policy-file; the
//! node validates what it receives again.

use crate::commands::ctl::{input_file, with_timeout};
use crate::print::{self, pretty_json};
use anyhow::{Context, Result};
use clap::Subcommand;
use prefixd_index::policy::PolicySet;
use prefixd_net::error_chain;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{GetPolicyRequest, GetPolicyResponse, SetPolicyRequest};
use prefixd_proto::policy;
use prefixd_server::config::policy_file;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::transport::Channel;

/// Maximum size of a received document.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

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

/// A valid policy file.
struct ValidFile {
    content: Vec<u8>,
    set: PolicySet,
}

impl ValidFile {
    fn read(file: &Path) -> Result<Self> {
        let content = input_file::read(file, policy::MAX_BYTES)?;
        let set = policy_file::parse(file, &content).map_err(anyhow::Error::msg)?;
        Ok(Self { content, set })
    }

    /// Returns the JSON document to send. A JSON file is sent as it is, so that the node validates the original.
    fn into_document(self) -> String {
        match String::from_utf8(self.content) {
            Ok(text) if policy::decode(text.as_bytes()).is_ok() => text,
            _ => policy::encode(&self.set),
        }
    }
}

/// Validates a file and prints the result.
pub(super) fn validate(file: &Path, as_json: bool) -> Result<bool> {
    let read = ValidFile::read(file);
    if as_json {
        let value = match &read {
            Ok(ValidFile { set, .. }) => {
                json!({"valid": true, "policies": set.policies.len(), "quotas": set.quotas.len()})
            }
            Err(error) => json!({"valid": false, "reason": error_chain(&**error)}),
        };
        print::line(&pretty_json(&value));
        return Ok(read.is_ok());
    }
    let ValidFile { set, .. } = read?;
    print::line(&format!("{}: valid, {} policies, {} quotas", file.display(), set.policies.len(), set.quotas.len()));
    Ok(true)
}

/// Prints the current policy set; as text, with its origin on standard error.
pub(super) async fn get(node: AdminClient<Channel>, as_json: bool) -> Result<bool> {
    let response = node.max_decoding_message_size(MAX_RESPONSE_BYTES).get_policy(GetPolicyRequest {}).await?;
    let response = response.into_inner();
    print::line(&to_json(&response, as_json)?);
    if !as_json {
        eprintln!("source: {} (log index {})", response.source, response.applied_index);
    }
    Ok(true)
}

/// Formats the policy set as JSON, optionally with its origin.
fn to_json(response: &GetPolicyResponse, with_origin: bool) -> Result<String> {
    let document: Value = serde_json::from_str(&response.document).context("the node sent invalid JSON")?;
    Ok(pretty_json(&match with_origin {
        true => json!({"source": response.source, "applied_index": response.applied_index, "document": document}),
        false => document,
    }))
}

/// Replaces the policy set.
pub(super) async fn set(mut node: AdminClient<Channel>, file: &Path, timeout: Duration, as_json: bool) -> Result<bool> {
    let document = ValidFile::read(file)?.into_document();
    let index = node.set_policy(with_timeout(timeout, SetPolicyRequest { document })).await?.into_inner().index;
    print::line(&if as_json {
        pretty_json(&json!({"index": index}))
    } else {
        format!("policy set committed at log index {index}")
    });
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str, content: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        std::fs::write(&path, content).unwrap();
        (dir, path)
    }

    #[test]
    fn sends_json_unchanged_and_yaml_as_json() {
        let json = "{\"version\": 4,\n\"policies\": [{\"namespace\": \"t\"}]}";
        let (_dir, path) = file("p.json", json);
        assert_eq!(ValidFile::read(&path).unwrap().into_document(), json);
        let (_dir, path) = file("p.yaml", "version: 4\npolicies: [{namespace: t}]");
        let sent = ValidFile::read(&path).unwrap().into_document();
        assert_eq!(policy::decode(sent.as_bytes()).unwrap(), policy::decode(json.as_bytes()).unwrap());
    }

    #[test]
    fn errors_name_the_file() {
        let (_dir, path) = file("p.json", r#"{"version":7,"policys":[]}"#);
        let error = error_chain(&*validate(&path, false).unwrap_err());
        assert!(error.contains("p.json: unknown field `policys`"), "{error}");
        assert!(!validate(&path, true).unwrap());
        assert!(validate(Path::new("/nonexistent/p.json"), false).is_err());
        let (_dir, path) = file("p.json", r#"{"version":7}"#);
        assert!(validate(&path, false).unwrap());
    }

    #[test]
    fn output_of_get_is_valid_input_of_set() {
        let set = policy::decode(br#"{"version":7,"policies":[{"namespace":"t"}]}"#).unwrap();
        let response = GetPolicyResponse { document: policy::encode(&set), source: "push".into(), applied_index: 9 };
        assert_eq!(policy::decode(to_json(&response, false).unwrap().as_bytes()).unwrap(), set);
        let value: Value = serde_json::from_str(&to_json(&response, true).unwrap()).unwrap();
        assert_eq!((&value["source"], &value["applied_index"]), (&json!("push"), &json!(9)));
        assert_eq!(value["document"]["policies"][0]["namespace"], json!("t"));
    }
}
