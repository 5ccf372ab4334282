//! [`Client::choose`], and the request that it returns.

use super::Client;
use super::choose_call::{ChooseCall, Patience, Ticket, Wait};
use crate::failures::{NO_RESPONSE, RequestFailures};
use crate::fallback::ModelKey;
use crate::{Error, InFlightRequest, body};
use prefixd_api::gateway::{ChooseRequest, ChooseResponse, Engine, FailedAttempt, Progress, progress::Event};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};

/// The nodes accept this many earlier attempts of a request.
const MAX_FAILED_ATTEMPTS: usize = 64;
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
    wait: Wait,
    failures: RequestFailures,
    began: Instant,
}

/// The counts in a response. They let the nodes check their predictions, and explain cache misses.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// All tokens of the prompt, including the cached ones; 0 if they aren't known.
    pub prompt_tokens: u32,
    /// How many of them were cached.
    pub cached_tokens: Option<u32>,
    /// Tokens of the answer.
    pub output_tokens: Option<u32>,
}

/// One choice of an engine for a request.
#[derive(Default)]
struct Choice {
    response: ChooseResponse,
    /// `None` without an engine, and after the end.
    load: Option<Load>,
    has_first_token: bool,
    /// The fields that are sent with each event.
    details: Progress,
}

/// Where a request counts as load.
enum Load {
    Node(Ticket),
    Fallback(InFlightRequest),
}

impl Client {
    /// Chooses the engine for a request, by the engines' caches and by the requests of all gateways. The client sets
    /// `request_id` and `known_engines_version`. While the engines have no room, the request waits in the queue, for at
    /// most [`crate::ClientConfig::max_wait`].
    ///
    /// An empty `allowed_engines` is no limit, so pass a list that may be empty to [`Client::choose_among`].
    ///
    /// If the nodes can't choose, the client chooses among the last known engines of the model, or else among
    /// `allowed_engines`. If there are none either, or if the nodes rule out all engines, [`ChosenRequest::engine`] is
    /// `None`.
    pub async fn choose(&self, request: ChooseRequest) -> ChosenRequest {
        self.start_request(request, false, &mut |_| {}).await
    }

    /// Like [`Client::choose`], but calls `on_wait` at least every 2 seconds while the request waits, so that the caller
    /// can send keep-alives.
    pub async fn choose_with_updates(
        &self,
        request: ChooseRequest,
        mut on_wait: impl FnMut(&Wait) + Send,
    ) -> ChosenRequest {
        self.start_request(request, false, &mut on_wait).await
    }

    /// Like [`Client::choose`], but `engines` replaces `allowed_engines`, and an empty list allows no engine.
    pub async fn choose_among(&self, request: ChooseRequest, engines: Vec<String>) -> ChosenRequest {
        let allows_none = engines.is_empty();
        self.start_request(ChooseRequest { allowed_engines: engines, ..request }, allows_none, &mut |_| {}).await
    }

    async fn start_request(
        &self,
        request: ChooseRequest,
        allows_none: bool,
        on_wait: &mut (dyn FnMut(&Wait) + Send),
    ) -> ChosenRequest {
        let (model, failures) = (ModelKey::new(&request), RequestFailures::new(Arc::clone(&self.failures)));
        let limit = request.max_wait_ms.map_or(self.inner.config.max_wait, |ms| Duration::from_millis(ms.into()));
        let mut patience = Patience { limit, wait: Wait::default(), on_wait };
        let (choice, wait) = Default::default();
        let mut chosen = ChosenRequest {
            client: self.clone(),
            request,
            allows_none,
            model,
            choice,
            wait,
            failures,
            began: Instant::now(),
        };
        chosen.choice = chosen.choose(&mut patience).await;
        chosen.wait = patience.wait;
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

    /// Returns true if both counts come from confirmed token ids and the engine's reports.
    pub fn is_exact(&self) -> bool {
        self.choice.response.is_exact
    }

    /// Returns how long the request has waited in the queue, and why.
    pub fn wait(&self) -> &Wait {
        &self.wait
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
        self.choice.details.response_id = id.into();
    }

    /// Sets the counts in the response's usage. They are sent with the next event.
    pub fn set_usage(&mut self, usage: Usage) {
        let details = &mut self.choice.details;
        details.prompt_tokens = usage.prompt_tokens;
        details.cached_tokens = usage.cached_tokens;
        details.output_tokens = usage.output_tokens;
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
        self.record_failure(status);
    }

    /// Reports a failure like [`ChosenRequest::fail`], and chooses an engine that hasn't failed this request, without
    /// waiting in the queue. Returns false if there is none.
    pub async fn retry(&mut self, status: Option<u16>) -> bool {
        // The report of the failure says whether the nodes have recorded a retry, so it waits for their answer.
        let mut failed = self.record_failure(status);
        self.choice =
            self.choose(&mut Patience { limit: Duration::ZERO, wait: Wait::default(), on_wait: &mut |_| {} }).await;
        failed.0.details.is_retried = matches!(self.choice.load, Some(Load::Node(_)));
        self.engine().is_some()
    }

    fn record_failure(&mut self, status: Option<u16>) -> Failed {
        let status = status.unwrap_or(NO_RESPONSE);
        let mut choice = std::mem::take(&mut self.choice);
        if let Some(engine) = choice.response.engine.take() {
            let attempts = &mut self.request.failed_attempts;
            attempts.push(FailedAttempt { replica_id: engine.replica_id.clone(), status: status.into() });
            attempts.drain(..attempts.len().saturating_sub(MAX_FAILED_ATTEMPTS));
            self.request.elapsed_ms = u32::try_from(self.began.elapsed().as_millis()).unwrap_or(u32::MAX);
            self.failures.record(&self.request.tenant_id, engine, status, Instant::now());
        }
        Failed(choice, status)
    }

    /// Asks the nodes for an engine, and otherwise chooses among the known engines. All calls share one deadline, which a wait
    /// postpones.
    async fn choose(&self, patience: &mut Patience<'_>) -> Choice {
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
        if request.body.len() > memory.max_body_bytes() {
            request.to_mut().body = body::shortened(&self.request.body, memory.max_body_bytes()).into();
        }
        if memory.skips_nodes(Instant::now(), timeout) {
            let choice = self.fall_back(&request, &avoided, "no node answers");
            if choice.response.engine.is_some() {
                return choice;
            }
        }
        let (mut answer, is_outage) = self.ask_nodes(&request, &avoided, deadline, patience).await;
        if !avoided.is_empty() && answer.as_ref().is_ok_and(|choice| choice.response.engine.is_none()) {
            // Only an avoided engine may be left. This call has less time, so its failure says nothing about the nodes.
            (answer, _) = self.ask_nodes(&request, &[], deadline, patience).await;
        }
        let error = match answer {
            Ok(choice) if choice.load.is_some() || FINAL_REASONS.contains(&choice.response.reason.as_str()) => {
                return choice;
            }
            Ok(choice) => return self.fall_back(&request, &avoided, &choice.response.reason),
            Err(error) => error,
        };
        if is_outage {
            let prompt_bytes = request.body.len() + size_of_val(&request.token_ids[..]);
            memory.record_unanswered(prompt_bytes, deadline + patience.wait.time, Instant::now());
        } else {
            memory.record_refusal();
        }
        let code = error.status().map_or(Code::Unknown, Status::code);
        if memory.should_log(code) {
            tracing::warn!(%error, "Choose failed, so the client chooses among the engines that it knows");
        }
        let choice = self.fall_back(&request, &avoided, &error.to_string());
        if code != Code::OutOfRange || choice.response.engine.is_some() {
            return choice;
        }
        // The nodes still know the model's engines.
        self.ask_nodes(&without_prompt(&request, &self.model), &avoided, deadline, patience).await.0.unwrap_or(choice)
    }

    /// Calls Choose. The second result is true if other calls would wait for the nodes in vain too.
    async fn ask_nodes(
        &self,
        request: &ChooseRequest,
        avoided: &[String],
        deadline: Instant,
        patience: &mut Patience<'_>,
    ) -> (Result<Choice, Error>, bool) {
        let mut call = ChooseCall::new(&self.client, request, avoided, &self.model);
        let answer = call.send(deadline + patience.wait.time, patience).await;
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

/// An attempt and its status. Dropping it reports the failure.
struct Failed(Choice, u16);

impl Drop for Failed {
    fn drop(&mut self) {
        self.0.report(Event::Failed, self.1);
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
            Some(Load::Node(ticket)) => {
                ticket.report(event, Progress { status: status.into(), ..self.details.clone() })
            }
            Some(Load::Fallback(in_flight)) if event == Event::FirstToken => in_flight.first_token(),
            _ => {}
        }
        if event != Event::FirstToken {
            self.load = None;
        }
    }
}
