//! Starts the parts of the router in order.

use crate::affinity_file::AffinityFile;
use crate::frontends::Frontends;
use crate::overview::History;
use crate::pods::{PodWatches, Pods};
use crate::service::RouterService;
use crate::settings::{ENGINE_KEY_FLAG, RouterSettings};
use crate::subscribe::Subscribers;
use crate::{engine_admin, traced, warm_up};
use anyhow::Context;
use futures::future::BoxFuture;
use prefixd_net::port_runtime::PortRuntime;
use prefixd_routing::api::choose::ChooseApi;
use prefixd_routing::engines::config::EngineConfig;
use prefixd_routing::journal::{AccessLog, JournalConfig, TraceRecorder};
use prefixd_routing::router::{Router, RouterConfig};
use prefixd_routing::{Freshness, IndexView, MemoryLimits, ReadIndex};
use prefixd_server::config::memory::node_bytes;
use prefixd_server::extension::{Extension, Started};
use prefixd_server::health::MAX_START_DELAY;
use prefixd_server::live::Restore;
use prefixd_server::startup::host::Host;
use prefixd_sidecar::Replicas;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Time that the index of a ready successor needs for the events that engines sent during the handover.
const EVENT_BACKLOG_TIME: Duration = Duration::from_secs(3);
/// Shortest time without a leader for which the router still uses the registered engines.
const REGISTRATIONS_TRUSTED_FOR: Duration = Duration::from_secs(60);

/// Starts the router in a node. Without any of its settings, the parts that connect to engines are left out.
///
/// # Errors
/// A thread, a certificate, the trace or the access log can't be created, or a pool needs Kubernetes and there is none.
pub fn start(host: Host<'_>) -> BoxFuture<'_, anyhow::Result<Started>> {
    Box::pin(start_parts(host))
}

async fn start_parts(host: Host<'_>) -> anyhow::Result<Started> {
    let settings = RouterSettings::parse(host.config.raw())?;
    let has_settings = host.config.extension.is_some();
    let data_dir = &host.config.settings.data_dir;
    let engines_thread = PortRuntime::start("engines")?;
    let pods = Pods::default();
    let failures = host.index.node.failures();
    let pod_watches =
        PodWatches::start(&settings.engines, data_dir, pods.clone(), engines_thread.handle(), failures).await?;
    let router_config = router_config(&host, &settings, &pods)?;
    let tokenizers = Arc::clone(&host.index.tokenizers);
    let router = Router::new(index_reader(&host), tokenizers, router_config, engines_thread.handle().clone());

    let Host { config, index, lifecycle, tasks, listeners, pages, restore, responding, .. } = host;
    let node = &index.node;
    let is_successor = restore.predecessor.is_some();
    let affinity = AffinityFile::new(data_dir, Arc::clone(&router));
    tasks.writers.spawn(affinity.clone().keep_saving(node.clone(), lifecycle.writers_stopping.clone()));
    let has_affinity = restore.restored.child_token();
    let restoring = restore_live_state(Arc::clone(&router), affinity, restore, has_affinity.clone());
    tokio::spawn(lifecycle.closing.clone().run_until_cancelled_owned(restoring));

    let history = Arc::new(History::default());
    let admin = engine_admin::new(node, &router);
    let subscribed = has_settings.then(Arc::<Replicas>::default);
    let engines_runtime = engines_thread.handle().clone();
    tasks.threads.push(engines_thread);
    engines_runtime.spawn(Arc::clone(&history).record(Arc::clone(&router)));
    if let Some(subscribed) = &subscribed {
        let warming_up = index.health.delay_readiness("preparing to tokenize prompts").drop_guard();
        let warm_up = warm_up::run(Arc::clone(&router), node.clone(), settings.default_tenant.clone(), is_successor);
        engines_runtime.spawn(async move {
            warm_up.await;
            drop(warming_up);
        });

        let frontends = Frontends { config, settings: &settings, index, lifecycle, router: &router, admin: &admin };
        frontends.start(listeners, pages, responding, tasks).await?;

        let subscribe_thread = PortRuntime::start("subscribe")?;
        let subscribers = Subscribers::new(index, Arc::clone(&router), data_dir, Arc::clone(subscribed));
        tasks.writers.spawn_on(subscribers.run(lifecycle.writers_stopping.clone()), subscribe_thread.handle());
        tasks.threads.push(subscribe_thread);
    }

    let service = Arc::new(RouterService {
        choose: ChooseApi::new(Arc::clone(&router)).with_spans(traced::span_of_choice),
        has_affinity,
        router,
        admin,
        history,
        subscribed,
        pods,
        pod_watches: pod_watches.into(),
        missing_frontend: settings.missing_frontend(),
        stopping: lifecycle.stopping.clone(),
    });
    let extension = has_settings.then(|| Arc::clone(&service) as Arc<dyn Extension>);
    Ok(Started { chooser: service, extension })
}

/// Converts the settings, and opens the access log and the trace.
fn router_config(host: &Host<'_>, settings: &RouterSettings, pods: &Pods) -> anyhow::Result<RouterConfig> {
    let open_log = |path| AccessLog::open(path).context("--access-log");
    let record = |path| TraceRecorder::start(path).context("--record-trace");
    let credentials = Arc::clone(&host.index.credentials);
    Ok(RouterConfig {
        engines: EngineConfig {
            tuning: Default::default(),
            default_tenant: settings.default_tenant.as_str().into(),
            pools: settings.engines.clone(),
            pods: Arc::clone(&pods.found),
            may_contact_engines: host.config.extension.is_some(),
            block_tokens: host.config.rank().block_size,
            networks: settings.engine_networks.clone(),
            own_ports: host.own_ports.clone(),
            separates_tenants: host.config.settings.tenant_token_file.is_some(),
            trusts_clients: settings.trust_clients,
            has_proxy: settings.proxy_addr.is_some(),
            memory: MemoryLimits::new(node_bytes()),
            key: Arc::new(move || credentials.authorization(ENGINE_KEY_FLAG).map(Arc::from)),
            replica_timeout: host.config.settings.replica_timeout,
        },
        admission: settings.admission(&host.lifecycle.stopping),
        journal: JournalConfig {
            node: host.config.node_name.as_str().into(),
            access_log: settings.access_log.as_deref().map(open_log).transpose()?,
            trace: settings.record_trace.as_deref().map(record).transpose()?,
        },
    })
}

/// Returns the router's access to the index of the node.
fn index_reader(host: &Host<'_>) -> ReadIndex {
    let node = host.index.node.clone();
    let health = Arc::clone(&host.index.health);
    let max_leader_silence = host.config.settings.max_staleness.max(REGISTRATIONS_TRUSTED_FOR);
    let match_rule = host.config.rank().match_rule;
    let is_standalone = host.config.is_standalone();
    let is_successor = host.restore.predecessor.is_some();
    Arc::new(move || {
        let sample = health.sample();
        let has_event_backlog = is_successor && sample.ready_for.is_none_or(|time| time < EVENT_BACKLOG_TIME);
        let freshness = match sample.leader_silence() {
            _ if has_event_backlog => Freshness::ReadOnly,
            _ if sample.ready_for.is_none() => Freshness::Starting,
            _ if sample.is_read_only && is_standalone => Freshness::ReadOnly,
            silence if silence > max_leader_silence => Freshness::Stale,
            _ if sample.is_read_only => Freshness::ReadOnly,
            _ => Freshness::Current,
        };
        IndexView { view: node.view(), now_us: node.now_us(), freshness, match_rule }
    })
}

/// Gives the router the state of the node's previous process if that still runs, and otherwise that of the file.
/// `has_affinity` is cancelled early if the file is read without a quorum.
async fn restore_live_state(
    router: Arc<Router>,
    file: AffinityFile,
    restore: Restore,
    has_affinity: CancellationToken,
) {
    let Restore { caught_up, predecessor, restored } = restore;
    if tokio::time::timeout(MAX_START_DELAY / 2, caught_up.cancelled()).await.is_err() {
        // The proxy doesn't wait for a quorum. The file is read again below, since setting the clock ages its entries.
        file.clone().restore().await;
        has_affinity.cancel();
        caught_up.cancelled().await;
    }
    match predecessor {
        Some(frames) => router.live().inherit(frames, &restored).await,
        None => file.restore().await,
    }
    restored.cancel();
}
