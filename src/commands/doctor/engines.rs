//! Checks of the engines: their events, their registration by a sidecar, and the names and block sizes in it.

use super::engine_settings::{Effect, Fault, Inspection, inspect};
use super::report::{Outcome, Problem};
use super::setup::{Engine, Setup};
use super::sidecar::{NAME_THE_ADDRESS, NO_ADDRESS, means_own_machine};
use futures::StreamExt;
use prefixd_kinds::description::Description;
use prefixd_net::BaseUrl;
use prefixd_net::escape::shell_word;
use prefixd_proto::admin::{ListReplicasRequest, TenantModel};
use prefixd_proto::engines::id_without_rank;
use prefixd_proto::inferencecache::RegisteredReplica;
use prefixd_proto::inferencecache::registered_replica::State;
use prefixd_raft::producer_names;
use prefixd_sidecar::discovery::discover;
use prefixd_sidecar::engine_http::EngineApi;
use prefixd_sidecar::{EngineSettings, InPool, default_replica_id};
use std::collections::BTreeSet;

/// Number of names that a message lists.
const SHOWN_NAMES: usize = 5;
/// Engines that are asked at a time.
const CONCURRENT_ENGINES: usize = 16;
/// Reason to skip the checks of engines.
const NOT_REGISTERED: &str = "no node or sidecar subscribes to an engine's events";
/// Advice for a registered address at which no engine answers, on a cluster that doesn't need the address.
const UNINSPECTED_HINT: &str = "The index doesn't use the addresses that producers register, but gateways may. Check \
    that they can reach the engine.";
/// Advice for a tenant without engines, whose requests to the proxy may nevertheless succeed.
const SHARED_ENGINES_HINT: &str = "On the proxy, a tenant without engines shares the engines in --engines. To check \
    those engines, set --tenant to the --default-tenant of the nodes. ";

/// Asks each engine what it is, and whether it sends events.
pub(crate) async fn check_engines(setup: &mut Setup) -> Result<Outcome, Problem> {
    let mut warning = None;
    let mut names = Vec::new();
    let urls = engine_urls(setup).await?;
    if urls.is_empty() {
        return Ok(Outcome::Skipped(NOT_REGISTERED.to_owned()));
    }
    let in_pools = setup.pool_engines();
    // Any tenant can register an address of its own, and would receive the key.
    let are_listed = !setup.args.engine.is_empty() || urls.iter().all(|url| in_pools.contains(url));
    if setup.engine_key.is_some() && setup.is_tenant_guessed() && !are_listed {
        return Ok(Outcome::Warning(Problem::new(
            format!("the engines that the tenant {:?} has registered were not inspected", setup.tenant),
            "To send them the key in --engine-key-file, name the tenant with --tenant, or the engines with --engine.",
        )));
    }
    // The index itself never connects to an engine, and a producer may learn of its cache in any way.
    let is_optional = !setup.has_router() && setup.args.engine.is_empty();
    let key = setup.engine_key.clone();
    let pool_urls: BTreeSet<String> =
        urls.iter().filter(|url| in_pools.contains(*url)).map(|url| setup.engine_url(url)).collect();
    let urls: Vec<String> = urls.iter().map(|url| setup.engine_url(url)).collect();
    let inspect_url = |url: String| inspect_at(pool_urls.contains(&url), url, key.clone());
    let mut inspections = futures::stream::iter(urls).map(inspect_url).buffered(CONCURRENT_ENGINES);
    while let Some(inspection) = inspections.next().await {
        let (url, api, Inspection { found, prompt, mut faults }) = match inspection {
            Ok(inspection) => inspection,
            Err(problem) if is_optional => {
                warning.get_or_insert(Problem::new(problem.what, UNINSPECTED_HINT));
                continue;
            }
            Err(problem) => return Err(problem),
        };
        if setup.model.is_empty() {
            setup.model = found.models.first().cloned().unwrap_or_default();
        }
        ignore_private_sockets(setup, &api, &found, &mut faults).await;
        let is_in_pool = pool_urls.contains(&url);
        let lacks_events =
            faults.iter().any(|fault| matches!(fault.effect, Effect::NoEvents | Effect::EventsUnreachable));
        if is_optional && let Some(fault) = faults.iter().find(|fault| fault.effect == Effect::NoHits) {
            warning.get_or_insert_with(|| fault.problem.clone());
            continue;
        }
        if is_optional && lacks_events {
            faults.clear();
        }
        ignore_unsupported_events(&found, &mut faults);
        for fault in faults {
            if is_in_pool && matches!(fault.effect, Effect::NoEvents | Effect::EventsUnreachable) {
                let what = format!("{}. Its cache can only be estimated", fault.problem.what);
                warning = Some(Problem::new(what, fault.problem.cure));
            } else {
                judge_fault(setup, fault, &mut warning).await?;
            }
        }
        names.push(format!("{api} ({})", [found.kind.name(), &found.version].join(" ").trim_end()));
        setup.inspected.push((api.clone(), found.clone()));
        let needs_no_events = is_optional || is_in_pool || found.kind.profile().events_flag.is_none();
        if !(needs_no_events && lacks_events) {
            setup.engines.push(Engine { api, found, replicas: Vec::new(), prompt });
        }
    }
    Ok(warning.map_or(Outcome::Ok(describe_engines(setup, &names)), Outcome::Warning))
}

/// Lists the engines that have answered, and says whether all of them send events.
fn describe_engines(setup: &Setup, names: &[String]) -> String {
    let events = if names.len() == setup.engines.len() {
        " and send events"
    } else if !setup.has_router() {
        ""
    } else {
        "; the caches of engines without events are estimated"
    };
    let shown = names[..names.len().min(SHOWN_NAMES)].join(", ");
    match names.len().saturating_sub(SHOWN_NAMES) {
        0 => format!("{shown} answer{events}"),
        more => format!("{shown} and {more} more answer{events}"),
    }
}

/// Fails if a fault prevents hits. A fault that only reduces them is merged into `warning`.
async fn judge_fault(setup: &Setup, fault: Fault, warning: &mut Option<Problem>) -> Result<(), Problem> {
    let Fault { effect, problem } = fault;
    match effect {
        Effect::NoHits | Effect::NoEvents => return Err(problem),
        // The sidecar may use another address, or a firewall may admit only the sidecar.
        Effect::EventsUnreachable => {
            let state = setup.cache_state(&setup.model).await?;
            if state.summary.is_none_or(|summary| summary.total_prefixes == 0) {
                return Err(problem);
            }
        }
        Effect::FewerHits => match warning {
            Some(first) if first.cure.contains(&problem.cure) => {}
            Some(first) => first.cure += &format!(" Also, {}. {}", problem.what, problem.cure),
            None => *warning = Some(problem),
        },
    }
    Ok(())
}

/// Removes the fault about missing events if this kind of engine can't send any.
fn ignore_unsupported_events(found: &Description, faults: &mut Vec<Fault>) {
    if found.kind.profile().events_flag.is_none() {
        faults.retain(|fault| fault.effect != Effect::NoEvents);
    }
}

/// Returns the settings with which a sidecar, or else a node, subscribes to an engine.
fn default_settings(api: &EngineApi, is_in_pool: bool) -> EngineSettings {
    let in_pool = is_in_pool.then_some(InPool { shares_host: false });
    EngineSettings { in_pool, ..EngineSettings::new(api.clone()) }
}

async fn inspect_at(
    is_in_pool: bool,
    url: String,
    key: Option<String>,
) -> Result<(String, EngineApi, Inspection), Problem> {
    let api = EngineApi::new(&url, key.as_deref());
    let api =
        api.map_err(|error| Problem::new(error.to_string(), "Correct --engine, or the --address of the sidecar."))?;
    let inspection = inspect(&default_settings(&api, is_in_pool)).await?;
    Ok((url, api, inspection))
}

/// Removes the faults about unreachable sockets if a subscriber does receive the engine's events. On IPv6, for example,
/// only a sidecar can reach the sockets of SGLang.
async fn ignore_private_sockets(setup: &Setup, api: &EngineApi, found: &Description, faults: &mut Vec<Fault>) {
    if faults.iter().all(|fault| fault.effect != Effect::EventsUnreachable) {
        return;
    }
    let Some(model) = found.models.first() else { return };
    let Ok(state) = setup.cache_state(model).await else { return };
    let is_reported = |replica: &RegisteredReplica| replica.state() == State::Active && belongs_to(replica, &api.url);
    if state.registered_replicas.iter().any(is_reported) {
        faults.retain(|fault| fault.effect != Effect::EventsUnreachable);
    }
}

/// Inspects the members of all pools that [`check_engines`] has left out: those of other models, and those that
/// aren't registered. Returns one result for each.
pub(crate) async fn check_other_engines(setup: &Setup) -> Vec<Result<Outcome, Problem>> {
    if !setup.args.engine.is_empty() {
        return Vec::new();
    }
    let urls: BTreeSet<String> = setup.pool_engines().iter().map(|endpoint| setup.engine_url(endpoint)).collect();
    let all = urls.into_iter().filter_map(|url| EngineApi::new(&url, setup.engine_key.as_deref()).ok());
    let others = all.filter(|api| setup.inspected.iter().all(|(known, _)| known.url != api.url));
    futures::stream::iter(others).map(|api| check_other_engine(setup, api)).buffered(CONCURRENT_ENGINES).collect().await
}

async fn check_other_engine(setup: &Setup, api: EngineApi) -> Result<Outcome, Problem> {
    let Inspection { found, mut faults, .. } = match inspect(&default_settings(&api, true)).await {
        Ok(inspection) => inspection,
        Err(problem) => return Ok(Outcome::Warning(problem)),
    };
    ignore_private_sockets(setup, &api, &found, &mut faults).await;
    ignore_unsupported_events(&found, &mut faults);
    if let Some(fault) = faults.iter().find(|fault| fault.effect == Effect::NoHits) {
        return Err(fault.problem.clone());
    }
    match faults.into_iter().next() {
        Some(fault) => Ok(Outcome::Warning(fault.problem)),
        None => Ok(Outcome::Ok(format!("{api} ({}) answers", found.kind.name()))),
    }
}

/// URLs of the engines to check: those of the flag, or else those that are registered, or else those in the pools of
/// the nodes, without a scheme. Also finds the model.
async fn engine_urls(setup: &mut Setup) -> Result<Vec<String>, Problem> {
    setup.model = setup.args.model.clone().unwrap_or_default();
    if !setup.args.engine.is_empty() {
        return Ok(setup.args.engine.clone());
    }
    let known = setup.registered_names().await;
    if setup.model.is_empty() {
        let first = known.iter().find(|known| known.tenant == setup.tenant);
        let first = first.map(|known| known.model.clone()).unwrap_or_default();
        // Other producers register no engines.
        let reported =
            setup.explain(&setup.lookup_request()).await.and_then(|names| names.known_names.into_iter().next());
        setup.model = if first.is_empty() { reported.unwrap_or_default() } else { first };
    }
    if setup.model.is_empty() && !setup.pool_engines().is_empty() {
        return Ok(setup.pool_engines().into_iter().collect());
    }
    if setup.model.is_empty() && !setup.has_router() {
        return Ok(Vec::new());
    }
    if setup.model.is_empty() && setup.admin.is_none() {
        return Err(Problem::new(
            "can't list the tenant's engines without a node port",
            "Pass a node port with --admin, or the gateway's model with --model, or engines with --engine.",
        ));
    }
    let state = setup.cache_state(&setup.model).await?;
    let has_prefixes = state.summary.is_some_and(|summary| summary.total_prefixes > 0);
    if state.registered_replicas.is_empty() && !has_prefixes && setup.has_router() {
        if known.is_empty() && !setup.pool_engines().is_empty() {
            return Ok(setup.pool_engines().into_iter().collect());
        }
        let mut problem = not_registered(setup, "an engine", "http://ENGINE:PORT", &known);
        if setup.has_proxy() && setup.pool_engines().is_empty() {
            problem.cure.insert_str(0, SHARED_ENGINES_HINT);
        }
        return Err(problem);
    }
    let addresses = prefer_active(state.registered_replicas).into_iter().map(|replica| replica.address);
    Ok(addresses.filter(|address| !address.is_empty()).collect::<BTreeSet<_>>().into_iter().collect())
}

/// Leaves out engines that have stopped, unless all have. They stay registered for a while.
fn prefer_active(mut replicas: Vec<RegisteredReplica>) -> Vec<RegisteredReplica> {
    let is_active = |replica: &RegisteredReplica| replica.state() == State::Active;
    if replicas.iter().any(is_active) {
        replicas.retain(is_active);
    }
    replicas
}

/// Checks that a sidecar reports each engine, under the names that lookups use.
pub(crate) async fn check_sidecars(setup: &mut Setup) -> Result<Outcome, Problem> {
    if setup.engines.is_empty() {
        let state = if setup.model.is_empty() { None } else { setup.cache_state(&setup.model).await.ok() };
        let problem = state.and_then(|state| missing_addresses(&state.registered_replicas));
        return Ok(problem.map_or(Outcome::Skipped(NOT_REGISTERED.to_owned()), Outcome::Warning));
    }
    let state = setup.cache_state(&setup.model).await?;
    let mut registered = Vec::new();
    for engine in &setup.engines {
        let replicas = state.registered_replicas.iter().filter(|replica| belongs_to(replica, &engine.api.url));
        let replicas = prefer_active(replicas.cloned().collect());
        if replicas.is_empty() {
            let mut problem = unregistered_problem(setup, &engine.api.url).await;
            if let Some(missing) = missing_addresses(&state.registered_replicas) {
                problem.cure += &format!(" Also, {}. {}", missing.what, missing.cure);
            }
            return Err(problem);
        }
        replicas.iter().try_for_each(|replica| check_registration(setup, replica))?;
        registered.push(replicas);
    }
    if setup.args.engine.is_empty() {
        check_unreported(setup, &state.registered_replicas).await?;
    }
    let count: usize = registered.iter().map(Vec::len).sum();
    for (engine, replicas) in setup.engines.iter_mut().zip(registered) {
        engine.replicas = replicas;
    }
    setup.registered = state.registered_replicas;
    if let Some(problem) = missing_addresses(&setup.registered) {
        return Ok(Outcome::Warning(problem));
    }
    let first = setup.engines.first().and_then(|engine| engine.replicas.first());
    let only_local = first.filter(|replica| {
        means_own_machine(&replica.address) && !setup.nodes.iter().all(|(address, _)| means_own_machine(address))
    });
    if let Some(replica) = only_local {
        return Ok(Outcome::Warning(Problem::new(
            format!("gateways receive the address {}, which is only reachable from the engine's host", replica.address),
            "Start the sidecar with --address and the URL that gateways can reach.",
        )));
    }
    let (scheme, block) = first.map_or(("", 0), |replica| (replica.hash_scheme.as_str(), replica.block_tokens));
    let prefixes = state.summary.map_or(0, |summary| summary.total_prefixes);
    Ok(Outcome::Ok(format!(
        "{count} registered for the model {:?}, scheme {scheme}, blocks of {block} tokens, {prefixes} prefixes known",
        setup.model
    )))
}

/// Names the active engines that a sidecar has registered without an address. Other producers need not name the kind
/// of their engine or an address.
fn missing_addresses(replicas: &[RegisteredReplica]) -> Option<Problem> {
    let mut ids = Vec::new();
    for replica in replicas {
        if replica.state() == State::Active && replica.address.is_empty() && !replica.engine.is_empty() {
            ids.push(replica.replica_id.as_str());
        }
    }
    if ids.is_empty() {
        return None;
    }
    let names = producer_names::list(&ids, |name| producer_names::shorten(name).to_owned());
    Some(Problem::new(format!("{NO_ADDRESS}: {names}"), NAME_THE_ADDRESS))
}

/// Fails if engines still answer, although no sidecar reports them any more.
async fn check_unreported(setup: &Setup, replicas: &[RegisteredReplica]) -> Result<(), Problem> {
    let with_address = replicas.iter().filter(|replica| !replica.address.is_empty());
    let (active, mut inactive): (Vec<_>, Vec<_>) = with_address.partition(|replica| replica.state() == State::Active);
    let reported: BTreeSet<_> = active.iter().map(|replica| (&replica.address, replica.data_parallel_rank)).collect();
    inactive.retain(|replica| !reported.contains(&(&replica.address, replica.data_parallel_rank)));
    let mut answers = futures::stream::iter(inactive)
        .map(async |replica| (replica, is_answering(setup, &replica.address).await))
        .buffered(CONCURRENT_ENGINES);
    let mut running = Vec::new();
    while let Some((replica, is_running)) = answers.next().await {
        if is_running {
            running.push(replica.replica_id.as_str());
        }
    }
    if running.is_empty() {
        return Ok(());
    }
    let subject = producer_names::count(running.len(), "engine still answers", "engines still answer");
    let names = producer_names::list(&running, |name| producer_names::shorten(name).to_owned());
    Err(Problem::new(
        format!("{subject} without a sidecar that reports, which costs cache hits: {names}"),
        "Restart the sidecars, or check their logs.",
    ))
}

/// True if an engine answers at a registered address. The engine's key isn't sent to such an address.
async fn is_answering(setup: &Setup, address: &str) -> bool {
    let Ok(api) = EngineApi::new(&setup.engine_url(address), None) else { return false };
    match discover(&api).await {
        Ok(_) => true,
        Err(error) => error.is_unauthorized(),
    }
}

/// Checks one registration against the settings of the gateway.
fn check_registration(setup: &Setup, replica: &RegisteredReplica) -> Result<(), Problem> {
    let RegisteredReplica { replica_id: id, block_tokens, hash_scheme, .. } = replica;
    if replica.state() != State::Active {
        return Err(Problem::new(
            format!("the sidecar of {id} has stopped or lost its engine, so the engine isn't recommended"),
            "Restart the sidecar, or check its log. `prefixd ctl replicas` shows its last report.",
        ));
    }
    if let Some(required) = setup.required_scheme().filter(|required| *required != hash_scheme.as_str()) {
        return Err(Problem::new(
            format!("{id} reports hashes of the scheme {hash_scheme:?}, but lookups use {required:?}"),
            format!(
                "Configure the gateway to send the hash_scheme {hash_scheme:?}, or start the sidecars with \
                 --hash-scheme."
            ),
        ));
    }
    match setup.args.block_tokens.map(|tokens| u32::from(tokens.get())) {
        Some(tokens) if *block_tokens > 0 && tokens != *block_tokens => Err(Problem::new(
            format!("the gateway hashes blocks of {tokens} tokens, but {id} uses blocks of {block_tokens}"),
            format!("Configure the gateway to hash blocks of {block_tokens} tokens, or send token_ids."),
        )),
        _ => Ok(()),
    }
}

/// Says under which names an engine is registered, if it is.
async fn unregistered_problem(setup: &Setup, url: &BaseUrl) -> Problem {
    let known = setup.registered_names().await;
    for TenantModel { tenant, model } in &known {
        let Some(mut admin) = setup.admin.clone() else { break };
        let request = ListReplicasRequest { tenant: tenant.clone(), model: model.clone() };
        let Ok(list) = admin.list_replicas(request).await else { break };
        if list.into_inner().registered.iter().any(|replica| belongs_to(replica, url)) {
            return Problem::new(
                format!(
                    "{url} is registered for the tenant {tenant:?} and the model {model:?}, but lookups ask for {:?} and {:?}",
                    setup.tenant, setup.model
                ),
                "Start its sidecar with the --tenant and --model of the gateway's requests, or change the gateway's \
                 tenant and model.",
            );
        }
    }
    not_registered(setup, &url.to_string(), &url.to_string(), &known)
}

fn not_registered(setup: &Setup, what: &str, url: &str, known: &[TenantModel]) -> Problem {
    let tenant = &setup.tenant;
    let model = &setup.model;
    let of_model = if model.is_empty() { String::new() } else { format!(" and the model {model:?}") };
    let servers = setup.config.endpoints.iter().map(shell_word).collect::<Vec<_>>().join(",");
    let run =
        format!("prefixd sidecar --engine {} --server {servers} --tenant={}", shell_word(url), shell_word(tenant));
    let what = format!("no sidecar has registered {what} for the tenant {tenant:?}{of_model}");
    let others = known.iter().map(|known| format!("{:?} with {:?}", known.tenant, known.model));
    let others = others.take(SHOWN_NAMES).collect::<Vec<_>>().join(", ");
    if others.is_empty() {
        Problem::new(
            what,
            format!(
                "If the engine is in --engines, the node's log explains why the subscription failed. Otherwise run \
                 this command on the engine's host, first with --check: {run}"
            ),
        )
    } else {
        Problem::new(
            format!("{what}. Tenants and models that have engines: {others}"),
            format!(
                "Configure the gateway to use these names, or start the sidecars with --tenant and --model. For \
                 another engine: {run}"
            ),
        )
    }
}

/// True if a registration is that of the engine at a URL.
fn belongs_to(replica: &RegisteredReplica, engine: &BaseUrl) -> bool {
    if replica.address.is_empty() {
        let id = id_without_rank(&replica.replica_id, replica.data_parallel_rank);
        return id.unwrap_or(&replica.replica_id) == default_replica_id(engine);
    }
    let Ok(address) = replica.address.parse::<BaseUrl>() else { return false };
    // An engine has another address for programs on its own machine.
    let is_same_host = address.host() == engine.host() || address.is_loopback() || engine.is_loopback();
    address.port() == engine.port() && is_same_host || replica.replica_id == default_replica_id(engine)
}

impl Setup {
    /// Tenants and models with registered engines; none if no node port answers.
    async fn registered_names(&self) -> Vec<TenantModel> {
        let Some(mut admin) = self.admin.clone() else { return Vec::new() };
        admin
            .list_replicas(ListReplicasRequest::default())
            .await
            .map(|list| list.into_inner().known)
            .unwrap_or_default()
    }
}
