//! Engines that the node doesn't contact. Their registrations describe them, and gateways report their failures.

use crate::engines::engine::{Engine, State};
use crate::engines::health::{Caller, Condition, Health};
use prefixd_index::engine::Registration;
use prefixd_kinds::Kind;
use prefixd_kinds::models::ServedModel;
use prefixd_net::BaseUrl;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use tokio::time::Instant;

impl Engine {
    /// Creates an engine that the node never contacts, and that counts as healthy. `url` is for gateways.
    pub(crate) fn uncontacted(id: Arc<str>, url: Option<BaseUrl>) -> Self {
        let address = url.as_ref().and_then(|url| Some(SocketAddr::new(url.ip()?, url.port())));
        let mut health = Health::default();
        health.record_probe(Condition::Healthy, Instant::now());
        let state = State { health, shared_condition: Condition::Healthy, ..State::default() };
        Self { address, gateway_url: url, state: state.into(), ..Self::with_id(id) }
    }

    /// True if the node may open connections to the engine.
    pub(crate) fn may_be_contacted(&self) -> bool {
        self.url.is_some()
    }

    /// Takes the kind and the models from the engine's registrations. The further names of its model come from a
    /// heartbeat, and so do its ranks unless they are empty.
    pub(crate) fn describe(&self, registrations: &[&Registration], other_names: &[String], ranks: Range<u32>) {
        let model = |name: &String, parent: Option<&String>| ServedModel {
            id: name.clone(),
            aliases: Vec::new(),
            parent: parent.cloned(),
            owned_by: String::new(),
            max_model_len: None,
            is_loaded: None,
        };
        let mut kind = Kind::Unknown;
        let mut models = Vec::new();
        for Registration { id, info, .. } in registrations {
            kind = Kind::KNOWN.into_iter().find(|known| known.name() == info.engine).unwrap_or(kind);
            models.push(model(&id.model, None));
            models.extend(info.adapters.iter().map(|adapter| model(adapter, Some(&id.model))));
        }
        models.extend(other_names.iter().map(|name| model(name, None)));
        let mut state = self.state.lock();
        state.kind = kind;
        state.models = Some((models, Instant::now()));
        if !ranks.is_empty() {
            state.stated_ranks = ranks;
        }
    }

    /// Records a request that got an internal error, or no response.
    pub(crate) fn record_error(&self, caller: &Caller) {
        if self.may_be_contacted() {
            self.health().record_failure(caller);
        } else {
            self.update(|state| state.health.record_unverified_failure(Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_serves_the_further_names_of_its_heartbeat() {
        let engine = Engine::uncontacted("a".into(), None);
        engine.describe(&[], &["chat".into()], 0..0);
        assert_eq!(engine.model_names().unwrap(), ["chat"]);
    }

    #[test]
    fn a_request_counts_ranks_from_the_first_of_the_server() {
        let engine = Engine::uncontacted("a".into(), None);
        engine.describe(&[], &[], 4..8);
        engine.doubt_rank_numbers();
        assert_eq!(engine.rank_in_request(6), Some(2));
    }
}
