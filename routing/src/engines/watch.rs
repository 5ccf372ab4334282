//! The task that keeps the knowledge of a tenant's engines current.

use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::role_problems::ProblemLog;
use crate::engines::tenant::Tenant;
use crate::metrics::RouterMetrics;
use crate::outbox::Outbox;
use prefixd_net::http_client::HttpClient;
use prefixd_routing_protocols::live::update::Kind;
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// How often due work is looked for.
pub(super) const TICK: Duration = Duration::from_millis(200);
/// Minimum interval between probes of an engine. It grows with the number of engines, to limit the total rate.
const PROBE_INTERVAL: Duration = Duration::from_millis(900);
const PROBE_INTERVAL_PER_ENGINE: Duration = Duration::from_millis(12);
/// Limit of that interval. A load is valid for 5 s, and must be replaced before even if a probe is slow.
const MAX_PROBE_INTERVAL: Duration = Duration::from_millis(2_500);
/// Maximum number of probes, and of canaries, started per tick.
const MAX_PROBES: usize = 128;
const MAX_CANARIES: usize = 20;
/// Maximum number of probes per tick of engines that aren't healthy, while the unreachable engines outnumber the healthy.
const MAX_PROBES_IN_OUTAGE: usize = 32;
/// How often the roles are examined for the log.
const ROLES_INTERVAL: Duration = Duration::from_secs(2);

/// Resolves host names, probes engines, sends canaries, and publishes faults, until `is_done` returns true.
pub(super) async fn watch(
    tenant: Arc<Tenant>,
    metrics: Arc<RouterMetrics>,
    outbox: Outbox,
    is_done: impl Fn() -> bool,
) {
    let resolve = async {
        loop {
            tenant.inventory.resolve().await;
            _ = tokio::time::timeout(TICK, tenant.inventory.hosts.has_new_name.notified()).await;
        }
    };
    let poll = async {
        let client = HttpClient::default();
        let mut running = JoinSet::new();
        while !is_done() {
            while running.try_join_next().is_some() {}
            tenant.maintain();
            let mut engines = tenant.inventory.engines();
            for fault in engines.iter().filter_map(|engine| engine.take_new_fault()) {
                outbox.publish(&tenant.name, || Kind::Health(fault));
            }
            for engine in &engines {
                metrics.add(engine.take_stated_hits());
            }
            engines.retain(|engine| engine.may_be_contacted());
            for engine in due_for_probe(&engines, tenant.waking.is_active()) {
                engine.start_probe();
                running.spawn(probe(Arc::clone(&tenant), Arc::clone(engine), client.clone(), Arc::clone(&metrics)));
            }
            start_canaries(&engines, &client, &mut running);
            tokio::time::sleep(TICK).await;
        }
    };
    let examine_roles = async {
        let mut log = ProblemLog::default();
        loop {
            tokio::time::sleep(ROLES_INTERVAL).await;
            log.update(&tenant.name, &tenant.role_problems());
        }
    };
    tokio::select! {
        biased;
        () = examine_roles => {}
        () = resolve => {}
        () = poll => {}
    }
}

/// Probes an engine, and passes the changes on to its tenant.
async fn probe(tenant: Arc<Tenant>, engine: Arc<Engine>, client: HttpClient, metrics: Arc<RouterMetrics>) {
    let was_suspended = engine.condition().is_suspended();
    let phase = engine.features().settings.phase;
    metrics.add(engine.probe(&client, tenant.now_us()).await);
    metrics.work_ended.notify_one();
    if engine.features().settings.phase != phase {
        tenant.expire_pools();
    }
    if engine.condition() == Condition::Healthy {
        if was_suspended {
            tenant.waking.record();
        }
        engine.read_settings(&client).await;
    }
}

/// The engines to probe in this tick. The oldest results go first, so that a slow node skips no engine.
fn due_for_probe(engines: &[Arc<Engine>], are_waking: bool) -> Vec<&Arc<Engine>> {
    let count = u32::try_from(engines.len()).unwrap_or(u32::MAX);
    let interval = (PROBE_INTERVAL_PER_ENGINE * count).clamp(PROBE_INTERVAL, MAX_PROBE_INTERVAL);
    let now = Instant::now();
    let mut due = Vec::new();
    for engine in engines {
        let Some(age) = engine.probe_age(now) else { continue };
        if age >= interval || are_waking && engine.condition().is_suspended() {
            due.push((age, engine));
        }
    }
    due.sort_by_key(|(age, _)| Reverse(*age));
    if due.len() > MAX_PROBES_IN_OUTAGE && is_outage(engines) {
        let mut others = 0;
        due.retain(|(_, engine)| {
            let is_healthy = engine.condition() == Condition::Healthy;
            others += usize::from(!is_healthy);
            is_healthy || others <= MAX_PROBES_IN_OUTAGE
        });
    }
    due.into_iter().take(MAX_PROBES).map(|(_, engine)| engine).collect()
}

/// True if more engines are unreachable than healthy. Their probes could then delay those of the healthy engines.
fn is_outage(engines: &[Arc<Engine>]) -> bool {
    let count = |condition| engines.iter().filter(|engine| engine.condition() == condition).count();
    count(Condition::NeverReached) + count(Condition::Unreachable) > count(Condition::Healthy)
}

/// Sends the canaries that are due, for health and for the numbers of ranks.
fn start_canaries(engines: &[Arc<Engine>], client: &HttpClient, running: &mut JoinSet<()>) {
    let suspects = engines.iter().filter_map(|engine| Some((engine, engine.health().start_canary(Instant::now())?)));
    for (engine, caller) in suspects.take(MAX_CANARIES) {
        let engine = Arc::clone(engine);
        let client = client.clone();
        running.spawn(async move { engine.send_canary(&client, &caller).await });
    }
    let untested = engines.iter().filter_map(|engine| Some((engine, engine.start_rank_test()?)));
    for (engine, first_rank) in untested.take(MAX_CANARIES) {
        let engine = Arc::clone(engine);
        let client = client.clone();
        running.spawn(async move { engine.test_rank_numbers(&client, first_rank).await });
    }
}

#[cfg(test)]
mod tests;
