//! The router's part of GET /overview: the requests of clients, the health of engines, and comparisons of policies.

use parking_lot::Mutex;
use prefixd_index::Gate;
use prefixd_routing::Reason;
use prefixd_routing::hit_counts::HitCounts;
use prefixd_routing::journal::comparison::Report;
use prefixd_routing::journal::{RECENT, RequestRecord, Summary};
use prefixd_routing::metrics::TokenKind;
use prefixd_routing::router::{EngineProblem, Router};
use prefixd_server::advice::lookup::gate_label;
use prefixd_server::metrics::traffic::{LastHour, TrafficHistory, TrafficTotals};
use prefixd_server::overview::events::{EVENT_INTERVAL, Event, EventLog};
use prefixd_server::overview::{Overview, Window};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Number of the latest requests in an overview.
const LATEST_REQUESTS: usize = 20;

/// JSON document of GET /overview on a node with a router. The document of another node parses with empty fields.
#[derive(Debug, Serialize, Deserialize)]
pub struct RouterOverview {
    /// The fields that every node has.
    #[serde(flatten)]
    pub index: Overview,
    /// Requests of all nodes within the window.
    #[serde(default)]
    pub requests: Summary,
    /// The requests that waited longest, the slowest first.
    #[serde(default)]
    pub slowest: Vec<ExplainedRequest>,
    /// The latest requests, the newest first.
    #[serde(default)]
    pub latest: Vec<ExplainedRequest>,
    /// The latest failed requests within the window, the newest first.
    #[serde(default)]
    pub failed: Vec<ExplainedRequest>,
    /// The latest comparison of policies.
    pub comparison: Option<Report>,
}

/// A request, with the reason for the time that it took.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExplainedRequest {
    /// The fields of the access log, and the candidates.
    #[serde(flatten)]
    pub record: Arc<RequestRecord>,
    /// See [`RequestRecord::explanation`].
    pub explanation: String,
}

impl From<Arc<RequestRecord>> for ExplainedRequest {
    fn from(record: Arc<RequestRecord>) -> Self {
        Self { explanation: record.explanation(), record }
    }
}

impl RouterOverview {
    /// Adds what the router knows to the overview of the index service.
    pub(crate) fn new(mut index: Overview, router: &Router, history: &History, window: Window) -> Self {
        history.add_recorded_predictions(router, &mut index);
        history.events.lock().merge_into(&mut index.events);
        let mut requests = router.journal().summary(match window {
            Window::Recent => RECENT,
            Window::Hour => Duration::from_hours(1),
        });
        let totals: BTreeMap<_, _> =
            requests.engines.iter().map(|row| ((row.tenant.as_deref(), &*row.name), row.totals)).collect();
        for row in &mut index.engines {
            let Some(id) = row.engine.as_deref() else { continue };
            let Some(totals) =
                [&*row.replica, id].into_iter().find_map(|name| totals.get(&(Some(&*row.tenant), name)).copied())
            else {
                continue;
            };
            row.requests = Some(totals.requests);
            row.errors = Some(totals.errors);
        }
        Self {
            index,
            slowest: requests.slowest.drain(..).map(ExplainedRequest::from).collect(),
            failed: requests.failed.drain(..).map(ExplainedRequest::from).collect(),
            latest: router.journal().latest(LATEST_REQUESTS).into_iter().map(ExplainedRequest::from).collect(),
            comparison: router.comparison(),
            requests,
        }
    }
}

/// The router's traffic of the last hour, and the recent changes in the health of its engines.
#[derive(Default)]
pub(crate) struct History {
    traffic: TrafficHistory,
    /// The predictions of the journal, which has the requests of all nodes, also of those that have stopped.
    recorded: TrafficHistory,
    events: Mutex<EventLog>,
}

/// The problem of each engine, by tenant and name.
type EngineProblems = BTreeMap<[Arc<str>; 2], &'static str>;

impl History {
    /// Returns the router's traffic on this node.
    pub(crate) fn last_hour(&self, router: &Router) -> LastHour {
        self.traffic.last_hour(traffic_totals(router))
    }

    fn add_recorded_predictions(&self, router: &Router, index: &mut Overview) {
        let recorded = self.recorded.last_hour(totals_of(router.journal().predictions()));
        // Its rates are no lookups.
        index.traffic.add(&LastHour { lookups_per_s: Vec::new(), reports_per_s: Vec::new(), ..recorded });
        index.hit_rates.set_prediction(&index.traffic.asked, &index.traffic.matched, index.traffic.estimated);
    }

    /// Observes the router, also while nobody asks for an overview. It never ends.
    pub(crate) async fn record(self: Arc<Self>, router: Arc<Router>) {
        let observe_engines = async {
            let mut problems = EngineProblems::new();
            loop {
                tokio::time::sleep(EVENT_INTERVAL).await;
                problems = self.record_changes(&router, &problems);
            }
        };
        tokio::join!(
            observe_engines,
            self.traffic.keep_recording(|| traffic_totals(&router)),
            self.recorded.keep_recording(|| totals_of(router.journal().predictions())),
        );
    }

    /// Adds an event for each engine whose problem differs from `before`, and returns the current problems.
    fn record_changes(&self, router: &Router, before: &EngineProblems) -> EngineProblems {
        let time_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut problems = EngineProblems::new();
        let mut seen = BTreeSet::new();
        for EngineProblem { tenant, name: id, problem, is_unproven } in router.engine_problems() {
            let key = [tenant, Arc::clone(&id)];
            if !seen.insert(key.clone()) {
                continue;
            }
            let earlier = before.get(&key).copied();
            let problem = problem.or(earlier.filter(|_| is_unproven));
            if problem != earlier {
                let text = match problem {
                    Some(problem) => format!("Engine {id} was ejected: it {problem}."),
                    None => format!("Engine {id} works again."),
                };
                self.events.lock().push(Event { time_s, text, is_problem: problem.is_some() });
            }
            if let Some(problem) = problem {
                problems.insert(key, problem);
            }
        }
        problems
    }
}

fn totals_of(predictions: HitCounts) -> TrafficTotals {
    TrafficTotals {
        asked_tokens: predictions.asked as u64,
        matched_tokens: predictions.predicted as u64,
        estimated_tokens: predictions.estimated as u64,
        ..TrafficTotals::default()
    }
}

/// Counts this node's requests since the start, and the tokens of those that have no record.
fn traffic_totals(router: &Router) -> TrafficTotals {
    let metrics = router.metrics();
    let mut totals = TrafficTotals {
        engine_queried_tokens: metrics.prompt_tokens(TokenKind::Queried).get(),
        engine_found_tokens: metrics.prompt_tokens(TokenKind::Found).get(),
        ..totals_of(router.unrecorded_predictions())
    };
    for reason in Reason::ALL {
        let count = metrics.requests(reason).get();
        totals.lookups += count;
        if let Some(label) = without_hint(reason) {
            *totals.without_hint.entry(label).or_default() += count;
        }
    }
    totals
}

/// Says why no engine was chosen for its cache; `None` if one was.
fn without_hint(reason: Reason) -> Option<&'static str> {
    Some(match reason {
        Reason::CachedPrefix | Reason::Conversation => return None,
        Reason::StoredResponse => "The request refers to a stored response",
        Reason::UnknownTokens => "The request began a conversation, and had no tokens",
        Reason::NoPrompt => "The request has no prompt",
        reason => reason.problem().map_or(gate_label(Gate::NoMatch), |(what, _)| what),
    })
}
