//! A *step* is one request to an engine on behalf of a client: the client's request, a separate prefill or the release
//! of its blocks. All steps are sent, watched and fail in the same way.

use crate::api::proxy::Worker;
use crate::engines::engine::{Engine, EngineView};
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use prefixd_net::http_client::HttpError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often a request that gets no bytes checks the health of its engine.
pub(super) const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

/// A request to an engine.
pub(super) struct Step {
    pub(super) engine: Arc<Engine>,
    pub(super) request: Request,
}

/// Why a step has no result.
#[derive(Debug, thiserror::Error)]
pub(super) enum StepError {
    /// The request did not reach the engine.
    #[error(transparent)]
    NotConnected(HttpError),
    /// The engine closed the connection or sent an invalid response.
    #[error(transparent)]
    Broken(#[from] HttpError),
    /// Only for a step whose response the client doesn't get.
    #[error("the engine returned status {0}")]
    Status(u16),
    #[error("the engine made no progress")]
    Silent,
    #[error("the engine didn't respond in time")]
    TimedOut,
    /// The engine hasn't started the request, and another engine is a better choice by now.
    #[error("the request was withdrawn from the engine")]
    Withdrawn,
    #[error("there is no memory to keep the body for a second step")]
    BodyNotKept,
    #[error("the prefill engine offers no blocks")]
    NoBlocks,
    /// The engine had an internal error, which the transfer or the client may have caused.
    #[error("a transfer between engines has failed")]
    TransferFailed,
    #[error("a transfer between engines didn't end in time")]
    TransferTimedOut,
}

impl StepError {
    /// The error for a response that can't be read.
    pub(super) fn invalid(error: &impl ToString) -> Self {
        Self::Broken(HttpError::Invalid(error.to_string().into()))
    }
}

impl Worker {
    /// Sends a step, and waits for the head of its response. Dropping the future cancels the step.
    pub(super) async fn send(&self, step: Step) -> Result<Response, StepError> {
        let url = step.engine.url.as_ref().ok_or(StepError::NotConnected(HttpError::Refused))?;
        let error = match self.client.send(url, step.request).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if matches!(error, HttpError::Refused) {
            step.engine.record_unreachable();
        }
        match error {
            HttpError::Refused | HttpError::Connect(_) => Err(StepError::NotConnected(error)),
            HttpError::Timeout(_) | HttpError::Invalid(_) => Err(StepError::Broken(error)),
        }
    }

    /// Sends a step whose response the client doesn't get, and reads a successful body of at most `max_bytes`.
    pub(super) async fn fetch(&self, step: Step, max_bytes: usize) -> Result<Bytes, StepError> {
        let response = self.send(step).await?;
        if !response.status().is_success() {
            return Err(StepError::Status(response.status().as_u16()));
        }
        axum::body::to_bytes(response.into_body(), max_bytes).await.map_err(|error| StepError::invalid(&error))
    }

    /// Waits until a step on an engine is to be cancelled: when `rule` returns an error, or at the response timeout.
    /// The rule is applied once per `interval`.
    pub(super) async fn watch(
        &self,
        engine: &Engine,
        interval: Duration,
        mut rule: impl FnMut(EngineView) -> Option<StepError>,
    ) -> StepError {
        let deadline = Instant::now() + self.proxy.config.response_timeout;
        while Instant::now() < deadline {
            tokio::time::sleep_until(deadline.min(Instant::now() + interval)).await;
            if let Some(error) = rule(engine.view(None, Instant::now())) {
                return error;
            }
        }
        StepError::TimedOut
    }
}
