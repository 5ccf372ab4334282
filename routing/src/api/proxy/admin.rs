//! Calls that administer an engine. Each goes to the engine that it names, unchanged and once.

use crate::api::proxy::error::ProxyError;
use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::headers;
use crate::api::proxy::prepare::request_to;
use axum::body::Body;
use axum::response::Response;

impl Exchange {
    /// Passes the request to the engine with an id.
    pub(super) async fn administer(&self, id: &str, body: Body) -> Result<Response, ProxyError> {
        let engine = self.call.tenant.inventory.get(id).ok_or(ProxyError::UnknownEngine)?;
        let key = self.call.key.as_ref().map(|key| &*key.name);
        tracing::info!(key, engine = id, method = %self.call.method, path = self.call.uri.path(), "a client administers an engine");
        let sent = self.worker.client.send(&engine.url, request_to(&engine, &self.call, body));
        let Ok(outcome) = tokio::time::timeout(self.worker.proxy.config.response_timeout, sent).await else {
            return Err(ProxyError::EngineTimeout);
        };
        let mut response = outcome.map_err(|error| ProxyError::Engine(error.to_string()))?;
        headers::remove_hop_by_hop(response.headers_mut());
        Ok(response)
    }
}
