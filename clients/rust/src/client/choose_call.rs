//! One call of Choose, and the reports that end the load which it puts on an engine.

use super::{CallKind, Client, Node};
use crate::Error;
use crate::fallback::ModelKey;
use crate::progress::ProgressQueue;
use prefixd_api::gateway::gateway_client::GatewayClient;
use prefixd_api::gateway::{ChooseRequest, ChooseResponse, Progress, progress::Event};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Time for which events are collected before they are sent.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Time between two reports that a request is still in flight.
const RUNNING_INTERVAL: Duration = Duration::from_secs(5);

/// A request that a node counts as load.
pub(super) struct Ticket {
    request_id: u64,
    progress: Arc<ProgressQueue>,
}

impl Ticket {
    /// Queues an event for the node.
    pub(super) fn report(&self, event: Event, status: u16, response_id: &str) {
        let (request_id, response_id) = (self.request_id, response_id.to_owned());
        self.progress.push(Progress { request_id, event: event.into(), status: status.into(), response_id });
    }
}

/// The way to report to one node.
#[derive(Clone)]
struct Recipient {
    stub: GatewayClient<Channel>,
    progress: Arc<ProgressQueue>,
}

/// A call whose attempts share a new request id. If it is dropped without an answer, it cancels the request on each
/// node that it has called, because the node may have chosen an engine.
pub(super) struct ChooseCall<'a> {
    client: &'a Client,
    request: &'a ChooseRequest,
    model: &'a ModelKey,
    request_id: u64,
    /// A future can be dropped outside its runtime.
    runtime: Handle,
    /// The called nodes by id, until one of them answers or refuses.
    called: Mutex<BTreeMap<usize, Recipient>>,
    has_met_overload: AtomicBool,
}

impl<'a> ChooseCall<'a> {
    pub(super) fn new(client: &'a Client, request: &'a ChooseRequest, model: &'a ModelKey) -> Self {
        Self {
            client,
            request,
            model,
            request_id: rand::random_range(1..=u64::MAX),
            runtime: Handle::current(),
            called: Mutex::default(),
            has_met_overload: AtomicBool::new(false),
        }
    }

    /// Makes the attempts. Returns the answer, and a ticket if the answer has an engine.
    pub(super) async fn send(
        &self,
        avoided: &[String],
        deadline: Instant,
    ) -> Result<(ChooseResponse, Option<Ticket>), Error> {
        let Self { client, request, model, .. } = *self;
        let max_bytes = client.inner.config.message_bytes_max;
        if request.body.len() + size_of_val(&request.token_ids[..]) > max_bytes {
            let status = Box::new(Status::out_of_range(format!("the prompt exceeds {max_bytes} bytes")));
            return Err(Error::Refused { endpoint: "the client".into(), status });
        }
        let attempt = |node: &Node, timeout, _| {
            let mut message = request.clone();
            message.request_id = self.request_id;
            message.known_engines_version = client.fallback.engines_version(model, Instant::now());
            message.excluded_engines.extend_from_slice(avoided);
            let message = client.request_with_timeout(message, timeout);
            let id = node.id;
            let mut recipient = Recipient { stub: node.gateway_stub.clone(), progress: Arc::clone(&node.progress) };
            self.called().insert(id, recipient.clone());
            async move {
                let outcome = recipient.stub.choose(message).await;
                if outcome.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted) {
                    self.has_met_overload.store(true, Ordering::Relaxed);
                }
                Ok(outcome?.map(|response| (response, id, recipient)))
            }
        };
        let answer = client.call_until(CallKind::Read, deadline, client.fallback.preferred_node(model), attempt).await;
        if !answer.as_ref().is_err_and(Error::is_transient) {
            self.called().clear();
        }
        let (mut response, node_id, recipient) = answer?.message;
        client.fallback.record_answer(model, &mut response, Instant::now());
        client.fallback.set_preferred_node(model, response.prefer_this_node.then_some(node_id));
        let ticket = response.engine.is_some().then(|| self.open_ticket(recipient));
        Ok((response, ticket))
    }

    /// Returns true if a node has rejected an attempt with RESOURCE_EXHAUSTED.
    pub(super) fn has_met_overload(&self) -> bool {
        self.has_met_overload.load(Ordering::Relaxed)
    }

    /// Reports the request to a node as running, until an event ends it.
    fn open_ticket(&self, recipient: Recipient) -> Ticket {
        let progress = Arc::clone(&recipient.progress);
        if progress.open(self.request_id, &self.request.tenant_id) {
            self.runtime.spawn(send_progress(self.client.clone(), recipient));
        }
        Ticket { request_id: self.request_id, progress }
    }

    fn called(&self) -> MutexGuard<'_, BTreeMap<usize, Recipient>> {
        self.called.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ChooseCall<'_> {
    fn drop(&mut self) {
        let called = std::mem::take(&mut *self.called());
        for recipient in called.into_values() {
            self.open_ticket(recipient).report(Event::Cancelled, 0, "");
        }
    }
}

/// Sends the progress of one node's requests, until none is open.
async fn send_progress(client: Client, recipient: Recipient) {
    let Recipient { mut stub, progress } = recipient;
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
        let timeout = client.inner.config.read_deadline;
        for batch in progress.take(lists_open) {
            let call = stub.report_progress(client.request_with_timeout(batch, timeout));
            if !matches!(tokio::time::timeout(timeout, call).await, Ok(Ok(_))) {
                tracing::debug!("a node has not accepted the progress of requests");
            }
        }
    }
}
