//! Sends a command to engines, once to each, and reports each answer.

use crate::admin::messages::{AdminError, Arguments, CommandResult, required};
use crate::engines::engine::Engine;
use crate::engines::responses::is_plain_segment;
use prefixd_kinds::dialect::Command as Named;
use prefixd_net::http_client::HttpClient;
use serde_json::{Value, json};
use std::time::Duration;

/// Timeout of a command. Loading weights or an adapter may take minutes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Maximum number of characters of a response that are reported.
const MAX_MESSAGE_CHARS: usize = 1_024;

/// A POST request to an engine.
pub(super) enum Command<'a> {
    /// The request depends on the kind of the engine.
    Named(Named<'a>),
    /// A path with its query, and a body.
    Call(&'a str, Value),
}

impl<'a> Command<'a> {
    /// The command of an operation.
    pub(super) fn parse(operation: &str, arguments: &'a Arguments) -> Result<Self, AdminError> {
        let adapter = required(arguments.adapter.as_ref(), "adapter");
        let path = required(arguments.path.as_ref(), "path");
        Ok(match operation {
            "sleep" => Self::Named(Named::Sleep),
            "wake" => Self::Named(Named::Wake),
            "reset-cache" => Self::Named(Named::ResetCache),
            "load-adapter" => Self::Named(Named::LoadAdapter { name: adapter?, path: path? }),
            "unload-adapter" => Self::Named(Named::UnloadAdapter(adapter?)),
            "call" => Self::Call(check_path(path?)?, arguments.body.clone().unwrap_or_else(|| json!({}))),
            _ => return Err(AdminError::NotFound(format!("unknown operation {operation:?}"))),
        })
    }

    /// Sends the command, with the operator's key if the engine is listed.
    pub(super) async fn send(&self, client: &HttpClient, engine: &Engine) -> CommandResult {
        let request = match self {
            // Events don't tell whether a reset has spared the host tier, so its blocks would be hidden from the index.
            Self::Named(Named::ResetCache) if engine.has_host_tier() => {
                engine.kind().command(Named::ResetCacheAndHostTier)
            }
            Self::Named(command) => engine.kind().command(*command),
            Self::Call(target, body) => Some((*target, body.clone())),
        };
        let Some((target, body)) = request else {
            let message = match engine.condition().problem() {
                Some(problem) => format!("the engine {problem}"),
                None => format!(
                    "not supported for this kind of engine ({}); `call` sends any request",
                    engine.kind().name()
                ),
            };
            return CommandResult { engine: engine.id.to_string(), ok: false, status: None, message };
        };
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let key = engine.key();
        let Some(url) = &engine.url else {
            let message = "this node doesn't contact the engine: name its network in --engine-networks".to_owned();
            return CommandResult { engine: engine.id.to_string(), ok: false, status: None, message };
        };
        let mut request = client.post(url, path, body.to_string()).authorization(key.as_deref());
        if !query.is_empty() {
            request = request.query(query);
        }
        let engine = engine.id.to_string();
        let response = match request.max_bytes(MAX_RESPONSE_BYTES).send(COMMAND_TIMEOUT).await {
            Ok(response) => response,
            Err(error) => return CommandResult { engine, ok: false, status: None, message: error.to_string() },
        };
        // An engine that can't reset its cache because requests are running reports that with status 200.
        let reports_failure =
            serde_json::from_slice::<Value>(&response.body).is_ok_and(|body| body["success"] == false);
        CommandResult {
            engine,
            ok: response.status.is_success() && !reports_failure,
            status: Some(response.status.as_u16()),
            message: String::from_utf8_lossy(&response.body).trim().chars().take(MAX_MESSAGE_CHARS).collect(),
        }
    }
}

/// Checks that a path stays below the URL of its engine.
fn check_path(target: &str) -> Result<&str, AdminError> {
    let path = target.split('?').next().unwrap_or_default();
    if path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_plain_segment)) {
        return Ok(target);
    }
    Err(AdminError::Invalid(format!("{target:?} is not a valid path; expected a path such as /sleep?level=2")))
}
