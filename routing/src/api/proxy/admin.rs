//! Requests that require the admin right. The node handles the paths below [`OPERATIONS`]. Other requests are forwarded
//! to the named engine, unchanged and without retries.

use crate::admin::Caller;
use crate::admin::messages::AdminError;
use crate::api::proxy::error::ProxyError;
use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::headers;
use crate::api::proxy::paths::OPERATIONS;
use crate::api::proxy::prepare::request_to;
use axum::Json;
use axum::body::Body;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use prefixd_net::audit::AuditLine;

const MAX_ARGUMENT_BYTES: usize = 1 << 20;

impl Exchange {
    /// Runs an operation on engines. `rest` is the path after [`OPERATIONS`].
    async fn run_operation(&self, rest: &str, body: Body) -> Result<Response, ProxyError> {
        let operation = match (&self.call.method, rest.strip_prefix('/')) {
            (&Method::GET, _) if rest.is_empty() => "list",
            (&Method::POST, Some(operation)) => operation,
            _ => {
                return Err(AdminError::NotFound(format!("use GET {OPERATIONS} or POST {OPERATIONS}/OPERATION")).into());
            }
        };
        let config = &self.worker.proxy.config;
        let read = tokio::time::timeout(config.read_timeout, axum::body::to_bytes(body, MAX_ARGUMENT_BYTES)).await;
        let arguments =
            read.map_err(|_| ProxyError::BodyTimeout)?.map_err(|error| AdminError::Invalid(error.to_string()))?;
        let caller = Caller::Key(self.call.key.as_ref().map_or("", |key| &key.name));
        let outcome = config.admin.run(Some(&self.call.tenant.name), operation, &arguments, caller).await?;
        let status = if outcome.is_success() { StatusCode::OK } else { StatusCode::BAD_GATEWAY };
        Ok((status, Json(outcome)).into_response())
    }

    /// Answers an administrator's request, and writes it to the audit log unless it lists the engines.
    pub(super) async fn administer(&self, id: &str, body: Body) -> Result<Response, ProxyError> {
        let path = self.call.uri.path();
        if path == OPERATIONS {
            return self.run_or_forward(id, body).await;
        }
        let action = format!("{} {path}", self.call.method);
        let mut line = AuditLine::new("proxy", &action, Some(&self.protection.connection)).with_detail(id);
        if let Some(key) = &self.call.key {
            line.set_caller(&key.name);
        }
        let result = self.run_or_forward(id, body).await;
        match &result {
            Ok(response) => line.finish(response.status()),
            Err(error) => line.finish(error.code()),
        }
        result
    }

    /// Runs an operation, or passes the request to the engine with an id.
    async fn run_or_forward(&self, id: &str, body: Body) -> Result<Response, ProxyError> {
        if let Some(rest) = self.call.uri.path().strip_prefix(OPERATIONS) {
            return self.run_operation(rest, body).await;
        }
        let engine = self.call.tenant.inventory.get(id).ok_or(ProxyError::UnknownEngine)?;
        let url = engine.url.as_ref().ok_or(ProxyError::UnknownEngine)?;
        let sent = self.worker.client.send(url, request_to(&engine, &self.call, body));
        let Ok(outcome) = tokio::time::timeout(self.worker.proxy.config.response_timeout, sent).await else {
            return Err(ProxyError::EngineTimeout);
        };
        let mut response = outcome.map_err(|error| ProxyError::Engine(error.to_string()))?;
        headers::remove_hop_by_hop(response.headers_mut());
        Ok(response)
    }
}
