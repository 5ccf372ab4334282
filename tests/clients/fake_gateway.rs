//! The gateway's calls on a fake node. It has three engines, and chooses the first one that isn't excluded.

use prefixd_proto::gateway::{ChooseRequest, ChooseResponse, Engine, Progress, ReportProgressRequest};
use prost::Message;

/// Replica ids of the engines.
pub const ENGINES: [&str; 3] = ["e0", "e1", "e2"];
/// Version of the list of engines.
pub const ENGINES_VERSION: u64 = 7;

/// What a node has received, oldest first.
#[derive(Clone, Default)]
pub struct FakeGateway {
    pub choices: Vec<ChooseRequest>,
    /// Events with their tenants.
    pub progress: Vec<(String, Progress)>,
}

impl FakeGateway {
    /// Answers Choose, with `reason` as the reason.
    pub fn choose(&mut self, message: &[u8], reason: &str) -> ChooseResponse {
        let request = ChooseRequest::decode(message).unwrap();
        let engines = ENGINES.map(engine);
        let is_excluded = |engine: &Engine| {
            request.excluded_engines.iter().any(|name| [&engine.replica_id, &engine.url].contains(&name))
        };
        let response = ChooseResponse {
            engine: engines.iter().find(|engine| !is_excluded(engine)).cloned(),
            reason: reason.to_owned(),
            prompt_tokens: 48,
            cached_tokens: 32,
            is_exact: true,
            engines_version: ENGINES_VERSION,
            engines: if request.known_engines_version == ENGINES_VERSION { Vec::new() } else { engines.into() },
        };
        self.choices.push(request);
        response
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
