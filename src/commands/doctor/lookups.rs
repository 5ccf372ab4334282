//! Looks up a prompt that an engine has cached, and explains why there is no hint. An explanation names a *gate*:
//! the first condition for a hint that the lookup has failed.

use super::report::{Outcome, Problem};
use super::setup::{Engine, Setup};
use prefixd_client::HashChain;
use prefixd_index::Gate;
use prefixd_proto::admin::{ExplainRouteRequest, ExplainRouteResponse};
use prefixd_proto::inferencecache::{LookupRouteRequest, ReplicaScore};
use prefixd_server::advice::lookup::advice;
use std::time::{Duration, Instant};

/// Time in which the index must know what an engine has cached.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// With the default policy, the lookup API returns no hint for a shorter prompt.
const MIN_PROMPT_TOKENS: usize = 64;
const PREFIX_MATCH: &str = "PREFIX_MATCH";

/// Looks up a prompt that an engine has cached, according to its events.
pub(crate) async fn check(setup: &Setup) -> Result<Outcome, Problem> {
    match setup.engines.iter().max_by_key(|engine| engine.prompt.len()) {
        Some(engine) if engine.prompt.len() >= MIN_PROMPT_TOKENS => {
            setup.wait_for_match(engine, &engine.prompt).await.map(Outcome::Ok)
        }
        Some(engine) if !engine.prompt.is_empty() => Ok(Outcome::Skipped(format!(
            "no cached prompt has {MIN_PROMPT_TOKENS} tokens: send a longer request, or add --send-request"
        ))),
        None => Ok(Outcome::Skipped("no engine with events is known".to_owned())),
        Some(_) => Ok(Outcome::Skipped(
            "no cached prompt is known: send requests to the engines, or add --send-request".to_owned(),
        )),
    }
}

impl Setup {
    /// Looks up a prompt that an engine has cached, until the index knows it. Describes the match.
    pub(super) async fn wait_for_match(&self, engine: &Engine, tokens: &[u32]) -> Result<String, Problem> {
        let mut request = self.lookup_request();
        if let Some(replica) = engine.replicas.first() {
            request.hash_scheme.clone_from(&replica.hash_scheme);
        }
        match self.args.block_tokens {
            Some(size) => HashChain::from_tokens(tokens, size.into()).set_input(&mut request),
            None => request.token_ids = tokens.to_vec(),
        }
        let began = Instant::now();
        loop {
            // Explanations are preferred, because they aren't counted in the metrics.
            let explained = self.explain(&request).await;
            let (reason, scores) = match &explained {
                Some(explained) => (explained.reason_code.clone(), explained.recommended.clone()),
                None => self.look_up(&request).await?,
            };
            if reason == PREFIX_MATCH {
                return Ok(describe_match(engine, tokens, &scores));
            }
            let mut replicas = explained.iter().flat_map(|explained| &explained.replicas);
            let is_known = replicas.any(|replica| replica.end == "complete");
            if is_equal_match(explained.as_ref()) {
                return Ok(format!(
                    "all engines have cached the same prefix of a prompt of {} tokens, so none is preferred",
                    tokens.len()
                ));
            }
            let may_change = explained.as_ref().is_none_or(|explained| is_transient(&explained.gate));
            if is_known || !may_change || began.elapsed() > REPORT_TIMEOUT {
                return Err(self.diagnose_miss(&request, &reason, explained).await);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the reason code and the scores of a lookup over gRPC.
    async fn look_up(&self, request: &LookupRouteRequest) -> Result<(String, Vec<ReplicaScore>), Problem> {
        let Some(client) = self.client() else { return Ok((String::new(), Vec::new())) };
        match client.lookup(request.clone()).await {
            Ok(response) => Ok((response.message.reason_code, response.message.replica_scores)),
            Err(error) => Err(Problem::new(error.to_string(), "Run the command again.")),
        }
    }

    /// Explanation of a lookup; `None` if no node port answers.
    pub(super) async fn explain(&self, request: &LookupRouteRequest) -> Option<ExplainRouteResponse> {
        let request = ExplainRouteRequest { lookup: Some(request.clone()) };
        Some(self.admin.clone()?.explain_route(request).await.ok()?.into_inner())
    }

    async fn diagnose_miss(
        &self,
        request: &LookupRouteRequest,
        reason: &str,
        explained: Option<ExplainRouteResponse>,
    ) -> Problem {
        let what = format!("an engine has a prompt cached, but its lookup returns {reason}");
        let Some(explained) = explained else {
            return Problem::new(what, "Pass the address of a node port with --admin to see the reason.");
        };
        let what = format!("{what} (gate: {})", explained.gate);
        let summary = self.cache_state(&self.model).await.ok().and_then(|state| state.summary);
        let is_empty = summary.is_some_and(|summary| summary.total_prefixes == 0);
        if is_empty && is_transient(&explained.gate) && explained.full_quota.is_none() {
            return Problem::new(
                format!("{what}, because its sidecar has reported no prefixes"),
                "Check the sidecar's --events and --replay. With --http, its metrics count dropped blocks by reason: \
                 see docs/sidecar-metrics.md.",
            );
        }
        Problem::new(what, advice(request, &explained))
    }
}

fn describe_match(engine: &Engine, tokens: &[u32], scores: &[ReplicaScore]) -> String {
    let is_engine = |id: &str| engine.replicas.iter().any(|replica| replica.replica_id == id);
    let score = scores.iter().find(|score| is_engine(&score.replica_id)).or(scores.first());
    let (replica, matched) = score.map_or(("no engine", 0), |score| (score.replica_id.as_str(), score.matched_tokens));
    format!("{replica} is recommended for a prompt of {} tokens, of which it has {matched}", tokens.len())
}

/// True if there is no hint because all engines hold the prompt equally well.
pub(super) fn is_equal_match(explained: Option<&ExplainRouteResponse>) -> bool {
    let is_equal = |explained: &&ExplainRouteResponse| explained.gate == Gate::RoutingFloor.as_str();
    let best = explained.filter(is_equal).and_then(|explained| explained.replicas.first());
    best.is_some_and(|best| best.distinguishing_power == 0.0)
}

/// True if a gate can refuse a lookup because the index doesn't know yet what an engine has just cached.
fn is_transient(gate: &str) -> bool {
    let gates = [
        Gate::EmptyIndex,
        Gate::UnknownTenant,
        Gate::UnknownModel,
        Gate::UnknownHashScheme,
        Gate::NoMatch,
        Gate::MinimumMatchedTokens,
        Gate::Timeout,
    ];
    gates.iter().any(|transient| transient.as_str() == gate)
}
