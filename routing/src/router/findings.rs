//! The problems of the router that the node's status reports.

use crate::Reason;
use crate::engines::config::DEFAULT_POOL;
use crate::engines::health::Condition;
use crate::engines::inventory::Pools;
use crate::engines::service::Service;
use crate::engines::tenant::Tenant;
use crate::finding_codes as codes;
use crate::identify::accuracy::Subject;
use crate::journal::{Errors, of_tenant};
use crate::router::{PoolDemand, Router};
use crate::tokenize::check::TokenizerState;
use prefixd_index::engine::ReplicaId;
use prefixd_net::escape::shell_word;
use prefixd_proto::finding::{Finding, Severity};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Share of the recent requests from which their problems are a finding, and the least number of requests.
const NOTABLE_SHARE: f64 = 0.25;
const MIN_REQUESTS: u64 = 10;
/// Time after a request to the default tenant for which it counts as being in use.
const IN_USE: Duration = Duration::from_secs(300);
/// Maximum number of names in one finding, and of the models or pools with a finding about their requests.
const MAX_NAMES: usize = 5;
/// Why the tokens of a node may differ from an engine's.
const MISMATCH_CAUSES: &str = "the likely causes are the engines' --chat-template or --default-chat-template-kwargs, \
    other files of the model than those in --tokenizer-models-dir, or an engine that renders chats without a template";

impl Router {
    /// Returns the current problems of the router. Those that clients notice come first.
    pub fn findings(&self) -> Vec<Finding> {
        let tenants = self.pools.tenants();
        let mut findings = self.journal.failures();
        findings.truncate(MAX_NAMES);
        findings.extend(self.demands().iter().filter_map(PoolDemand::finding).take(MAX_NAMES));
        findings.extend(self.journal.waits().into_iter().take(MAX_NAMES));
        findings.extend(tenants.iter().filter_map(|tenant| tenant.inventory.unresolved_host()));
        findings.extend(self.failing_engines());
        findings.extend(tenants.iter().flat_map(|tenant| tenant.role_problems().findings()));
        // Without settings, routing by conversations is the expected way, for which the overview has a notice.
        if self.pools.config().may_contact_engines {
            findings.extend(self.blind_requests());
        }
        for tenant in &tenants {
            let pools = tenant.pools();
            findings.extend(drained_models(&pools));
            findings.extend(bypassed_pool(&pools));
            findings.extend(refused_key(&pools, self.pools.config().separates_tenants));
            findings.extend(refused_addresses(tenant));
        }
        for ((tenant, model), state) in self.tokenizer().states() {
            if state == TokenizerState::Different {
                findings.push(different_tokenizer(&tenant, &model));
            }
        }
        findings.extend(self.differing_tokens());
        findings
    }

    /// Names the models for which the engines keep showing other tokens than this node has.
    pub(super) fn differing_tokens(&self) -> Vec<Finding> {
        let mut apis: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for Subject { tenant, model, api, has_tools, tokenizer } in self.identifier.accuracy.differing() {
            if tokenizer == self.tokenizer().digest(&model) {
                apis.entry((tenant, model))
                    .or_default()
                    .insert(format!("{api}{}", if has_tools { " with tools" } else { "" }));
            }
        }
        let finding = |((tenant, model), apis): (_, BTreeSet<String>)| {
            let problem = format!(
                "the engines of {model} in the tenant {tenant} compute other tokens than prefixd for requests to the API \
                 {}, so these conversations stay on their engines, and their predictions are estimates",
                some_of(apis.into_iter().collect())
            );
            let fix = format!("{MISMATCH_CAUSES}; also check that gateways don't change the body after Choose");
            tokenizer_mismatch(problem, fix)
        };
        apis.into_iter().take(MAX_NAMES).map(finding).collect()
    }

    /// Returns the replicas that have recently served requests, although their sidecars have stopped.
    pub fn replicas_without_sidecars(&self) -> Vec<ReplicaId> {
        let now_us = self.index().now_us;
        let mut ids = Vec::new();
        for tenant in self.pools.tenants() {
            let pools = tenant.pools();
            let replicas = pools.registered.iter().chain(&pools.for_gateways);
            for replica in replicas.filter(|replica| replica.serves_without_sidecar(now_us)) {
                let model = replica.model_name().map(ToString::to_string).unwrap_or_default();
                ids.push(ReplicaId { tenant: tenant.name.to_string(), model, replica: replica.id.to_string() });
            }
        }
        ids
    }

    /// Returns the default tenant if it receives requests, but has no registered engine.
    pub fn default_tenant_without_producers(&self) -> Option<String> {
        let tenant = self.pools.tenants().into_iter().find(|tenant| tenant.is_default_tenant())?;
        let is_in_use = tenant.used_at.lock().is_some_and(|at| at.elapsed() < IN_USE);
        let pools = tenant.pools();
        (is_in_use && pools.registered.is_empty() && pools.for_gateways.is_empty()).then(|| tenant.name.to_string())
    }

    /// Names the engines that fail, unless they seem to have been shut down: their sidecars have gone too.
    fn failing_engines(&self) -> Option<Finding> {
        let mut failing = BTreeSet::new();
        for tenant in self.pools.tenants() {
            let pools = tenant.pools();
            let reporting = pools.registered.iter().chain(&pools.for_gateways);
            let reporting = reporting.filter(|replica| replica.is_expected_to_work() && !replica.is_gone);
            let listed = pools.defined.values().flatten().filter(|replica| replica.engine.is_listed());
            for replica in reporting.chain(listed).filter(|replica| replica.engine.service() == Service::Active) {
                let (Some(problem), errors) = self.problem_of(&tenant.name, replica) else { continue };
                let count = match errors {
                    Errors { in_a_row: 0, .. } => String::new(),
                    Errors { in_a_row, total, .. } => format!(" (its last {in_a_row}, and {total} in all)"),
                };
                let count = if Some(problem) == Condition::Ejected.problem() { &count } else { "" };
                failing.insert(format!("{}{} {problem}{count}", replica.name(), of_tenant(Some(&tenant.name))));
            }
        }
        if failing.is_empty() {
            return None;
        }
        let problem = format!("the engine {}", some_of(failing.into_iter().collect()));
        let may_contact_engines = self.pools.config().may_contact_engines;
        let fix = if may_contact_engines { "check it, and this node's connection to it" } else { "see its log" };
        Some(Finding::new(Severity::Degraded, codes::ENGINES_UNHEALTHY, problem, fix))
    }

    fn blind_requests(&self) -> Option<Finding> {
        let counts = self.recent.lock().counts();
        // Listed engines work without events, and every first turn then has this reason.
        let has_listed_engines = self.pools.tenants().iter().any(|tenant| !tenant.pools().defined.is_empty());
        // A simple policy would use neither reports nor token ids.
        let is_cache_ignored = self.admission().has_only_simple_policies();
        let is_expected = |reason| match reason {
            Reason::NoCacheReports => has_listed_engines || is_cache_ignored,
            Reason::UnknownTokens => is_cache_ignored,
            _ => false,
        };
        let with_problem = || {
            let unexpected = Reason::ALL.into_iter().zip(counts).filter(|(reason, _)| !is_expected(*reason));
            unexpected.filter_map(|(reason, count)| Some((count, reason.problem()?, reason)))
        };
        let total: u64 = counts.iter().sum();
        let blind: u64 = with_problem().map(|(count, ..)| count).sum();
        if total < MIN_REQUESTS || (blind as f64) < total as f64 * NOTABLE_SHARE {
            return None;
        }
        let (_, (what, fix), reason) = with_problem().max_by_key(|(count, ..)| *count)?;
        let problem = format!(
            "{blind} of the last {total} requests were not routed by their cache, most for the reason {} ({what})",
            reason.as_str()
        );
        Some(Finding::new(Severity::Degraded, codes::BLIND_ROUTING, problem, fix))
    }
}

/// Reports the models whose engines the operator has all drained.
pub(crate) fn drained_models(pools: &Pools) -> Option<Finding> {
    let mut drained = BTreeSet::new();
    let mut served = BTreeSet::new();
    for (pool, replica) in pools.members() {
        let models = if replica.engine.service() == Service::Active { &mut served } else { &mut drained };
        models.extend(replica.base_model().map(|model| format!("{model} in the pool {pool}")));
    }
    let models: Vec<String> = drained.difference(&served).cloned().collect();
    if models.is_empty() {
        return None;
    }
    let problem = format!("all engines of {} are drained, so its requests fail after the deadline", some_of(models));
    let fix = "use `prefixd ctl engine undrain` or `prefixd ctl engine add`";
    Some(Finding::new(Severity::Degraded, codes::ENGINES_DRAINED, problem, fix))
}

/// Reports an engine that refuses the operator's key. If clients have tokens, their requests have no other key.
fn refused_key(pools: &Pools, have_clients_tokens: bool) -> Option<Finding> {
    let mut engines: Vec<_> = pools.all().map(|replica| &replica.engine).filter(|engine| engine.is_listed()).collect();
    engines.sort_by_key(|engine| !engine.has_previous_key());
    for engine in engines {
        if engine.has_previous_key() {
            let problem = format!(
                "the engine {} hasn't accepted the new key in --engine-key-file, and still gets the previous key",
                engine.id
            );
            let fix = "restart the engine with the new key";
            return Some(Finding::new(Severity::Degraded, codes::ENGINE_KEY_PENDING, problem, fix));
        }
        if engine.needs_key() && (engine.key().is_some() || have_clients_tokens) {
            let problem = format!("the engine {} needs another key", engine.id);
            let fix = "check --engine-key-file";
            return Some(Finding::new(Severity::Degraded, codes::ENGINE_KEY_REFUSED, problem, fix));
        }
    }
    None
}

/// Reports that added engines alone form the default pool, and so take the requests of a pool in the settings.
fn bypassed_pool(pools: &Pools) -> Option<Finding> {
    let default_pool = pools.defined.get(DEFAULT_POOL).filter(|_| !pools.configured.contains(DEFAULT_POOL))?;
    let added = default_pool.iter().filter(|replica| pools.is_listed_in(DEFAULT_POOL, replica));
    let models: BTreeSet<String> = added.filter_map(|replica| replica.base_model()).collect();
    let mut configured = pools.members().filter(|(pool, _)| pools.configured.contains(pool));
    let (pool, _) =
        configured.find(|(_, replica)| replica.base_model().is_some_and(|model| models.contains(&model)))?;
    let problem = format!("the added engines of the default pool get the requests for the model of the pool {pool}");
    let fix = format!("remove them, and add them again with --pool {}", shell_word(pool));
    Some(Finding::new(Severity::Degraded, codes::POOL_BYPASSED, problem, fix))
}

fn refused_addresses(tenant: &Tenant) -> Option<Finding> {
    let reasons = tenant.inventory.refused.lock().clone();
    if reasons.is_empty() {
        return None;
    }
    let problem = format!(
        "the tenant {} has registered addresses that receive no requests, because {}",
        tenant.name,
        some_of(reasons)
    );
    Some(Finding::new(Severity::Degraded, codes::ADDRESS_REFUSED, problem, "check its sidecars' --address"))
}

fn different_tokenizer(tenant: &str, model: &str) -> Finding {
    let problem = format!(
        "the tokenizer of {model} in --tokenizer-models-dir produces different token ids than the engine of the \
         tenant {tenant}, which tokenizes the prompts instead"
    );
    tokenizer_mismatch(problem, MISMATCH_CAUSES.to_owned())
}

fn tokenizer_mismatch(problem: String, fix: String) -> Finding {
    Finding::new(Severity::Degraded, codes::TOKENIZER_MISMATCH, problem, fix)
}

fn some_of(names: Vec<String>) -> String {
    let more = names.len().saturating_sub(MAX_NAMES);
    let shown = names[..names.len() - more].join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}
