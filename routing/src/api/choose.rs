//! Choose and ReportProgress of `prefixd.gateway.v1.Gateway`. The node's gRPC port authorizes and validates the calls.
//!
//! A gateway may repeat a call on any node, and reports only to the node whose answer it uses. A repeated call therefore
//! gets its ticket with its first report, and the node of the first call then drops its own.

use crate::Reason;
use crate::api::tickets::{SWEEP_INTERVAL, Tickets};
use crate::engines::failures::Observer;
use crate::engines::names::EngineNames;
use crate::engines::pool::Replica;
use crate::request::body::RequestBody;
use crate::router::request::{ChooseCall, Frontend, NO_ENGINES, RouteRequest};
use crate::router::route::{DESTINATION, Route, rank_headers, reason_of};
use crate::router::ticket::{NO_RESPONSE, Ticket};
use crate::router::{IndexLookup, Router};
use bytes::Bytes;
use prefixd_net::keys::ClientId;
use prefixd_proto::gateway::progress::Event;
use prefixd_proto::gateway::{ChooseRequest, ChooseResponse, Engine, Progress, ReportProgressRequest};
use std::num::NonZeroU64;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Time without a report after which a request is considered ended. Gateways report every 5 s.
const IDLE_LIMIT: Duration = Duration::from_secs(20);
/// The path of a request that is given by its token ids.
const COMPLETIONS_PATH: &str = "/v1/completions";

/// Answers the calls of gateways. It has no task before the first call.
pub struct ChooseApi {
    router: Arc<Router>,
    requests: Arc<Tickets<OpenRequest>>,
    first_call: Once,
}

/// The result of Choose.
#[derive(Debug)]
pub struct Answer {
    /// The message for the gateway.
    pub response: ChooseResponse,
    /// Why the engine was chosen, or why there is none.
    pub reason: Reason,
    /// The model or adapter of the request; empty if it isn't known.
    pub model: String,
    /// True if the request has a prompt, whose length is known or estimated.
    pub has_prompt: bool,
    /// True if an earlier call had the same request id.
    pub is_repeat: bool,
    /// Set if the prompt was matched against registered engines.
    pub lookup: Option<IndexLookup>,
}

/// A request whose end hasn't been reported.
enum OpenRequest {
    Observed(Box<Ticket>),
    /// A repeated call, of which the gateway has reported nothing to this node.
    Repeated(Box<Route>),
}

impl ChooseApi {
    /// Creates the frontend.
    pub fn new(router: Arc<Router>) -> Self {
        Self { router, requests: Arc::default(), first_call: Once::new() }
    }

    /// Chooses the engine for a request, whose caller waits until `deadline`. A dry run is neither counted nor remembered.
    pub async fn choose(&self, request: &ChooseRequest, is_dry_run: bool, deadline: Instant) -> Answer {
        self.first_call.call_once(|| {
            self.router.live().begin_choose();
            tokio::spawn(end_silent_requests(Arc::downgrade(&self.requests)));
        });
        let tenant = &request.tenant_id;
        let pool = Some(request.pool.as_str()).filter(|name| !name.is_empty());
        let call = ChooseCall {
            gateway_id: NonZeroU64::new(request.request_id).filter(|_| !is_dry_run),
            deadline: Some(deadline),
            model: &request.model,
            token_ids: &request.token_ids,
            cache_salt: &request.cache_salt,
            ..ChooseCall::default()
        };
        let body = self.body(request);
        let route_request = RouteRequest {
            frontend: Frontend::Choose(&call),
            tenant,
            pool,
            subset: None,
            excluded: &NO_ENGINES,
            names: &EngineNames { excluded: &request.excluded_engines, allowed: &request.allowed_engines },
            path: if request.token_ids.is_empty() { &request.path } else { COMPLETIONS_PATH },
            body: &body,
            body_bytes: size_of_val(request.token_ids.as_slice()),
            is_size_known: true,
            // The caller's header has a tenant token, which no engine may get.
            authorization: None,
            wants_token_ids: false,
            is_dry_run,
            is_single_step: false,
            is_retry: false,
            client: self.router.admission().client(|_| None),
        };
        let route = self.router.route(&route_request).await;

        let model = call.resolved_model.get().unwrap_or(&request.model).clone();
        let reason = reason_of(&route);
        let mut response = route.as_ref().map(response_of).unwrap_or_default();
        response.reason = reason.as_str().to_owned();
        let replicas = self.router.engines_of_model(tenant, pool, &model);
        response.engines_version = engines_version(&replicas);
        if response.engines_version != request.known_engines_version {
            response.engines = replicas.iter().map(|replica| engine(replica, rank_headers(replica))).collect();
        }
        response.prefer_this_node =
            route.as_ref().is_ok_and(|route| route.assigned.is_own_choice) && self.can_tokenize_more(tenant);
        let has_prompt = route.as_ref().is_ok_and(|route| route.summary.has_prompt);
        let is_repeat = route.as_ref().is_ok_and(|route| route.assigned.is_repeat);
        if let Ok(route) = route
            && !is_dry_run
        {
            self.open(tenant, request.request_id, route);
        }
        Answer { response, reason, model, has_prompt, is_repeat, lookup: call.lookup.into_inner() }
    }

    /// Applies the reports of a gateway. Unknown requests and events are ignored.
    pub fn report_progress(&self, request: &ReportProgressRequest) {
        for progress in &request.progress {
            let Ok(event) = Event::try_from(progress.event) else { continue };
            let is_last = matches!(event, Event::Completed | Event::Failed | Event::Cancelled);
            self.requests.report(&request.tenant_id, progress.request_id.into(), is_last, |open| {
                if let OpenRequest::Repeated(route) = open {
                    *open = self.observe(route);
                }
                if let OpenRequest::Observed(ticket) = open {
                    apply(ticket, event, progress);
                }
            });
        }
    }

    /// False if the tokenizers are so busy that other nodes should take a part of the calls.
    fn can_tokenize_more(&self, tenant: &str) -> bool {
        self.router.tokenizer().workers().admit(tenant).is_some()
    }

    /// The body of a request, with the model and the salt that replace its own. Of two equal keys in JSON, the last
    /// counts.
    fn body(&self, request: &ChooseRequest) -> RequestBody {
        let mut replacements = Vec::new();
        for (name, value) in [("model", &request.model), ("cache_salt", &request.cache_salt)] {
            if !value.is_empty() {
                replacements.push(format!(r#""{name}":{}"#, serde_json::Value::from(value.as_str())));
            }
        }
        let mut body = self.router.new_body(ClientId::of_tenant(&request.tenant_id));
        // Engines accept a byte order mark.
        let json = request.body.slice_ref(request.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&request.body));
        match json.trim_ascii_end().strip_suffix(b"}") {
            Some(fields) if !replacements.is_empty() => {
                let comma = if fields.trim_ascii() == b"{" { "" } else { "," };
                body.push(json.slice(..fields.len()));
                body.push(Bytes::from(format!("{comma}{}}}", replacements.join(","))));
            }
            _ if json.is_empty() => {}
            _ => _ = body.push(json.clone()),
        }
        body
    }

    fn observe(&self, route: &mut Route) -> OpenRequest {
        OpenRequest::Observed(Box::new(self.router.ticket(route, None, Observer::Gateway)))
    }

    fn open(&self, tenant: &str, id: u64, mut route: Route) {
        let new =
            if route.assigned.is_repeat { OpenRequest::Repeated(Box::new(route)) } else { self.observe(&mut route) };
        self.requests.open(tenant, id.into(), new, |earlier, new| {
            if let OpenRequest::Observed(_) = new
                && let OpenRequest::Observed(mut replaced) = std::mem::replace(earlier, new)
            {
                replaced.cancel();
            }
        });
    }
}

fn apply(ticket: &mut Ticket, event: Event, progress: &Progress) {
    match event {
        Event::Running => ticket.renew(),
        Event::FirstToken => ticket.first_token(),
        Event::Completed => ticket.complete(),
        Event::Failed => {
            let status = u16::try_from(progress.status).ok().filter(|status| *status >= 300);
            ticket.fail(status.unwrap_or(NO_RESPONSE));
        }
        Event::Cancelled => ticket.abandon(),
    }
    if !progress.response_id.is_empty() {
        ticket.stored_response(&progress.response_id);
    }
}

/// Ends the requests of gateways that have stopped reporting, until the frontend is dropped.
async fn end_silent_requests(requests: Weak<Tickets<OpenRequest>>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(requests) = requests.upgrade() else { return };
        requests.expire(|open, silence| match open {
            OpenRequest::Observed(ticket) if ticket.is_taken_over() => {
                ticket.leave();
                true
            }
            OpenRequest::Observed(ticket) if silence >= IDLE_LIMIT => {
                ticket.cancel();
                true
            }
            _ => silence >= IDLE_LIMIT,
        });
    }
}

fn response_of(route: &Route) -> ChooseResponse {
    let mut headers = route.headers();
    headers.retain(|(name, _)| *name != DESTINATION);
    ChooseResponse {
        engine: Some(engine(&route.replica, headers)),
        prompt_tokens: route.prompt_tokens,
        cached_tokens: route.cached_tokens,
        is_exact: !route.is_estimate && route.has_exact_length,
        ..ChooseResponse::default()
    }
}

fn engine(replica: &Replica, headers: Vec<(&'static str, String)>) -> Engine {
    let headers = headers.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    let url = replica.url.as_ref().map(ToString::to_string).unwrap_or_default();
    Engine { replica_id: replica.id.to_string(), url, headers }
}

/// A hash of the ids, URLs and ranks of replicas, in any order; 0 only if there are none.
fn engines_version(replicas: &[Arc<Replica>]) -> u64 {
    let mut version: u64 = 0;
    for replica in replicas {
        let place = replica.url.as_ref().map_or(0, |url| xxh3_64(url.host().as_bytes()) ^ u64::from(url.port()));
        let rank = replica.rank.map_or(0, |rank| u64::from(rank) + 1);
        version = version.wrapping_add(xxh3_64_with_seed(replica.id.as_bytes(), place ^ (rank << u16::BITS))).max(1);
    }
    version
}
