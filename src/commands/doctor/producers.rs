//! Finds the tenants, models and hash schemes of the index, and compares them with the flags. A producer needs neither
//! a registration nor an address.

use super::report::{Outcome, Problem};
use super::setup::{Domain, Setup};
use prefixd_index::Gate;
use prefixd_proto::admin::{ListReplicasRequest, TenantModel};
use prefixd_proto::inferencecache::registered_replica::State;
use prefixd_proto::inferencecache::{GetCacheStateRequest, LookupRouteRequest};

/// Maximum number of tenants and models that one run checks.
const MAX_DOMAINS: usize = 8;

/// Finds the domains that the flags select, and returns one result for each.
pub(super) async fn check(setup: &mut Setup) -> Vec<Result<Outcome, Problem>> {
    let all = all_names(setup).await;
    let args = &setup.args;
    let is_selected = |name: &&TenantModel| {
        args.tenant.as_ref().is_none_or(|tenant| *tenant == name.tenant)
            && args.model.as_ref().is_none_or(|model| *model == name.model)
    };
    let selected: Vec<&TenantModel> = all.iter().filter(is_selected).collect();
    let mut domains = Vec::new();
    for name in selected.iter().take(MAX_DOMAINS) {
        domains.extend(read_domain(setup, name).await);
    }
    // A further name of a model isn't listed.
    if let Some(model) = args.model.clone().filter(|_| selected.is_empty()) {
        domains.extend(read_domain(setup, &TenantModel { tenant: setup.tenant.clone(), model }).await);
    }
    let mut results: Vec<_> = domains.iter().map(|domain| check_domain(setup, domain)).collect();
    if selected.len() > MAX_DOMAINS {
        let reason =
            format!("{} more tenants and models need a run with --tenant and --model", selected.len() - MAX_DOMAINS);
        results.push(Ok(Outcome::Skipped(reason)));
    }
    // The checks of the router's engines know more about a tenant without producers.
    if domains.is_empty() && !setup.has_router() {
        results.push(without_producers(setup, &all, selected.is_empty()));
    }
    setup.domains = domains;
    results
}

/// Tenants and models with replicas. Only a node port lists them; without it, the flags name the only candidate.
async fn all_names(setup: &Setup) -> Vec<TenantModel> {
    let Some(mut admin) = setup.admin.clone() else {
        let name = |model: &String| TenantModel { tenant: setup.tenant.clone(), model: model.clone() };
        return setup.args.model.iter().map(name).collect();
    };
    let list = admin.list_replicas(ListReplicasRequest::default()).await;
    list.map(|list| list.into_inner().reported).unwrap_or_default()
}

/// Returns `None` if the index has no entries, stats or registrations under these names.
async fn read_domain(setup: &Setup, name: &TenantModel) -> Option<Domain> {
    let TenantModel { tenant, model } = name.clone();
    let (prefixes, registered, has_stats) = match setup.admin.clone() {
        Some(mut admin) => {
            let request = ListReplicasRequest { tenant: tenant.clone(), model: model.clone() };
            let list = admin.list_replicas(request).await.ok()?.into_inner();
            (list.prefixes, list.registered, !list.replicas.is_empty())
        }
        None => {
            let request = GetCacheStateRequest { tenant_id: tenant.clone(), model_id: model.clone() };
            let state = setup.client()?.cache_state(request).await.ok()?.message;
            let prefixes = state.summary.map_or(0, |summary| summary.total_prefixes.unsigned_abs());
            (prefixes, state.registered_replicas, !state.replicas.is_empty())
        }
    };
    if prefixes == 0 && registered.is_empty() && !has_stats {
        return None;
    }
    let schemes = schemes(setup, name).await;
    Some(Domain { tenant, model, prefixes, registered, schemes })
}

/// The explanation of a lookup without a hash scheme lists the schemes that have entries.
async fn schemes(setup: &Setup, name: &TenantModel) -> Vec<String> {
    let request = LookupRouteRequest {
        tenant_id: name.tenant.clone(),
        model_id: name.model.clone(),
        ..super::replicated::request_for(vec![0], 1)
    };
    let explained = setup.explain(&request).await.filter(|explained| explained.gate == Gate::EmptyHashScheme.as_str());
    explained.map(|explained| explained.known_names).unwrap_or_default()
}

fn check_domain(setup: &Setup, domain: &Domain) -> Result<Outcome, Problem> {
    let Domain { tenant, model, prefixes, registered, schemes, .. } = domain;
    let names = format!("tenant {tenant:?}, model {model:?}");
    if let Some(problem) = other_scheme(setup, domain) {
        let problem = Problem::new(format!("{names}: {}", problem.what), problem.cure);
        // The router can choose an engine without its reports.
        return if setup.has_router() { Ok(Outcome::Warning(problem)) } else { Err(problem) };
    }
    let mut text = format!("{names}: {prefixes} prefixes");
    if !schemes.is_empty() {
        text += &format!(" of the hash scheme {}", schemes.join(" and "));
    }
    let active = registered.iter().filter(|replica| replica.state() == State::Active).count();
    if !registered.is_empty() {
        text += &format!(", {active} of {} registered replicas active", registered.len());
    }
    Ok(Outcome::Ok(text))
}

/// Returns a problem if no producer of a domain reports the hash scheme in the flags.
fn other_scheme(setup: &Setup, domain: &Domain) -> Option<Problem> {
    let wanted = setup.args.hash_scheme.as_ref()?;
    if domain.schemes.is_empty() || domain.schemes.contains(wanted) {
        return None;
    }
    Some(Problem::new(
        format!("producers report the hash scheme {}, but lookups use {wanted:?}", domain.schemes.join(" and ")),
        "Use the same hash_scheme in the gateway and in the producers.",
    ))
}

/// An empty index is healthy, but names that match none of its producers are a mistake.
fn without_producers(setup: &Setup, all: &[TenantModel], is_nothing_selected: bool) -> Result<Outcome, Problem> {
    if setup.admin.is_none() && setup.args.model.is_none() {
        let reason = "only a node port lists the tenants and models: pass --tenant and --model, or --admin";
        return Ok(Outcome::Skipped(reason.to_owned()));
    }
    let flags = [("tenant", &setup.args.tenant), ("model", &setup.args.model)];
    let given: Vec<String> =
        flags.iter().filter_map(|(kind, name)| Some(format!("the {kind} {:?}", name.as_ref()?))).collect();
    if given.is_empty() {
        return Ok(Outcome::Ok("the index is empty".to_owned()));
    }
    let what = format!("no producer reports for {}", given.join(" and "));
    // With --engine, a later check finds the names under which that engine is registered.
    if all.is_empty() || !is_nothing_selected || !setup.args.engine.is_empty() {
        let cure =
            "Start `prefixd sidecar` or another producer with these names. To try the index, use `prefixd report`.";
        return Ok(Outcome::Warning(Problem::new(what, cure)));
    }
    let others: Vec<String> =
        all.iter().take(MAX_DOMAINS).map(|name| format!("{:?} with {:?}", name.tenant, name.model)).collect();
    Err(Problem::new(
        format!("{what}. Tenants and models in the index: {}", others.join(", ")),
        "Use the same names in the gateway and in the producers.",
    ))
}
