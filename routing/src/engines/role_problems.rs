//! Finds the setups for separate prefill and decode that can't work. See docs/separate-prefill.md.

use crate::engines::config::EngineConfig;
use crate::engines::engine::features::PrefillProblem;
use crate::engines::health::Condition;
use crate::engines::inventory::Pools;
use crate::engines::pool::Replica;
use crate::engines::service::Service;
use crate::finding_codes as codes;
use crate::pick::Role;
use prefixd_kinds::description::Phase;
use prefixd_kinds::settings::Connector;
use prefixd_proto::finding::{Finding, Severity};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

const NO_DECODE_ENGINE: PrefillProblem = PrefillProblem {
    what: "has the role prefill, but its pool has no decode engine for its model",
    fix: "give an engine the role decode",
};
const NO_ROLE: PrefillProblem = PrefillProblem {
    what: "has NixlConnector but no role, so it transfers nothing",
    fix: "list it as prefill=URL or decode=URL in --engines, or as both=URL if that is intended",
};
const UNSUPPORTED_KIND: PrefillProblem = PrefillProblem {
    what: "has a role, but the proxy separates prefill and decode only for vLLM, and for SGLang with \
           --disaggregation-mode",
    fix: "remove the role",
};
const ONE_PHASE_ONLY: PrefillProblem = PrefillProblem {
    what: "runs in a disaggregation mode, and refuses requests without an engine for the other phase",
    fix: "add such an engine to its pool, and give each the role of its mode",
};
const UNKNOWN_LABEL: PrefillProblem = PrefillProblem {
    what: "is a pod with an unknown role, which is ignored",
    fix: "label it prefill, decode or both, or exclude it from the pool",
};

/// The frontends through which a tenant's requests have arrived.
#[derive(Default)]
pub(crate) struct UsedFrontends {
    proxy: AtomicBool,
    gateway: AtomicBool,
}

impl UsedFrontends {
    /// Records a request. Only the first one writes to the shared memory.
    pub(crate) fn record(&self, is_proxied: bool) {
        let is_used = if is_proxied { &self.proxy } else { &self.gateway };
        if !is_used.load(Ordering::Relaxed) {
            is_used.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn has_gateways(&self) -> bool {
        self.gateway.load(Ordering::Relaxed)
    }

    fn has_only_gateways(&self) -> bool {
        self.has_gateways() && !self.proxy.load(Ordering::Relaxed)
    }
}

/// Ids of engines, by their problem.
#[derive(Default)]
pub(crate) struct RoleProblems(BTreeMap<PrefillProblem, BTreeSet<String>>);

impl RoleProblems {
    /// Examines the pools of a tenant. Behind a gateway, another program runs the steps, and may support more engines.
    pub(super) fn find(pools: &Pools, config: &EngineConfig, frontends: &UsedFrontends) -> Self {
        let is_proxied = config.has_proxy && !frontends.has_only_gateways();
        let active: Vec<_> = pools.members().filter(|(_, one)| one.engine.service() == Service::Active).collect();
        let mut with_decode = HashSet::new();
        let mut with_prefill = HashSet::new();
        for (pool, replica) in &active {
            let models = if replica.role == Role::Decode { &mut with_decode } else { &mut with_prefill };
            models.insert((*pool, replica.base_model()));
        }
        let mut problems = Self::default();
        for (pool, replica) in active.into_iter().filter(|(_, one)| one.engine.condition() == Condition::Healthy) {
            let model = (pool, replica.base_model());
            let has_decode = with_decode.contains(&model);
            let may_have_decode = has_decode || with_decode.contains(&(pool, None));
            let id = &replica.engine.id;
            if replica.role == Role::Prefill && !may_have_decode {
                problems.add(NO_DECODE_ENGINE, id);
            }
            let has_role = replica.role != Role::Both || pools.roles.contains(id);
            if !has_role && !may_have_decode && replica.engine.features().settings.connector == Connector::Nixl {
                problems.add(NO_ROLE, id);
            }
            if is_proxied && let Some(problem) = proxy_problem(replica, has_decode && with_prefill.contains(&model)) {
                problems.add(problem, id);
            }
        }
        for pod in config.pods.load().values().flatten().filter(|pod| pod.role_label.is_some()) {
            let id = pod.address.to_string();
            if pools.configured_engines.contains(id.as_str()) && !pools.roles.contains(&id) {
                problems.add(UNKNOWN_LABEL, &id);
            }
        }
        problems
    }

    /// One finding for each problem.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        self.0.iter().map(|(problem, engines)| finding(problem, engines)).collect()
    }

    fn add(&mut self, problem: PrefillProblem, engine: &str) {
        self.0.entry(problem).or_default().insert(engine.to_owned());
    }
}

/// Why the proxy can't use a replica as its role says. `is_separated` is true if its model has engines for both steps.
fn proxy_problem(replica: &Replica, is_separated: bool) -> Option<PrefillProblem> {
    let engine = &replica.engine;
    let is_supported = engine.kind().profile().supports_separate_prefill;
    let phase = engine.features().settings.phase;
    if let Some(phase) = phase {
        let has_role_of_mode =
            matches!((phase, replica.role), (Phase::Prefill, Role::Prefill) | (Phase::Decode, Role::Decode));
        return (!is_separated || !has_role_of_mode).then_some(ONE_PHASE_ONLY);
    }
    if !is_separated {
        return None;
    }
    if !is_supported {
        return (replica.role != Role::Both).then_some(UNSUPPORTED_KIND);
    }
    engine.features().transfer_problem()
}

fn finding(problem: &PrefillProblem, engines: &BTreeSet<String>) -> Finding {
    let mut subject = engines.first().cloned().unwrap_or_default();
    if engines.len() > 1 {
        subject += &format!(" (and {} more)", engines.len() - 1);
    }
    let text = format!("separate prefill: the engine {subject} {}", problem.what);
    Finding::new(Severity::Degraded, codes::SEPARATE_PREFILL_BROKEN, text, problem.fix)
}

/// For each current problem, the number of examinations in a row that have found it.
#[derive(Default)]
pub(super) struct ProblemLog(BTreeMap<PrefillProblem, u32>);

impl ProblemLog {
    /// Logs each problem once, when it is found for the second time. Engines are discovered one after the other.
    pub(super) fn update(&mut self, tenant: &str, problems: &RoleProblems) {
        self.0.retain(|problem, _| problems.0.contains_key(problem));
        for (problem, engines) in &problems.0 {
            let count = self.0.entry(*problem).or_default();
            *count = count.saturating_add(1);
            if *count == 2 {
                tracing::warn!(tenant, "{}", finding(problem, engines));
            }
        }
    }
}
