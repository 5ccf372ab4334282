//! JSON requests and responses of the engine admin API. See docs/proxy-reference.md.

use prefixd_proto::finding::Finding;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Arguments of an operation. Each operation uses some of them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Arguments {
    /// URL, address or replica id of an engine.
    pub engine: Option<String>,
    /// Name of a pool.
    pub pool: Option<String>,
    /// `prefill`, `decode` or `both`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// Duration of a drain.
    pub deadline_seconds: Option<u64>,
    /// True if the response to a drain is delayed until the engine can be stopped.
    pub wait: bool,
    /// True if a drain or a removal may leave a model without an engine.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
    /// Name of an adapter.
    pub adapter: Option<String>,
    /// Path of an adapter's files, or path and query of a call.
    pub path: Option<String>,
    /// Body of a call.
    pub body: Option<Value>,
}

/// Result of an operation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcome {
    /// The engines that were listed or changed.
    pub engines: Vec<EngineDescription>,
    /// The answers to a command.
    pub results: Vec<CommandResult>,
    /// Consequences that the operator may not expect.
    pub findings: Vec<Finding>,
}

impl Outcome {
    /// True if all engines are drained or removed, and have no request in flight.
    pub fn can_stop(&self) -> bool {
        self.engines
            .iter()
            .all(|engine| matches!(engine.state, State::Drained | State::Removed) && engine.requests == 0)
    }

    /// False if an engine has failed a command.
    pub fn is_success(&self) -> bool {
        self.results.iter().all(|result| result.ok)
    }
}

/// One engine, as the called node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EngineDescription {
    /// Id, as in the header `x-prefixd-engine`; `None` if an override names an engine that the node doesn't find.
    pub id: Option<String>,
    /// URL, or replica id of the sidecar.
    pub name: String,
    /// Its pools.
    pub pools: Vec<String>,
    /// `prefill`, `decode` or `both`.
    pub role: Option<String>,
    /// Where it comes from: `settings`, `pod`, `added`, `sidecar` or `gateway`.
    pub source: Option<String>,
    /// Kind of engine.
    pub kind: Option<String>,
    /// Base model.
    pub model: Option<String>,
    /// Health, as in the metric `prefixd_engine_condition`.
    pub condition: Option<String>,
    /// Administrative state.
    pub state: State,
    /// Time until the deadline of a drain.
    pub seconds_left: Option<u64>,
    /// Requests in flight, according to the nodes or to the engine's metrics, whichever is more.
    pub requests: u32,
    /// Live conversations.
    pub conversations: u32,
    /// Tokens of live conversations that only this engine has. Other engines compute them again if it is removed.
    pub exclusive_tokens: u64,
    /// Time since the latest request; `None` if the node knows of none.
    pub idle_seconds: Option<u64>,
}

/// Administrative state of an engine.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The engine receives requests while it is healthy.
    #[default]
    Active,
    /// The engine receives no new conversations.
    Draining,
    /// The engine receives no requests and has none in flight, so it can be stopped.
    Drained,
    /// It is in no pool.
    Removed,
}

/// The answer of one engine to a command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CommandResult {
    /// Id of the engine.
    pub engine: String,
    /// True if the engine reported success.
    pub ok: bool,
    /// HTTP status; `None` without a response.
    pub status: Option<u16>,
    /// The beginning of the response's body, or why there is no response.
    pub message: String,
}

/// Why an operation failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AdminError {
    /// The arguments are invalid, or don't fit the state of the engine.
    #[error("{0}")]
    Invalid(String),
    /// The operation, tenant, pool or engine doesn't exist.
    #[error("{0}")]
    NotFound(String),
    /// The change would leave a model without an engine, but another engine may be starting.
    #[error("{0}")]
    NotReplaced(String),
    /// The change wasn't committed in time.
    #[error("{0}; the change may still take effect")]
    Unavailable(String),
}

/// The value of a required argument.
pub(super) fn required<'a>(value: Option<&'a String>, name: &str) -> Result<&'a str, AdminError> {
    value.map(String::as_str).ok_or_else(|| AdminError::Invalid(format!("the argument {name:?} is missing")))
}
