//! The policy file, for clusters without a controller. Each node watches its own copy, but only the replicated policy
//! set takes effect. The leader proposes the content of its file whenever that differs from the replicated set.

use crate::config::parse::tenant_ttl;
use prefixd_index::command::Command;
use prefixd_index::policy::PolicySet;
use prefixd_net::audit;
use prefixd_net::read_text;
use prefixd_proto::policy::{self, PolicyDocument, PolicyError};
use prefixd_raft::{Node, SubmitError};
use serde::{Deserialize, Deserializer, de};
use serde_json::Value;
use serde_saphyr::{MessageFormatter, UserMessageFormatter};
use std::borrow::Cow;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

/// Interval at which the file and the replicated policy set are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A policy file that can't be read or is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", path.display())]
pub struct PolicyFileError {
    path: PathBuf,
    source: Cause,
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("{}", .0.render_with_formatter(&YamlMessages))]
    Yaml(Box<serde_saphyr::Error>),
    #[error(transparent)]
    Policy(#[from] PolicyError),
}

/// The parser's default messages give advice on its API, and those for users still name Rust's types.
struct YamlMessages;

impl MessageFormatter for YamlMessages {
    fn format_message<'a>(&self, error: &'a serde_saphyr::Error) -> Cow<'a, str> {
        match error {
            serde_saphyr::Error::InvalidScalar { ty, .. } if ty.starts_with(['i', 'u']) => {
                "expected a whole number in the field's range, without quotes".into()
            }
            other => UserMessageFormatter.format_message(other),
        }
    }
}

impl PolicyFileError {
    fn new(path: &Path, source: impl Into<Cause>) -> Self {
        Self { path: path.to_owned(), source: source.into() }
    }
}

/// A policy file that was valid when it was opened.
#[derive(Clone, Debug, PartialEq)]
pub struct PolicyFile {
    path: PathBuf,
    /// Result of the last read, valid or not, so that each change is reported once.
    last_read: Result<Vec<u8>, io::ErrorKind>,
    last_valid: PolicySet,
}

/// Whether a version of the file can be used.
#[derive(Copy, Clone, Debug)]
pub enum Validity {
    /// The file contains a policy set.
    Valid,
    /// The file can't be read or parsed.
    Invalid,
}

/// Result of reading the file again.
#[derive(Debug, PartialEq, Eq)]
enum Reload {
    Unchanged,
    Changed,
}

impl PolicyFile {
    /// Reads and parses a policy file.
    ///
    /// # Errors
    /// A file that can't be read or parsed; the message starts with its path.
    pub fn open(path: PathBuf) -> Result<Self, PolicyFileError> {
        let content = read(&path).map_err(|error| PolicyFileError::new(&path, error))?;
        let last_valid = parse(&path, &content)?;
        Ok(Self { path, last_read: Ok(content), last_valid })
    }

    /// Reads the file again, and parses it if it has changed. After an error, the last valid set stays in use.
    fn reload(&mut self) -> Result<Reload, PolicyFileError> {
        let content = read(&self.path);
        // An `io::Error` can be neither cloned nor compared, but its kind can.
        let this_read = content.as_ref().cloned().map_err(io::Error::kind);
        if this_read == self.last_read {
            return Ok(Reload::Unchanged);
        }
        self.last_read = this_read;
        let content = content.map_err(|error| PolicyFileError::new(&self.path, error))?;
        self.last_valid = parse(&self.path, &content)?;
        Ok(Reload::Changed)
    }

    /// Watches the file until the node stops. While this node leads, proposes the file's policy set if it differs from
    /// the replicated one. Calls `record_validity` for the initial content and for each change.
    pub async fn run(mut self, node: Node, record_validity: impl Fn(Validity), stopping: CancellationToken) {
        record_validity(Validity::Valid);
        let applying = node.failures().operation("apply the policy file");
        let mut rejection = None;
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stopping.run_until_cancelled(ticks.tick()).await.is_some() {
            let task = tokio::task::spawn_blocking(move || {
                let result = self.reload();
                (self, result)
            });
            // The task doesn't panic, and is cancelled only together with the runtime.
            let Ok((file, result)) = task.await else { return };
            self = file;
            match result {
                Ok(Reload::Unchanged) => {}
                Ok(Reload::Changed) => {
                    record_validity(Validity::Valid);
                    tracing::info!(file = %self.path.display(), "policy file changed");
                    rejection = None;
                }
                Err(error) => {
                    record_validity(Validity::Invalid);
                    tracing::error!(%error, "policy file is invalid, keeping its previous content");
                    rejection = Some(error);
                }
            }
            let proposed = self.propose_if_changed(&node).await;
            match &rejection {
                Some(error) => applying.record_error(error),
                None => applying.record(&proposed),
            }
        }
    }

    /// Proposes the last valid set, if this node leads and the replicated set differs.
    async fn propose_if_changed(&self, node: &Node) -> Result<(), SubmitError> {
        if node.is_leader() && node.view().policies() != self.last_valid {
            let index = node.propose(Command::SetPolicy(self.last_valid.clone())).await?;
            let file = self.path.display();
            tracing::info!(target: audit::TARGET, %file, index, "proposed the policy file to the cluster");
        }
        Ok(())
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_text(File::open(path)?, policy::MAX_BYTES).map(String::into_bytes)
}

/// Parses the content of a policy file: YAML if the path ends in .yaml or .yml, otherwise JSON.
///
/// # Errors
/// Invalid content; the message starts with the path.
pub fn parse(path: &Path, content: &[u8]) -> Result<PolicySet, PolicyFileError> {
    decode(path, content).map_err(|cause| PolicyFileError::new(path, cause))
}

fn decode(path: &Path, content: &[u8]) -> Result<PolicySet, Cause> {
    let extension = path.extension().and_then(OsStr::to_str).map(str::to_ascii_lowercase);
    let document: PolicyDocument<FileTtl> = match extension.as_deref() {
        Some("yaml" | "yml") => {
            serde_saphyr::from_slice_with_options(content, yaml_options()).map_err(|error| Cause::Yaml(error.into()))?
        }
        _ => serde_json::from_slice(content).map_err(PolicyError::from)?,
    };
    Ok(document.into_set_strictly()?)
}

/// Options of the YAML parser. Errors have one line, because they appear in logs and findings.
fn yaml_options() -> serde_saphyr::Options {
    // Many policies may share one anchor. The absolute limits still bound the expansion.
    let budget = serde_saphyr::budget! { enforce_alias_anchor_ratio: false };
    serde_saphyr::options! { budget: budget, with_snippet: false, strict_booleans: true }
}

/// The `evictionTTL` of a file in nanoseconds. It is written as a duration such as `1h`, or as the contract's number of
/// nanoseconds. A positive number below a second is refused, because its author has probably assumed another unit.
struct FileTtl(i64);

impl<'de> Deserialize<'de> for FileTtl {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let given = Value::deserialize(deserializer)?;
        let problem = match given.as_i64() {
            Some(1..1_000_000_000) => "a number means nanoseconds, and the minimum is 1s; add a unit, as in 1h".into(),
            Some(ns) => return Ok(Self(ns)),
            None => match tenant_ttl(given.as_str().unwrap_or_default()) {
                Ok(ttl) => return Ok(Self(i64::try_from(ttl.as_nanos()).unwrap_or(i64::MAX))),
                Err(expected) => format!("expected {expected}"),
            },
        };
        Err(de::Error::custom(format!("evictionTTL {:.64}: {problem}", given.to_string())))
    }
}

impl From<FileTtl> for i64 {
    fn from(ttl: FileTtl) -> Self {
        ttl.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YAML: &str = "version: 7\npolicies:\n- namespace: team-a\n  evictionTTL: 15m\n  eviction: lfu\n  \
                        routingFloorScore: 5\n  strategy: {enableTenantHot: false}\ntenants:\n- {tenantID: team-a, \
                        maxIndexEntries: 100}\n";
    const JSON: &str = r#"{"version":7,"policies":[{"namespace":"team-a","evictionTTL":900000000000,"eviction":"lfu",
        "routingFloorScore":5,"strategy":{"enableTenantHot":false}}],
        "tenants":[{"tenantID":"team-a","maxIndexEntries":100}]}"#;

    #[test]
    fn yaml_and_json_give_the_same_set() {
        let json = parse(Path::new("p.json"), JSON.as_bytes()).unwrap();
        assert_eq!(json.quotas.get("team-a"), Some(&100));
        for name in ["p.yaml", "p.yml"] {
            assert_eq!(parse(Path::new(name), YAML.as_bytes()).unwrap(), json, "{name}");
        }
        assert!(parse(Path::new("policy"), YAML.as_bytes()).is_err(), "without .yaml or .yml it is JSON");
    }

    #[test]
    fn a_file_that_was_saved_or_spelled_otherwise_gives_the_same_set() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("POLICY.YAML");
        std::fs::write(&path, format!("\u{feff}{}", YAML.replace("lfu", "LFU").replace('\n', " \r\n\r\n"))).unwrap();
        assert_eq!(PolicyFile::open(path).unwrap().last_valid, parse(Path::new("p.json"), JSON.as_bytes()).unwrap());
    }

    #[test]
    fn an_item_that_would_be_dropped_or_changed_is_an_error_with_its_place() {
        for (lines, expected) in [
            ("tenants:\n- tenantID: a\n- maxIndexEntries: 5", "item 2 of tenants has no tenantID"),
            ("tenants: [{tenantID: 'a '}]", "item 1 of tenants has white space around"),
            ("policies:\n- namespace: a\n- evictionTTL: 1h", "item 2 of policies has no namespace"),
            ("policies: [{namespace: a}, {namespace: a}]", "item 2 of policies repeats the namespace \"a\""),
            ("policies: [{namespace: a, eviction: fifo}]", "item 1 of policies has the eviction \"fifo\""),
        ] {
            let error = parse(Path::new("p.yaml"), format!("version: 7\n{lines}").as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_number_in_quotes_is_an_error_with_its_cause_and_its_line() {
        for (from, to, line) in [("version: 7", "version: \"7\"", 1), ("Entries: 100", "Entries: '100'", 9)] {
            let error = parse(Path::new("p.yaml"), YAML.replace(from, to).as_bytes()).unwrap_err().to_string();
            assert!(error.contains("without quotes") && error.contains(&format!("line {line}")), "{error}");
        }
    }

    #[test]
    fn a_ttl_has_a_unit_and_lasts_at_least_a_second() {
        for name in ["p.json", "p.yaml"] {
            let ttl_us = |ttl: &str| {
                let text = format!(r#"{{"version": 7, "policies": [{{"namespace": "t", "evictionTTL": {ttl}}}]}}"#);
                parse(Path::new(name), text.as_bytes()).map(|set| set.policies["t"].ttl_us)
            };
            assert_eq!(ttl_us(r#""1h30m""#).unwrap(), Some(5_400_000_000));
            assert_eq!(ttl_us("1000000000").unwrap(), Some(1_000_000));
            assert_eq!(ttl_us("0").unwrap(), None);
            assert_eq!(ttl_us("null").unwrap(), None);
            assert!(ttl_us("3600").unwrap_err().to_string().contains("evictionTTL 3600: a number means nanoseconds"));
            for wrong in [r#""999ms""#, r#""0s""#, r#""3600""#, r#""-1h""#, r#""999999d""#, "1.5", "true", "[]"] {
                let error = ttl_us(wrong).unwrap_err().to_string();
                assert!(error.contains("from 1s to 36500d with a unit"), "{error}");
            }
        }
    }

    #[test]
    fn many_policies_may_share_an_anchor() {
        let mut text = "version: 7\npolicies:\n- {namespace: t, evictionTTL: &ttl 1h}\n".to_owned();
        for tenant in 0..200 {
            text += &format!("- {{namespace: t{tenant}, evictionTTL: *ttl}}\n");
        }
        assert_eq!(parse(Path::new("p.yaml"), text.as_bytes()).unwrap().policies.len(), 201);
    }

    #[test]
    fn rejects_invalid_yaml() {
        for wrong in [
            "",
            "version: 8",
            "version: 7\nextra: 1",
            "version: 7\n---\nversion: 7",
            "version: 7\nversion: 7",
            "- 7",
            "version: 7\npolicies: [[t]]",
            "version: 7\npolicies:\n- {namespace: t, minimumPrefixTokens: many}",
            "version: 7\npolicies:\n- {namespace: t, minimumPrefixTokens: 2147483648}",
            "version: 7\npolicies:\n- {namespace: t, routingFloorScore: .nan}",
            "version: 7\npolicies:\n- {namespace: t, routingFloorScore: .inf}",
            "version: 7\n\tpolicies: []",
        ] {
            let error = parse(Path::new("p.yaml"), wrong.as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with("p.yaml: "), "{wrong}: {error}");
            assert!(!["Options", "from_str", "\n"].iter().any(|text| error.contains(text)), "{wrong}: {error}");
        }
    }

    #[test]
    fn an_invalid_change_keeps_the_last_valid_set_and_is_reported_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("policy.json");
        std::fs::write(&path, JSON).unwrap();
        let mut file = PolicyFile::open(path.clone()).unwrap();
        let valid = file.last_valid.clone();
        assert_eq!(file.reload().unwrap(), Reload::Unchanged);

        for invalid in ["{", r#"{"version":9}"#] {
            std::fs::write(&path, invalid).unwrap();
            assert!(file.reload().is_err(), "{invalid}");
            assert_eq!(file.reload().unwrap(), Reload::Unchanged);
            assert_eq!(file.last_valid, valid);
        }

        std::fs::remove_file(&path).unwrap();
        assert!(file.reload().is_err());
        assert_eq!(file.reload().unwrap(), Reload::Unchanged);
        assert_eq!(file.last_valid, valid);

        // Valid contents take effect again.
        std::fs::write(&path, JSON).unwrap();
        assert_eq!(file.reload().unwrap(), Reload::Changed);
        assert_eq!(file.last_valid, valid);
        std::fs::write(&path, r#"{"version":7}"#).unwrap();
        assert_eq!(file.reload().unwrap(), Reload::Changed);
        assert_eq!(file.last_valid, PolicySet::default());
    }

    #[test]
    fn errors_name_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("policy.json");
        let error = PolicyFile::open(path.clone()).unwrap_err().to_string();
        assert!(error.contains("policy.json: No such file"), "{error}");
        std::fs::write(&path, vec![b' '; policy::MAX_BYTES + 1]).unwrap();
        let error = PolicyFile::open(path.clone()).unwrap_err().to_string();
        assert!(error.contains("policy.json: larger than 1048576 bytes"), "{error}");
        std::fs::write(&path, r#"{"version":7,"policy":[]}"#).unwrap();
        let error = PolicyFile::open(path).unwrap_err().to_string();
        assert!(error.contains("policy.json: unknown field `policy`"), "{error}");
    }
}
