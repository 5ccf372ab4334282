//! [`Client::choose`], and the request that it returns.

use super::{CallKind, Client};
use crate::fallback::ModelKey;
use crate::progress::ProgressQueue;
use crate::{Error, InFlightRequest};
use prefixd_api::gateway::gateway_client::GatewayClient;
use prefixd_api::gateway::{ChooseRequest, ChooseResponse, Engine, Progress, progress::Event};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Time for which events are collected before they are sent.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Time between two reports that a request is still in flight.
const RUNNING_INTERVAL: Duration = Duration::from_secs(5);
/// With these reasons, the nodes have ruled out all engines, so the client doesn't fall back.
const FINAL_REASONS: [&str; 3] = ["none_allowed", "unknown_model", "unknown_pool"];
/// These statuses are faults of the engine. Any other 5xx may be caused by the request.
const UNREACHABLE_STATUSES: [u16; 4] = [0, 502, 503, 504];

/// A request and its engine. It counts as load of that engine until it ends; dropping it reports it as cancelled.
///
/// Only [`ChosenRequest::retry`] waits for a node. Progress is sent in the background.
#[must_use = "the request is cancelled when it is dropped"]
pub struct ChosenRequest {
    client: Client,
    /// The caller's request. Its excluded engines include those that have failed it.
    request: ChooseRequest,
    model: ModelKey,
    choice: Choice,
    is_retry: bool,
}

/// One choice of an engine for a request.
#[derive(Default)]
struct Choice {
    response: ChooseResponse,
    /// `None` without an engine, and after the end.
    load: Option<Load>,
    has_first_token: bool,
    response_id: String,
}

/// Where a request counts as load.
enum Load {
    Node { request_id: u64, progress: Arc<ProgressQueue> },
    Fallback(InFlightRequest),
}

impl Client {
    /// Chooses the engine for a request, by the engines' caches and by the requests of all gateways. The client sets
    /// `request_id` and `known_engines_version`.
    ///
    /// If the nodes can't choose, the client chooses among the last known engines of the model, or else among
    /// `allowed_engines`. If there are none either, or if the nodes rule out all engines, [`ChosenRequest::engine`] is
    /// `None`.
    pub async fn choose(&self, request: ChooseRequest) -> ChosenRequest {
        let model = ModelKey::new(&request);
        let choice = self.choose_engine(&request, &model).await;
        ChosenRequest { client: self.clone(), request, model, choice, is_retry: false }
    }

    async fn choose_engine(&self, request: &ChooseRequest, model: &ModelKey) -> Choice {
        let failed = self.fallback.failed_engines(&request.tenant_id, Instant::now());
        if self.fallback.skips_nodes(Instant::now(), self.inner.config.read_deadline) {
            let choice = self.fall_back(request, model, &failed, "no node answers");
            if choice.response.engine.is_some() {
                return choice;
            }
        }
        let mut answer = self.ask_nodes(request, model, &failed).await;
        let has_no_engine = answer.as_ref().is_ok_and(|choice| choice.response.engine.is_none());
        if has_no_engine && failed.iter().any(|engine| !request.excluded_engines.contains(engine)) {
            answer = self.ask_nodes(request, model, &[]).await;
        }
        match answer {
            Ok(choice)
                if choice.response.engine.is_some() || FINAL_REASONS.contains(&choice.response.reason.as_str()) =>
            {
                choice
            }
            Ok(choice) => self.fall_back(request, model, &failed, &choice.response.reason),
            Err(error) => {
                let code = error.status().map_or(Code::Unknown, Status::code);
                // Nodes that are too busy for this request may still answer smaller ones.
                let is_outage = error.is_transient() && code != Code::ResourceExhausted;
                if self.fallback.record_error(code, is_outage, Instant::now()) {
                    tracing::warn!(%error, "Choose failed, so the client chooses among the engines that it knows");
                }
                let choice = self.fall_back(request, model, &failed, &error.to_string());
                if code != Code::OutOfRange || choice.response.engine.is_some() {
                    return choice;
                }
                // The nodes still know the model's engines.
                self.ask_nodes(&without_prompt(request, model), model, &failed).await.unwrap_or(choice)
            }
        }
    }

    /// Calls Choose with a new request id, which all attempts share.
    async fn ask_nodes(&self, request: &ChooseRequest, model: &ModelKey, failed: &[String]) -> Result<Choice, Error> {
        let max_bytes = self.inner.config.message_bytes_max;
        if request.body.len() + size_of_val(&request.token_ids[..]) > max_bytes {
            let status = Box::new(Status::out_of_range(format!("the prompt exceeds {max_bytes} bytes")));
            return Err(Error::Refused { endpoint: "the client".into(), status });
        }
        let request_id = rand::random_range(1..=u64::MAX);
        let attempt = |node: &super::Node, timeout, _| {
            let mut message = request.clone();
            message.request_id = request_id;
            message.known_engines_version = self.fallback.engines_version(model, Instant::now());
            message.excluded_engines.extend_from_slice(failed);
            let message = self.request_with_timeout(message, timeout);
            let (mut stub, progress) = (node.gateway_stub.clone(), Arc::clone(&node.progress));
            let id = node.id;
            async move { Ok(stub.choose(message).await?.map(|response| (response, id, stub, progress))) }
        };
        let answer = self.call_preferring(CallKind::Read, self.fallback.preferred_node(model), attempt).await?;
        let (mut response, node_id, stub, progress) = answer.message;
        self.fallback.record_answer(model, &mut response, Instant::now());
        self.fallback.set_preferred_node(model, response.prefer_this_node.then_some(node_id));
        if response.engine.is_none() {
            return Ok(Choice { response, ..Default::default() });
        }
        if progress.open(request_id, &request.tenant_id) {
            tokio::spawn(self.clone().send_progress(stub, Arc::clone(&progress)));
        }
        Ok(Choice { response, load: Some(Load::Node { request_id, progress }), ..Default::default() })
    }

    fn fall_back(&self, request: &ChooseRequest, model: &ModelKey, failed: &[String], cause: &str) -> Choice {
        let mut choice = Choice::default();
        choice.response.reason = format!("fallback: {cause}");
        if let Some((engine, in_flight)) = self.fallback.choose(model, request, failed) {
            choice.response.engine = Some(engine);
            choice.load = Some(Load::Fallback(in_flight));
        }
        choice
    }

    /// Sends the progress of one node's requests, until none is open.
    async fn send_progress(self, mut stub: GatewayClient<Channel>, progress: Arc<ProgressQueue>) {
        let mut running_at = Instant::now() + RUNNING_INTERVAL;
        while !progress.stop_if_idle() {
            tokio::select! {
                () = progress.changed.notified() => progress.collect(BATCH_DELAY).await,
                () = tokio::time::sleep_until(running_at) => {}
            }
            let lists_open = Instant::now() >= running_at;
            if lists_open {
                running_at = Instant::now() + RUNNING_INTERVAL;
            }
            let timeout = self.inner.config.read_deadline;
            for batch in progress.take(lists_open) {
                let call = stub.report_progress(self.request_with_timeout(batch, timeout));
                if !matches!(tokio::time::timeout(timeout, call).await, Ok(Ok(_))) {
                    tracing::debug!("a node has not accepted the progress of requests");
                }
            }
        }
    }
}

/// Returns a request for the same engines that has no prompt.
fn without_prompt(request: &ChooseRequest, model: &ModelKey) -> ChooseRequest {
    let model = String::from_utf8_lossy(&model.model).into_owned();
    ChooseRequest { body: Default::default(), token_ids: Vec::new(), model, ..request.clone() }
}

impl ChosenRequest {
    /// Returns the engine with its replica id, URL and headers; `None` if there is no engine for the request.
    pub fn engine(&self) -> Option<&Engine> {
        self.choice.response.engine.as_ref()
    }

    /// Returns why the engine was chosen, or why there is none. It begins with `fallback` unless a node has decided.
    pub fn reason(&self) -> &str {
        &self.choice.response.reason
    }

    /// Returns the tokens of the prompt; 0 unless a node has chosen.
    pub fn prompt_tokens(&self) -> u32 {
        self.choice.response.prompt_tokens
    }

    /// Returns the tokens of the prompt that the engine is predicted to have cached.
    pub fn cached_tokens(&self) -> u32 {
        self.choice.response.cached_tokens
    }

    /// Returns true if both counts come from the model's own token ids and the engine's reports.
    pub fn is_exact(&self) -> bool {
        self.choice.response.is_exact
    }

    /// Reports that the engine has sent the first token. Further calls do nothing.
    pub fn first_token(&mut self) {
        if !std::mem::replace(&mut self.choice.has_first_token, true) {
            self.choice.report(Event::FirstToken, 0);
        }
    }

    /// Sets the id of a stored response of the Responses API, so that requests that refer to it go to the same engine.
    /// It is sent with the next event.
    pub fn set_response_id(&mut self, id: impl Into<String>) {
        self.choice.response_id = id.into();
    }

    /// Reports that the engine has sent the whole response.
    pub fn complete(mut self) {
        self.choice.report(Event::Completed, 0);
    }

    /// Reports that the engine has failed, with its HTTP status if it sent one. After no status or a 5xx, all requests
    /// of this client avoid the engine for 10 seconds. After a retry, the only 5xx with this effect are 502, 503 and
    /// 504, because the request itself may cause the others.
    pub fn fail(mut self, status: Option<u16>) {
        self.report_failure(status);
    }

    /// Reports a failure like [`ChosenRequest::fail`], and chooses an engine that hasn't failed this request. Returns
    /// false if there is none.
    pub async fn retry(&mut self, status: Option<u16>) -> bool {
        self.report_failure(status);
        self.is_retry = true;
        self.choice = self.client.choose_engine(&self.request, &self.model).await;
        self.engine().is_some()
    }

    fn report_failure(&mut self, status: Option<u16>) {
        let Some(engine) = self.choice.response.engine.take() else { return };
        let status = status.unwrap_or(0);
        self.choice.report(Event::Failed, status);
        if UNREACHABLE_STATUSES.contains(&status) || (status >= 500 && !self.is_retry) {
            self.client.fallback.record_engine_failure(&self.request.tenant_id, &engine.replica_id, Instant::now());
        }
        self.request.excluded_engines.push(engine.replica_id);
    }
}

impl Drop for ChosenRequest {
    fn drop(&mut self) {
        self.choice.report(Event::Cancelled, 0);
    }
}

impl Choice {
    /// Reports an event, unless the request has ended.
    fn report(&mut self, event: Event, status: u16) {
        match &mut self.load {
            Some(Load::Node { request_id, progress }) => progress.push(Progress {
                request_id: *request_id,
                event: event.into(),
                status: status.into(),
                response_id: self.response_id.clone(),
            }),
            Some(Load::Fallback(in_flight)) if event == Event::FirstToken => in_flight.first_token(),
            _ => {}
        }
        if event != Event::FirstToken {
            self.load = None;
        }
    }
}
