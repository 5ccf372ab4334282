//! Lists the models of all pools. The proxy queries the engines with the client's key, so the engines enforce access.

use crate::Reason;
use crate::api::proxy::error::ProxyError;
use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::headers;
use crate::api::proxy::paths::MODEL_LIST;
use crate::api::proxy::prepare::request_to;
use crate::engines::engine::Engine;
use crate::engines::probe::{MAX_MODELS_BYTES, TIMEOUT};
use crate::engines::tenant::Tenant;
use crate::pick::Role;
use crate::router::pool_choice::is_outranked;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, ETAG};
use axum::http::{StatusCode, Version};
use axum::response::Response;
use bytes::Bytes;
use futures::future::join_all;
use prefixd_net::http_stream::StreamingClient;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// Maximum number of engines that are asked for one request.
const MAX_ENGINES: usize = 64;
/// Engines with the same models of which one must answer.
const ATTEMPTS: usize = 2;

/// A list in OpenAI's form, in Ollama's form, or in both. The models stay text, since parsed JSON can take a hundred
/// times the memory.
#[derive(Default, Deserialize, Serialize)]
struct List<'a> {
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    object: Option<&'static str>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    data: Option<Vec<&'a RawValue>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    models: Option<Vec<&'a RawValue>>,
}

#[derive(Deserialize)]
struct Model {
    id: Option<String>,
    name: Option<String>,
}

/// Merges the lists of the engines, under the headers of the first list. If no engine gives a list, the client gets the
/// first refusal.
pub(super) async fn list(exchange: &Exchange) -> Result<Response, ProxyError> {
    let Exchange { call, worker, .. } = exchange;
    let groups = groups(&call.tenant, call.pool.as_deref(), call.uri.path() != MODEL_LIST)?;
    let request = |engine: &Engine| request_to(engine, call, Body::empty());
    let answers = join_all(groups.iter().map(|group| ask_any(&worker.client, group, request))).await;
    let (mut lists, refusals): (Vec<_>, Vec<_>) =
        answers.into_iter().flatten().partition(|answer| answer.status() == StatusCode::OK);
    if lists.len() < 2 {
        let only = lists.into_iter().chain(refusals).next().ok_or(Reason::NoHealthyEngine)?;
        return Ok(only.map(Body::from));
    }
    let merged = merge(&lists);
    let (mut head, _) = lists.swap_remove(0).into_parts();
    head.headers.remove(CONTENT_LENGTH);
    head.headers.remove(ETAG);
    Ok(Response::from_parts(head, merged.into()))
}

fn merge(lists: &[Response<Bytes>]) -> Vec<u8> {
    let mut merged = List::default();
    for list in lists {
        let List { data, models, .. } = serde_json::from_slice(list.body()).unwrap_or_default();
        if let Some(data) = data {
            merged.object = Some("list");
            merged.data.get_or_insert_default().extend(data);
        }
        if let Some(models) = models {
            merged.models.get_or_insert_default().extend(models);
        }
    }
    for models in merged.data.iter_mut().chain(&mut merged.models) {
        let mut ids = HashSet::new();
        models.retain(|model| {
            let id = serde_json::from_str(model.get()).ok().and_then(|Model { id, name }| id.or(name));
            id.is_some_and(|id| ids.insert(id))
        });
    }
    serde_json::to_vec(&merged).unwrap_or_default()
}

/// Sends a request without a body to some equivalent engines. Returns the first response that is no server error.
pub(super) async fn ask_any(
    client: &StreamingClient,
    engines: &[Arc<Engine>],
    request: impl Fn(&Engine) -> Request,
) -> Option<Response<Bytes>> {
    for engine in engines.iter().take(ATTEMPTS) {
        if let Ok(Some(response)) = tokio::time::timeout(TIMEOUT, ask(client, engine, request(engine))).await
            && !response.status().is_server_error()
        {
            return Some(response);
        }
    }
    None
}

async fn ask(client: &StreamingClient, engine: &Engine, mut request: Request) -> Option<Response<Bytes>> {
    request.headers_mut().remove(ACCEPT_ENCODING);
    request.headers_mut().remove(CONTENT_LENGTH);
    let (mut head, body) = client.send(engine.url.as_ref()?, request).await.ok()?.into_parts();
    headers::remove_hop_by_hop(&mut head.headers);
    head.version = Version::HTTP_11;
    let body = axum::body::to_bytes(body, MAX_MODELS_BYTES).await.ok()?;
    Some(Response::from_parts(head, body))
}

/// The healthy engines, or all engines if none is healthy, grouped by their models. An engine whose models are unknown
/// is a group by itself. The first group with a model determines its limits, so listed engines come before the others,
/// and decode engines before prefill engines.
pub(super) fn groups(tenant: &Tenant, pool: Option<&str>, asks_each: bool) -> Result<Vec<Vec<Arc<Engine>>>, Reason> {
    let pools = tenant.pools();
    let named = pool.map(|name| pools.defined.get(name).ok_or(Reason::UnknownPool)).transpose()?;
    let replicas: Vec<_> = match named {
        Some(replicas) => replicas.iter().collect(),
        // With such a pool, no request goes to an engine that is only registered.
        None if pools.defined.contains_key(pools.configured.name(None)) => pools.defined.values().flatten().collect(),
        None => pools.all().collect(),
    };
    let engines: BTreeMap<_, _> = replicas
        .into_iter()
        .filter(|replica| named.is_some() || !is_outranked(tenant, replica))
        .map(|replica| ((replica.role == Role::Prefill, &replica.engine.id), &replica.engine))
        .collect();
    let works = |engine: &Engine| engine.condition().problem().is_none();
    let any_works = engines.values().any(|engine| works(engine));
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for ((is_prefill, id), engine) in engines.into_iter().filter(|(_, engine)| !any_works || works(engine)) {
        let models = engine.model_names().filter(|_| !asks_each).ok_or(id);
        groups.entry((!engine.is_listed(), is_prefill, models)).or_default().push(Arc::clone(engine));
    }
    Ok(groups.into_values().take(MAX_ENGINES).collect())
}
