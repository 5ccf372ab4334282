//! The calls of Choose for one request id, and the reports that end the load which it puts on an engine.

use super::{CallKind, Client, Node};
use crate::Error;
use crate::fallback::ModelKey;
use crate::progress::ProgressQueue;
use prefixd_api::gateway::{ChooseRequest, ChooseResponse, Progress, progress::Event};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::{Code, Status};

/// Time for which events are collected before they are sent.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Time between two reports that a request is still in flight.
const RUNNING_INTERVAL: Duration = Duration::from_secs(5);
/// The reason of a node that doesn't have a waiting request.
const UNKNOWN_REQUEST: &str = "unknown_request";

/// How long a request has waited in the queue, and why.
#[derive(Clone, Debug, Default)]
pub struct Wait {
    /// Time since the request was first told to wait.
    pub time: Duration,
    /// The latest cause, such as `cache` or `backlog`; empty if the request hasn't waited.
    pub reason: String,
}

/// How a request may wait, and its wait so far.
pub(super) struct Patience<'a> {
    pub(super) limit: Duration,
    pub(super) wait: Wait,
    pub(super) on_wait: &'a mut (dyn FnMut(&Wait) + Send),
}

/// A request that the nodes count as load.
pub(super) struct Ticket {
    request_id: u64,
    progress: Arc<ProgressQueue>,
}

impl Ticket {
    /// Queues an event for the nodes.
    pub(super) fn report(&self, event: Event, details: Progress) {
        self.progress.push(Progress { request_id: self.request_id, event: event.into(), ..details });
    }
}

/// Calls that share a new request id. If it is dropped without an answer, it cancels the request, because a node may
/// have chosen an engine, or may keep it in the queue.
pub(super) struct ChooseCall<'a> {
    client: &'a Client,
    request: &'a ChooseRequest,
    avoided: &'a [String],
    model: &'a ModelKey,
    request_id: u64,
    /// A future can be dropped outside its runtime.
    runtime: Handle,
    must_cancel: bool,
    has_met_overload: AtomicBool,
}

impl<'a> ChooseCall<'a> {
    pub(super) fn new(
        client: &'a Client,
        request: &'a ChooseRequest,
        avoided: &'a [String],
        model: &'a ModelKey,
    ) -> Self {
        Self {
            client,
            request,
            avoided,
            model,
            request_id: rand::random_range(1..=u64::MAX),
            runtime: Handle::current(),
            must_cancel: false,
            has_met_overload: AtomicBool::new(false),
        }
    }

    /// Calls until the request waits no longer. Returns the answer, and a ticket if the answer has an engine.
    pub(super) async fn send(
        &mut self,
        deadline: Instant,
        patience: &mut Patience<'_>,
    ) -> Result<(ChooseResponse, Option<Ticket>), Error> {
        let config = &self.client.inner.config;
        if self.request.body.len() + size_of_val(&self.request.token_ids[..]) > config.message_bytes_max {
            let status =
                Box::new(Status::out_of_range(format!("the prompt exceeds {} bytes", config.message_bytes_max)));
            return Err(Error::Refused { endpoint: "the client".into(), status });
        }
        self.must_cancel = true;
        let first = self.send_whole(patience, deadline).await;
        self.must_cancel = first.as_ref().err().is_none_or(Error::is_transient);
        let (mut response, mut node) = first?;

        let began = Instant::now();
        let earlier = patience.wait.time;
        while response.retry_after_ms > 0 && patience.wait.time < patience.limit {
            patience.wait = Wait { time: earlier + began.elapsed(), reason: response.reason };
            (patience.on_wait)(&patience.wait);
            let time_left = patience.limit.saturating_sub(patience.wait.time);
            tokio::time::sleep(Duration::from_millis(response.retry_after_ms.into()).min(time_left)).await;
            patience.wait.time = earlier + began.elapsed();
            (response, node) = self.ask_again(node, patience).await?;
        }

        self.must_cancel = false;
        self.client.progress.set_preferred_node(node);
        let ticket = response.engine.is_some().then(|| self.open_ticket());
        Ok((response, ticket))
    }

    /// Returns true if a node has rejected an attempt with RESOURCE_EXHAUSTED.
    pub(super) fn has_met_overload(&self) -> bool {
        self.has_met_overload.load(Ordering::Relaxed)
    }

    /// Continues a waiting request by its id. Sends it whole if the node lacks it, or if its time is up.
    async fn ask_again(&self, node: usize, patience: &mut Patience<'_>) -> Result<(ChooseResponse, usize), Error> {
        let deadline = || Instant::now() + self.client.inner.config.lookup_timeout();
        if patience.wait.time < patience.limit {
            let tenant_id = self.request.tenant_id.clone();
            let poll = ChooseRequest { tenant_id, waiting_request_id: self.request_id, ..Default::default() };
            match self.call(|| poll.clone(), deadline(), Some(node)).await {
                Ok((response, node)) if response.retry_after_ms > 0 => return Ok((response, node)),
                Ok((response, node)) if response.reason != UNKNOWN_REQUEST => return Ok(self.learn(response, node)),
                Err(error) if error.is_transient() => return Err(error),
                _ => {}
            }
        }
        self.send_whole(patience, deadline()).await
    }

    async fn send_whole(
        &self,
        patience: &mut Patience<'_>,
        deadline: Instant,
    ) -> Result<(ChooseResponse, usize), Error> {
        let memory = &self.client.fallback;
        let milliseconds = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let (limit, waited) = (patience.limit, patience.wait.time);
        let message = || {
            let mut message = self.request.clone();
            message.request_id = self.request_id;
            message.known_engines_version = memory.engines_version(self.model, Instant::now());
            message.excluded_engines.extend_from_slice(self.avoided);
            message.max_wait_ms = Some(milliseconds(limit));
            message.waited_ms = milliseconds(waited);
            message
        };
        let (response, node) = self.call(message, deadline, memory.preferred_node(self.model)).await?;
        Ok(self.learn(response, node))
    }

    /// Makes the attempts of one call. Returns the answer, and the id of its node.
    async fn call(
        &self,
        message: impl Fn() -> ChooseRequest,
        deadline: Instant,
        preferred: Option<usize>,
    ) -> Result<(ChooseResponse, usize), Error> {
        let attempt = |node: &Node, timeout, _| {
            let message = self.client.request_with_timeout(message(), timeout);
            let (id, mut stub) = (node.id, node.gateway_stub.clone());
            async move {
                let outcome = stub.choose(message).await;
                if outcome.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted) {
                    self.has_met_overload.store(true, Ordering::Relaxed);
                }
                Ok(outcome?.map(|response| (response, id)))
            }
        };
        Ok(self.client.call_until(CallKind::Read, deadline, preferred, attempt).await?.message)
    }

    /// Keeps what an answer says about the model's engines, and about the node for its next call.
    fn learn(&self, mut response: ChooseResponse, node: usize) -> (ChooseResponse, usize) {
        self.client.fallback.record_answer(self.model, &mut response, Instant::now());
        self.client.fallback.set_preferred_node(self.model, response.prefer_this_node.then_some(node));
        (response, node)
    }

    /// Reports the request as running, until an event ends it.
    fn open_ticket(&self) -> Ticket {
        let progress = Arc::clone(&self.client.progress);
        if progress.open(self.request_id, &self.request.tenant_id) {
            self.runtime.spawn(send_progress(self.client.clone()));
        }
        Ticket { request_id: self.request_id, progress }
    }
}

impl Drop for ChooseCall<'_> {
    fn drop(&mut self) {
        if self.must_cancel {
            self.open_ticket().report(Event::Cancelled, Progress::default());
        }
    }
}

/// Sends the progress of a client's requests, until none is open.
async fn send_progress(client: Client) {
    let progress = &client.progress;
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
        for batch in progress.take(lists_open) {
            let attempt = |node: &Node, timeout, _| {
                let (mut stub, message) =
                    (node.gateway_stub.clone(), client.request_with_timeout(batch.clone(), timeout));
                async move { stub.report_progress(message).await }
            };
            let deadline = Instant::now() + client.inner.config.read_deadline;
            if let Err(error) = client.call_until(CallKind::Read, deadline, progress.preferred_node(), attempt).await {
                tracing::debug!(%error, "no node has accepted the progress of requests");
            }
        }
    }
}
