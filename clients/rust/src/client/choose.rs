//! [`Client::choose`], and the request that it returns.

use super::Client;
use super::choose_call::{ChooseCall, Ticket};
use crate::failures::{NO_RESPONSE, RequestFailures};
use crate::fallback::ModelKey;
use crate::{Error, InFlightRequest};
use prefixd_api::gateway::{ChooseRequest, ChooseResponse, Engine, progress::Event};
use std::borrow::Cow;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Code, Status};

const NONE_ALLOWED: &str = "none_allowed";
/// With these reasons, the nodes have ruled out all engines, so the client doesn't fall back.
const FINAL_REASONS: [&str; 3] = [NONE_ALLOWED, "unknown_model", "unknown_pool"];

/// A request and its engine. It counts as load of that engine until it ends; dropping it reports it as cancelled.
///
/// Only [`ChosenRequest::retry`] waits for a node. Progress is sent in the background.
#[must_use = "the request is cancelled when it is dropped"]
pub struct ChosenRequest {
    client: Client,
    request: ChooseRequest,
    /// True if the caller's list of allowed engines is empty, which `request` can't express.
    allows_none: bool,
    model: ModelKey,
    choice: Choice,
    failures: RequestFailures,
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
    Node(Ticket),
    Fallback(InFlightRequest),
}

impl Client {
    /// Chooses the engine for a request, by the engines' caches and by the requests of all gateways. The client sets
    /// `request_id` and `known_engines_version`.
    ///
    /// An empty `allowed_engines` is no limit, so pass a list that may be empty to [`Client::choose_among`].
    ///
    /// If the nodes can't choose, the client chooses among the last known engines of the model, or else among
    /// `allowed_engines`. If there are none either, or if the nodes rule out all engines, [`ChosenRequest::engine`] is
    /// `None`.
    pub async fn choose(&self, request: ChooseRequest) -> ChosenRequest {
        self.start_request(request, false).await
    }

    /// Like [`Client::choose`], but `engines` replaces `allowed_engines`, and an empty list allows no engine.
    pub async fn choose_among(&self, request: ChooseRequest, engines: Vec<String>) -> ChosenRequest {
        let allows_none = engines.is_empty();
        self.start_request(ChooseRequest { allowed_engines: engines, ..request }, allows_none).await
    }

    async fn start_request(&self, request: ChooseRequest, allows_none: bool) -> ChosenRequest {
        let (model, failures) = (ModelKey::new(&request), RequestFailures::new(Arc::clone(&self.failures)));
        let mut chosen =
            ChosenRequest { client: self.clone(), request, allows_none, model, choice: Choice::default(), failures };
        chosen.choice = chosen.choose().await;
        chosen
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
        if !std::mem::replace(&mut self.choice.has_first_token, true) && self.choice.load.is_some() {
            self.failures.record_success();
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
        if self.choice.load.is_some() {
            self.failures.record_success();
        }
        self.choice.report(Event::Completed, 0);
    }

    /// Reports that the engine has failed, with its HTTP status if it sent one. After no status or a 5xx, other
    /// requests of this client avoid the engine for 10 seconds. They avoid at most half of the engines, and none for a
    /// status that a retry gets too.
    pub fn fail(mut self, status: Option<u16>) {
        self.report_failure(status);
    }

    /// Reports a failure like [`ChosenRequest::fail`], and chooses an engine that hasn't failed this request. Returns
    /// false if there is none.
    pub async fn retry(&mut self, status: Option<u16>) -> bool {
        self.report_failure(status);
        self.choice = self.choose().await;
        self.engine().is_some()
    }

    fn report_failure(&mut self, status: Option<u16>) {
        let Some(engine) = self.choice.response.engine.take() else { return };
        let status = status.unwrap_or(NO_RESPONSE);
        self.choice.report(Event::Failed, status);
        self.failures.record(&self.request.tenant_id, engine, status, Instant::now());
    }

    /// Asks the nodes for an engine, and otherwise chooses among the known engines. All calls share one deadline.
    async fn choose(&self) -> Choice {
        if self.allows_none {
            return Choice::new(ChooseResponse { reason: NONE_ALLOWED.into(), ..Default::default() }, None);
        }
        let (memory, timeout) = (&self.client.fallback, self.client.inner.config.lookup_timeout());
        let deadline = Instant::now() + timeout;
        let avoided = self.failures.avoided(&memory.engines(&self.model), &self.request, Instant::now());
        let mut request = Cow::Borrowed(&self.request);
        for engine in self.failures.engines() {
            request.to_mut().excluded_engines.push(engine.clone());
        }
        if memory.skips_nodes(Instant::now(), timeout) {
            let choice = self.fall_back(&request, &avoided, "no node answers");
            if choice.response.engine.is_some() {
                return choice;
            }
        }
        let (mut answer, is_outage) = self.ask_nodes(&request, &avoided, deadline).await;
        if !avoided.is_empty() && answer.as_ref().is_ok_and(|choice| choice.response.engine.is_none()) {
            // Only an avoided engine may be left. This call has less time, so its failure says nothing about the nodes.
            (answer, _) = self.ask_nodes(&request, &[], deadline).await;
        }
        let error = match answer {
            Ok(choice) if choice.load.is_some() || FINAL_REASONS.contains(&choice.response.reason.as_str()) => {
                return choice;
            }
            Ok(choice) => return self.fall_back(&request, &avoided, &choice.response.reason),
            Err(error) => error,
        };
        let code = error.status().map_or(Code::Unknown, Status::code);
        if memory.record_error(code, is_outage, Instant::now()) {
            tracing::warn!(%error, "Choose failed, so the client chooses among the engines that it knows");
        }
        let choice = self.fall_back(&request, &avoided, &error.to_string());
        if code != Code::OutOfRange || choice.response.engine.is_some() {
            return choice;
        }
        // The nodes still know the model's engines.
        self.ask_nodes(&without_prompt(&request, &self.model), &avoided, deadline).await.0.unwrap_or(choice)
    }

    /// Calls Choose. The second result is true if other calls would wait for the nodes in vain too.
    async fn ask_nodes(
        &self,
        request: &ChooseRequest,
        avoided: &[String],
        deadline: Instant,
    ) -> (Result<Choice, Error>, bool) {
        let call = ChooseCall::new(&self.client, request, &self.model);
        let answer = call.send(avoided, deadline).await;
        // Nodes that are too busy for one request may still answer another.
        let is_outage = answer.as_ref().is_err_and(Error::is_transient) && !call.has_met_overload();
        (answer.map(|(response, ticket)| Choice::new(response, ticket.map(Load::Node))), is_outage)
    }

    fn fall_back(&self, request: &ChooseRequest, avoided: &[String], cause: &str) -> Choice {
        let (engine, in_flight) = self.client.fallback.choose(&self.model, request, avoided).unzip();
        let response = ChooseResponse { engine, reason: format!("fallback: {cause}"), ..Default::default() };
        Choice::new(response, in_flight.map(Load::Fallback))
    }
}

impl Drop for ChosenRequest {
    fn drop(&mut self) {
        self.choice.report(Event::Cancelled, 0);
    }
}

impl Choice {
    fn new(response: ChooseResponse, load: Option<Load>) -> Self {
        Self { response, load, ..Default::default() }
    }

    /// Reports an event, unless the request has ended.
    fn report(&mut self, event: Event, status: u16) {
        match &mut self.load {
            Some(Load::Node(ticket)) => ticket.report(event, status, &self.response_id),
            Some(Load::Fallback(in_flight)) if event == Event::FirstToken => in_flight.first_token(),
            _ => {}
        }
        if event != Event::FirstToken {
            self.load = None;
        }
    }
}
