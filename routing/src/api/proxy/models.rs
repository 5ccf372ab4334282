//! `GET /v1/models`: the models of all pools. The engines are asked with the client's key, so they decide who sees them.

use crate::Reason;
use crate::api::proxy::call::Call;
use crate::api::proxy::error::ProxyError;
use crate::engines::engine::Engine;
use crate::engines::probe::{MAX_MODELS_BYTES, TIMEOUT};
use axum::Json;
use axum::http::header::{CONTENT_TYPE, VIA};
use axum::response::{IntoResponse, Response};
use futures::future::join_all;
use prefixd_net::http_client::{HttpResponse, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// Most engines that are asked for one request.
const MAX_ENGINES: usize = 64;
/// Engines with the same models of which one must answer.
const ATTEMPTS: usize = 2;

/// A list whose models stay text, since parsed JSON can take a hundred times the memory.
#[derive(Deserialize, Serialize)]
struct List<'a> {
    #[serde(skip_deserializing)]
    object: &'a str,
    #[serde(borrow)]
    data: Vec<&'a RawValue>,
}

#[derive(Deserialize)]
struct Model {
    id: String,
}

/// Merges the lists of the engines. If none gives one, the client gets the first refusal.
pub(super) async fn list(call: &Call) -> Result<Response, ProxyError> {
    let via = call.headers.get(VIA).and_then(|via| via.to_str().ok()).unwrap_or_default();
    let ask = async |engines: Vec<Arc<Engine>>| {
        for engine in engines.iter().take(ATTEMPTS) {
            let authorization = call.authorization_for(engine);
            let request = call.tenant.client.get(&engine.url, "/v1/models").authorization(authorization.as_deref());
            match request.via(via).max_bytes(MAX_MODELS_BYTES).send(TIMEOUT).await {
                Ok(response) if !response.status.is_server_error() => return Some(response),
                _ => {}
            }
        }
        None
    };
    let answers = join_all(groups(call)?.into_iter().map(ask)).await.into_iter().flatten();
    let (lists, refusals): (Vec<_>, Vec<_>) = answers.partition(|answer| answer.status == StatusCode::OK);
    if lists.is_empty() {
        let HttpResponse { status, body } = refusals.into_iter().next().ok_or(Reason::NoHealthyEngine)?;
        return Ok((status, [(CONTENT_TYPE, "application/json")], body).into_response());
    }
    let mut models = Vec::new();
    let mut ids = HashSet::new();
    for list in lists.iter().filter_map(|list| serde_json::from_slice::<List<'_>>(&list.body).ok()) {
        for model in list.data {
            if serde_json::from_str(model.get()).is_ok_and(|Model { id }| ids.insert(id)) {
                models.push(model);
            }
        }
    }
    Ok(Json(List { object: "list", data: models }).into_response())
}

/// The engines that work, or else all, grouped by their models. One whose models are unknown is a group by itself.
fn groups(call: &Call) -> Result<Vec<Vec<Arc<Engine>>>, Reason> {
    let pools = call.tenant.pools();
    let named = call.pool.as_ref().map(|name| pools.defined.get(name).ok_or(Reason::UnknownPool)).transpose()?;
    let replicas: Vec<_> = match named {
        Some(replicas) => replicas.iter().collect(),
        // With such a pool, no request goes to an engine that is only registered.
        None if pools.defined.contains_key(pools.configured.name(None)) => pools.defined.values().flatten().collect(),
        None => pools.all().collect(),
    };
    let engines: BTreeMap<_, _> = replicas.into_iter().map(|replica| (&replica.engine.id, &replica.engine)).collect();
    let works = |engine: &Engine| engine.condition().problem().is_none();
    let any_works = engines.values().any(|engine| works(engine));
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (id, engine) in engines.into_iter().filter(|(_, engine)| !any_works || works(engine)) {
        groups.entry(engine.model_names().ok_or(id)).or_default().push(Arc::clone(engine));
    }
    Ok(groups.into_values().take(MAX_ENGINES).collect())
}
