//! `prefixd ctl policy`: shows, replaces and validates the policy set. Files are parsed like a node's --policy-file; the
//! node validates what it receives again.

use crate::commands::ctl::{Args, input_file};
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
use std::process::ExitCode;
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
        let set = policy_file::parse(file, &content)?;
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
pub(super) fn validate(file: &Path, as_json: bool) -> Result<ExitCode> {
    let read = ValidFile::read(file);
    if as_json {
        let value = match &read {
            Ok(ValidFile { set, .. }) => {
                json!({"valid": true, "policies": set.policies.len(), "quotas": set.quotas.len()})
            }
            Err(error) => json!({"valid": false, "reason": error_chain(&**error)}),
        };
        print::line(&pretty_json(&value));
        return Ok(if read.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    let ValidFile { set, .. } = read?;
    print::line(&format!("{}: valid, {} policies, {} quotas", file.display(), set.policies.len(), set.quotas.len()));
    Ok(ExitCode::SUCCESS)
}

/// Prints the current policy set; as text, with its origin on standard error.
pub(super) async fn get(args: &Args, node: AdminClient<Channel>) -> Result<ExitCode> {
    let response = node.max_decoding_message_size(MAX_RESPONSE_BYTES).get_policy(GetPolicyRequest {}).await?;
    let response = response.into_inner();
    let json = to_json(&response)?;
    args.print(&pretty_json(&json["document"]), &json);
    if !args.json {
        eprintln!("source: {} (log index {})", response.source, response.applied_index);
    }
    Ok(ExitCode::SUCCESS)
}

/// Formats the policy set and its origin as JSON.
fn to_json(response: &GetPolicyResponse) -> Result<Value> {
    let document: Value = serde_json::from_str(&response.document).context("the node sent invalid JSON")?;
    Ok(json!({"source": response.source, "applied_index": response.applied_index, "document": document}))
}

/// Replaces the policy set.
pub(super) async fn set(args: &Args, file: &Path, mut node: AdminClient<Channel>) -> Result<ExitCode> {
    let document = ValidFile::read(file)?.into_document();
    let index = node.set_policy(args.request(SetPolicyRequest { document })).await?.into_inner().index;
    args.print(&format!("policy set committed at log index {index}"), &json!({"index": index}));
    Ok(ExitCode::SUCCESS)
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
        assert_eq!(validate(&path, true).unwrap(), ExitCode::FAILURE);
        assert!(validate(Path::new("/nonexistent/p.json"), false).is_err());
        let (_dir, path) = file("p.json", r#"{"version":7}"#);
        assert_eq!(validate(&path, false).unwrap(), ExitCode::SUCCESS);
    }

    #[test]
    fn output_of_get_is_valid_input_of_set() {
        let set = policy::decode(br#"{"version":7,"policies":[{"namespace":"t"}]}"#).unwrap();
        let response = GetPolicyResponse { document: policy::encode(&set), source: "push".into(), applied_index: 9 };
        let value = to_json(&response).unwrap();
        assert_eq!(policy::decode(pretty_json(&value["document"]).as_bytes()).unwrap(), set);
        assert_eq!((&value["source"], &value["applied_index"]), (&json!("push"), &json!(9)));
        assert_eq!(value["document"]["policies"][0]["namespace"], json!("t"));
    }
}
