//! The gateway's calls on a fake node. It chooses the first engine that isn't excluded.

use prefixd_proto::gateway::{ChooseRequest, ChooseResponse, Engine, Progress, ReportProgressRequest};
use prost::Message;
use std::collections::HashMap;

/// Replica ids of the engines of a model, unless a test sets others.
pub const ENGINES: [&str; 3] = ["e0", "e1", "e2"];
/// Version of the list of engines.
pub const ENGINES_VERSION: u64 = 7;
/// The largest body that a node announces.
pub const MAX_BODY_BYTES: usize = 1_000_000;
/// Time between the calls of a waiting request.
pub const PAUSE_MS: u32 = 100;
/// With this refusal, the node lists no engine, but still names `e1`.
pub const DRAINING: &str = "draining";

/// What a node has received, oldest first, and how it answers.
#[derive(Clone, Default)]
pub struct FakeGateway {
    pub choices: Vec<ChooseRequest>,
    /// Events with their tenants.
    pub progress: Vec<(String, Progress)>,
    /// The engines of the models that don't have [`ENGINES`].
    pub models: HashMap<String, Vec<Engine>>,
    /// If set, the node names and lists no engine, for this reason.
    pub refusal: Option<&'static str>,
    /// If set, the only engine that can be chosen, as for a stored response.
    pub owner: Option<&'static str>,
    /// True if the node asks for the next call.
    pub is_preferred: bool,
    /// Number of the next calls whose request has to wait, unless its time is up.
    pub waits: usize,
}

impl FakeGateway {
    /// Answers Choose, with `reason` as the reason for an engine.
    pub fn choose(&mut self, message: &[u8], reason: &str) -> ChooseResponse {
        let mut request = ChooseRequest::decode(message).unwrap();
        self.choices.push(request.clone());
        if request.waiting_request_id != 0 {
            let Some(whole) = self.choices.iter().find(|whole| whole.request_id == request.waiting_request_id) else {
                return ChooseResponse { reason: "unknown_request".to_owned(), ..Default::default() };
            };
            request = whole.clone();
        }
        if self.waits > 0 && request.waited_ms < request.max_wait_ms() {
            self.waits -= 1;
            return ChooseResponse { reason: "cache".to_owned(), retry_after_ms: PAUSE_MS, ..Default::default() };
        }
        if let Some(refusal) = self.refusal {
            let engine = (refusal == DRAINING).then(|| engine("e1"));
            return ChooseResponse { engine, reason: refusal.to_owned(), ..Default::default() };
        }
        let body: serde_json::Value = serde_json::from_slice(&request.body).unwrap_or_default();
        let engines = self.models.get(body["model"].as_str().unwrap_or_default()).cloned();
        let engines = engines.unwrap_or_else(|| ENGINES.map(engine).into());
        let is_excluded = |engine: &Engine| {
            request.excluded_engines.iter().any(|name| [&engine.replica_id, &engine.url].contains(&name))
        };
        let can_serve = |engine: &Engine| self.owner.is_none_or(|owner| engine.replica_id == owner);
        let chosen = engines.iter().find(|engine| can_serve(engine) && !is_excluded(engine)).cloned();
        let reason = if chosen.is_some() { reason } else { "none_allowed" };
        ChooseResponse {
            engine: chosen,
            reason: reason.to_owned(),
            prompt_tokens: 48,
            cached_tokens: 32,
            is_exact: true,
            engines_version: ENGINES_VERSION,
            engines: if request.known_engines_version == ENGINES_VERSION { Vec::new() } else { engines },
            prefer_this_node: self.is_preferred,
            max_body_bytes: MAX_BODY_BYTES as u32,
            retry_after_ms: 0,
        }
    }

    pub fn report_progress(&mut self, message: &[u8]) {
        let request = ReportProgressRequest::decode(message).unwrap();
        for progress in request.progress {
            self.progress.push((request.tenant_id.clone(), progress));
        }
    }
}

/// Returns the engine with this replica id.
pub fn engine(id: &str) -> Engine {
    let headers = [("x-engine".to_owned(), id.to_owned())].into();
    Engine { replica_id: id.to_owned(), url: format!("http://{id}.invalid:8000"), headers }
}
