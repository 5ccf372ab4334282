//! Finds the policy for a request, and starts and stops comparisons of policies.

use crate::engines::config::DEFAULT_POOL;
use crate::journal::comparison::{Plan, Report};
use crate::journal::now_us;
use crate::pick::{Policy, SessionHashes};
use crate::request::prompt::{Checkpoint, SectionKind};
use crate::router::Router;
use crate::router::resolve::Resolved;
use prefixd_proto::admin::PoolPolicy;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Number of a chat's last messages among which the end of its previous turn is searched.
const SEARCHED_MESSAGES: usize = 512;
/// Maximum number of pools whose policy is in the status.
const MAX_LISTED_POOLS: usize = 100;

/// A request of `prefixd ctl compare`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ComparisonCommand {
    /// Starts a comparison.
    Start {
        /// The policy with which prefixd's routing is compared.
        baseline: Policy,
        /// A pool of the default tenant; `None` for its default pool or its only pool.
        pool: Option<String>,
        /// Total time.
        duration: Duration,
        /// Time for which one policy routes.
        period: Duration,
    },
    /// Changes nothing.
    Show,
    /// Ends the running comparison.
    Stop,
}

impl Router {
    /// Runs a command on all nodes, and returns the report of the latest comparison.
    ///
    /// # Errors
    /// The arguments are invalid, a comparison is running already, or none has run.
    pub fn compare(&self, command: ComparisonCommand) -> Result<Report, String> {
        let comparisons = self.journal.comparisons();
        match command {
            ComparisonCommand::Start { baseline, pool, duration, period } => {
                let tenant = &self.pools.config().default_tenant;
                let plan = Plan::new(tenant, &self.compared_pool(pool)?, baseline, now_us(), duration, period)?;
                comparisons.start(plan, &self.journal.latest(usize::MAX))?;
            }
            ComparisonCommand::Show => {}
            ComparisonCommand::Stop => comparisons.stop(now_us()),
        }
        self.comparison().ok_or_else(|| "this node knows no comparison: start one with --with POLICY".to_owned())
    }

    /// The report of the latest comparison.
    pub fn comparison(&self) -> Option<Report> {
        self.journal.comparisons().report(now_us())
    }

    fn compared_pool(&self, given: Option<String>) -> Result<String, String> {
        let pools = self.pools.default_tenant().pools();
        let names = Vec::from_iter(pools.members().map(|(name, _)| name).collect::<BTreeSet<_>>());
        let implied = if let [only] = names.as_slice() { only } else { DEFAULT_POOL };
        let name = given.unwrap_or_else(|| implied.to_owned());
        // The default pool may consist of the subsets that gateways send.
        if names.contains(&name.as_str()) || names.is_empty() && name == DEFAULT_POOL {
            return Ok(name);
        }
        Err(format!("the pool {name} has no engines; the pools for --pool are: {}", names.join(", ")))
    }

    /// The policy that each pool with engines uses now, by the name of the pool.
    pub fn pool_policies(&self) -> Vec<PoolPolicy> {
        let mut names: BTreeSet<String> = BTreeSet::new();
        for tenant in self.pools.tenants() {
            let pools = tenant.pools();
            let of_tenant: BTreeSet<&str> = pools.members().map(|(name, _)| name).collect();
            names.extend(of_tenant.into_iter().map(str::to_owned));
        }
        // The default pool may consist of the subsets that gateways send.
        if names.is_empty() {
            names.insert(DEFAULT_POOL.to_owned());
        }
        let plan = self.journal.comparisons().plan();
        let mut policies = Vec::new();
        for pool in names.into_iter().take(MAX_LISTED_POOLS) {
            let compared = plan.as_ref().filter(|plan| plan.pool == pool).and_then(|plan| plan.policy_at(now_us()));
            let policy = compared.unwrap_or_else(|| self.admission().policy_of(&pool));
            policies.push(PoolPolicy { pool, policy: policy.as_str().to_owned(), is_compared: compared.is_some() });
        }
        policies
    }

    /// The policy that applies to a request now.
    pub(super) fn policy(&self, resolved: &Resolved<'_>) -> Policy {
        let compared = self.plan_for(resolved).and_then(|plan| plan.policy_at(now_us()));
        compared.unwrap_or_else(|| self.admission().policy_of(resolved.pool_name()))
    }

    /// True if sticky sessions need the engine of a request. A session then doesn't move when a period begins.
    pub(super) fn may_be_sticky(&self, resolved: &Resolved<'_>) -> bool {
        let is_compared = self.plan_for(resolved).is_some_and(|plan| plan.baseline == Policy::Sticky);
        is_compared || self.admission().policy_of(resolved.pool_name()) == Policy::Sticky
    }

    /// The comparison that a request is part of. Harm to a request without a record would go unnoticed.
    fn plan_for(&self, resolved: &Resolved<'_>) -> Option<Arc<Plan>> {
        let plan = self.journal.comparisons().plan()?;
        let is_in_pool = *resolved.tenant.name == *plan.tenant && resolved.pool_name() == plan.pool;
        (is_in_pool && resolved.request.wants.notes.is_some() && now_us() < plan.end_us).then_some(plan)
    }
}

/// Hashes the session of a request for [`Policy::Sticky`]. `pool` is the hash of the pool and the model, for each
/// of which a session has its own engine.
///
/// Without a session header, a chat continues the longest earlier chat that it extends by a turn. A common beginning
/// isn't enough, because independent prompts may begin with the same examples.
pub(super) fn session_hashes(resolved: &Resolved<'_>, pool: u64) -> SessionHashes {
    if let Some(header) = resolved.request.client.session {
        return named_session(resolved, header ^ pool);
    }
    let Some(sequence) = resolved.prompt.as_ref().and_then(|prompt| prompt.sequences.first()) else {
        return SessionHashes::default();
    };
    let digests = &sequence.digests;
    let hash = |at: &Checkpoint| at.digest as u64 ^ pool;
    let since_question = digests.chain.iter().skip_while(|at| at.digest != digests.conversation);
    let mut message_ends: Vec<u64> = since_question.filter(|at| at.messages.is_some()).map(hash).collect();
    let current = message_ends.pop().unwrap_or(0);
    let history = message_ends.pop().unwrap_or(0);
    let earlier = message_ends.into_iter().rev().take(SEARCHED_MESSAGES).collect();
    SessionHashes { current, history, earlier, fallback: 0 }
}

/// The session of a request with a session header, whose hash is `name`.
///
/// Subagents send their parent's header, so a chat with tools is also identified by its *task*: the user's messages
/// before the first answer. A later turn with an unknown task has had its beginning rewritten, and follows the
/// session's latest agent.
fn named_session(resolved: &Resolved<'_>, name: u64) -> SessionHashes {
    let prompt = resolved.prompt.as_deref();
    let agent_prompt = prompt.filter(|prompt| prompt.conversation().is_some_and(|chat| chat.tools.is_some()));
    let Some(sequence) = agent_prompt.and_then(|prompt| prompt.sequences.first()) else {
        return SessionHashes::named(name);
    };
    let mut task = name;
    let mut is_first_turn = true;
    for section in sequence.digests.sections.iter() {
        match section.kind {
            SectionKind::User => task = xxh3_64_with_seed(&section.hash.to_le_bytes(), task),
            SectionKind::Assistant | SectionKind::AssistantWithReasoning => {
                is_first_turn = false;
                break;
            }
            _ => {}
        }
    }
    // The hash differs from `name`, so that agents don't move the session's requests without tools.
    let latest_agent = !name;
    let fallback = if is_first_turn { task } else { latest_agent };
    SessionHashes { current: task, history: latest_agent, earlier: vec![task], fallback }
}
