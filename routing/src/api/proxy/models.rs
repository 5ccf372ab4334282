//! Lists the models of all pools. The proxy queries the engines with the client's key, so the engines enforce access.

use crate::Reason;
use crate::api::proxy::call::Call;
use crate::api::proxy::error::ProxyError;
use crate::engines::engine::Engine;
use crate::engines::probe::{MAX_MODELS_BYTES, TIMEOUT};
use crate::pick::Role;
use axum::Json;
use axum::http::header::{CONTENT_TYPE, VIA};
use axum::response::{IntoResponse, Response};
use futures::future::join_all;
use prefixd_kinds::Kind;
use prefixd_kinds::dialect::Purpose;
use prefixd_net::http_client::{HttpResponse, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

const STANDARD_PATH: &str = "/v1/models";
/// Maximum number of engines that are asked for one request.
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

/// The form of [`Purpose::ModelList`].
#[derive(Deserialize, Serialize)]
struct NativeList<'a> {
    #[serde(borrow)]
    models: Vec<&'a RawValue>,
}

#[derive(Deserialize)]
struct Model {
    id: Option<String>,
    name: Option<String>,
}

/// True if a path lists models.
pub(super) fn is_list(path: &str) -> bool {
    path == STANDARD_PATH || matches!(Kind::find_native_path(path), Some((_, Purpose::ModelList)))
}

fn entries(body: &[u8], is_native: bool) -> serde_json::Result<Vec<&RawValue>> {
    if is_native {
        return serde_json::from_slice(body).map(|list: NativeList<'_>| list.models);
    }
    serde_json::from_slice(body).map(|list: List<'_>| list.data)
}

/// Merges the lists of the engines. If none gives one, the client gets the first refusal.
pub(super) async fn list(call: &Call) -> Result<Response, ProxyError> {
    let is_native = call.uri.path() != STANDARD_PATH;
    let via = call.headers.get(VIA).and_then(|via| via.to_str().ok()).unwrap_or_default();
    let ask = async |engines: Vec<Arc<Engine>>| {
        for engine in engines.iter().take(ATTEMPTS) {
            let authorization = call.authorization_for(engine);
            let request = call.tenant.client.get(&engine.url, call.uri.path()).authorization(authorization.as_deref());
            match request.via(via).max_bytes(MAX_MODELS_BYTES).send(TIMEOUT).await {
                Ok(response) if !response.status.is_server_error() => return Some(response),
                _ => {}
            }
        }
        None
    };
    let answers = join_all(groups(call, is_native)?.into_iter().map(ask)).await.into_iter().flatten();
    let (lists, refusals): (Vec<_>, Vec<_>) = answers.partition(|answer| answer.status == StatusCode::OK);
    if lists.is_empty() {
        let HttpResponse { status, body } = refusals.into_iter().next().ok_or(Reason::NoHealthyEngine)?;
        return Ok((status, [(CONTENT_TYPE, "application/json")], body).into_response());
    }
    let mut models = Vec::new();
    let mut ids = HashSet::new();
    for list in &lists {
        for model in entries(&list.body, is_native).unwrap_or_default() {
            let id = serde_json::from_str(model.get()).ok().and_then(|Model { id, name }| id.or(name));
            if id.is_some_and(|id| ids.insert(id)) {
                models.push(model);
            }
        }
    }
    if is_native {
        return Ok(Json(NativeList { models }).into_response());
    }
    Ok(Json(List { object: "list", data: models }).into_response())
}

/// The healthy engines, or all engines if none is healthy, grouped by their models. An engine whose models are unknown
/// is a group by itself. Prefill engines come last, since the decode engines determine a model's limits.
fn groups(call: &Call, asks_each: bool) -> Result<Vec<Vec<Arc<Engine>>>, Reason> {
    let pools = call.tenant.pools();
    let named = call.pool.as_ref().map(|name| pools.defined.get(name).ok_or(Reason::UnknownPool)).transpose()?;
    let replicas: Vec<_> = match named {
        Some(replicas) => replicas.iter().collect(),
        // With such a pool, no request goes to an engine that is only registered.
        None if pools.defined.contains_key(pools.configured.name(None)) => pools.defined.values().flatten().collect(),
        None => pools.all().collect(),
    };
    let engines: BTreeMap<_, _> = replicas
        .into_iter()
        .map(|replica| ((replica.role == Role::Prefill, &replica.engine.id), &replica.engine))
        .collect();
    let works = |engine: &Engine| engine.condition().problem().is_none();
    let any_works = engines.values().any(|engine| works(engine));
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for ((is_prefill, id), engine) in engines.into_iter().filter(|(_, engine)| !any_works || works(engine)) {
        let models = engine.model_names().filter(|_| !asks_each).ok_or(id);
        groups.entry((is_prefill, models)).or_default().push(Arc::clone(engine));
    }
    Ok(groups.into_values().take(MAX_ENGINES).collect())
}
