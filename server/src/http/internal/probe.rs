//! Self-test of POST /probe: proposes one synthetic block, waits until it is applied, looks it up and removes it again.
//! The block belongs to the reserved tenant, for which policies, thresholds and quotas don't apply.

use prefixd_index::command::{Command, Probe};
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_proto::strict_object::StrictObject;
use prefixd_raft::Node;
use rand::RngExt;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// The replica id of a probe is this prefix and the name of its backend.
const REPLICA_PREFIX: &str = "__probe-";
/// Maximum length of each field of a request. It leaves room for the prefix in a replica id.
const MAX_FIELD_BYTES: usize = MAX_ID_BYTES - REPLICA_PREFIX.len();
/// Attempts to remove the block; after them it expires like any other entry.
const REMOVAL_ATTEMPTS: u32 = 30;
/// Time between two attempts.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(2);

/// Request body.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ProbeRequest {
    /// The caller's name for the cache under test. It is only used in the replica id and echoed in the response.
    backend: String,
    model: String,
    hash_scheme: String,
    /// Selects the probe of a second cache tier. It is accepted and ignored.
    #[serde(rename = "backendType")]
    _backend_type: Option<String>,
}

/// Response body: the result of each stage.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct ProbeResponse {
    backend: String,
    /// The proposal of the block.
    ingest: StageResult,
    /// The lookup of the block.
    routing: StageResult,
    /// The probe of a second cache tier, which is always skipped.
    t2: StageResult,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    errors: Vec<StageError>,
}

impl ProbeResponse {
    fn passed(backend: String) -> Self {
        Self { backend, ingest: StageResult::Ok, routing: StageResult::Ok, t2: StageResult::Skipped, errors: vec![] }
    }
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum StageResult {
    Ok,
    Failed,
    Skipped,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Stage {
    Ingest,
    Routing,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct StageError {
    stage: Stage,
    message: String,
}

/// An invalid request body.
#[derive(Debug, thiserror::Error)]
pub(super) enum DecodeError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("{field} must have 1 to {MAX_FIELD_BYTES} bytes")]
    Length { field: &'static str },
}

/// Parses and validates a request body.
pub(super) fn decode(text: &[u8]) -> Result<ProbeRequest, DecodeError> {
    let StrictObject(request): StrictObject<ProbeRequest> = serde_json::from_slice(text)?;
    let required = [("backend", &request.backend), ("model", &request.model), ("hashScheme", &request.hash_scheme)];
    for (field, value) in required {
        if value.is_empty() || value.len() > MAX_FIELD_BYTES {
            return Err(DecodeError::Length { field });
        }
    }
    Ok(request)
}

/// Runs the stages in order, up to the first that fails. `permit` is held until the block is removed.
pub(super) async fn run(node: Node, request: ProbeRequest, permit: OwnedSemaphorePermit) -> ProbeResponse {
    let hash: [u8; 16] = rand::rng().random();
    let block = Probe {
        replica: format!("{REPLICA_PREFIX}{}", request.backend),
        model: request.model,
        scheme: request.hash_scheme,
        hash: hash.to_vec(),
        present: true,
    };
    let removal = Command::Probe(Probe { present: false, ..block.clone() });
    if let Err(error) = node.propose(Command::Probe(block.clone())).await {
        // A failed proposal may still be applied.
        tokio::spawn(retry_removal(node, removal, permit));
        return ProbeResponse {
            ingest: StageResult::Failed,
            routing: StageResult::Skipped,
            errors: vec![StageError { stage: Stage::Ingest, message: error.to_string() }],
            ..ProbeResponse::passed(request.backend)
        };
    }
    let is_found =
        node.view().has_self_test_block(&block.model, &block.scheme, &block.replica, &block.hash, node.now_us());
    if node.propose(removal.clone()).await.is_err() {
        tokio::spawn(retry_removal(node, removal, permit));
    }
    if !is_found {
        let message = "the block was committed and applied, but a lookup does not find it".into();
        return ProbeResponse {
            routing: StageResult::Failed,
            errors: vec![StageError { stage: Stage::Routing, message }],
            ..ProbeResponse::passed(request.backend)
        };
    }
    ProbeResponse::passed(request.backend)
}

/// Retries the removal of a block in the background.
async fn retry_removal(node: Node, removal: Command, _permit: OwnedSemaphorePermit) {
    for attempt in 1..=REMOVAL_ATTEMPTS {
        match node.propose(removal.clone()).await {
            Ok(_) => return,
            Err(error) => tracing::debug!(attempt, %error, "could not remove the block of a probe, retrying"),
        }
        tokio::time::sleep(REMOVAL_INTERVAL).await;
    }
    tracing::warn!("could not remove the block of a probe; it will expire");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_requests() {
        let valid = br#"{"backend":"ns/be","model":"m","hashScheme":"vllm","backendType":"lmcache"}"#;
        assert!(decode(valid).is_ok());
        let long = format!(r#"{{"backend":"{}","model":"m","hashScheme":"v"}}"#, "b".repeat(1_024));
        for invalid in [
            r#"{"backend":"b","model":"m"}"#,
            r#"{"backend":"","model":"m","hashScheme":"v"}"#,
            r#"{"backend":"b","model":"m","hashScheme":"v","zzz":1}"#,
            r#"{"backend":"b","model":"m","hashScheme":"v"} trailing"#,
            r#"{"backend":1,"model":"m","hashScheme":"v"}"#,
            r#"{"backend":null,"model":"m","hashScheme":"v"}"#,
            r#"{"backend":"b","model":"m","hashScheme":"v","backendType":1}"#,
            r#"{"backend":"b","backend":"b","model":"m","hashScheme":"v"}"#,
            r#"["b","m","v",null]"#,
            "null",
            "",
            long.as_str(),
        ] {
            assert!(decode(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }

    #[test]
    fn omits_errors_if_there_are_none() {
        let stage_error = StageError { stage: Stage::Routing, message: "lost".into() };
        let response = ProbeResponse {
            backend: "b".into(),
            ingest: StageResult::Ok,
            routing: StageResult::Failed,
            t2: StageResult::Skipped,
            errors: vec![stage_error],
        };
        let stages = r#""backend":"b","ingest":"ok","routing":"failed","t2":"skipped""#;
        let errors = r#""errors":[{"stage":"routing","message":"lost"}]"#;
        assert_eq!(serde_json::to_string(&response).unwrap(), format!("{{{stages},{errors}}}"));
        let without_errors = ProbeResponse { errors: vec![], ..response };
        assert_eq!(serde_json::to_string(&without_errors).unwrap(), format!("{{{stages}}}"));
    }
}
