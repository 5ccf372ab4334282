//! The running router, as its node calls it.

use crate::metrics::RouterCollector;
use crate::overview::{ExplainedRequest, History, RouterOverview};
use crate::pods::{PodWatches, Pods};
use crate::settings::{ENGINE_KEY_FLAG, RouterSettings};
use crate::{choose, engine_admin, pd_route};
use futures::future::BoxFuture;
use prefixd_index::engine::ReplicaId;
use prefixd_net::BoxError;
use prefixd_net::links::{Frames, SharedState};
use prefixd_proto::admin::{EngineCounts, ManageEnginesRequest, Replica};
use prefixd_proto::finding::Finding;
use prefixd_proto::gateway::{ChooseRequest, ReportProgressRequest};
use prefixd_proto::inferencecache::{LookupPdRouteRequest, LookupPdRouteResponse, LookupRouteRequest};
use prefixd_raft::AdminExtension;
use prefixd_routing::admin::EngineAdmin;
use prefixd_routing::api::choose::ChooseApi;
use prefixd_routing::engines::config::DefinedPools;
use prefixd_routing::journal::RECENT;
use prefixd_routing::router::Router;
use prefixd_server::advice::traffic::unknown_tenant;
use prefixd_server::config::Config;
use prefixd_server::config::credentials::read_authorization;
use prefixd_server::extension::{Choice, Chooser, Extension, PromptKind, UpgradeStatus};
use prefixd_server::metrics::traffic::LastHour;
use prefixd_server::overview::{Overview, Window};
use prefixd_server::recent_lookups::RecentPrompt;
use prefixd_sidecar::Replicas;
use prometheus_client::registry::Registry;
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Maximum wait until the router uses new pools, and the interval at which that is checked.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);
const SWITCH_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for which a call of Choose waits for the session affinity of the node's previous process.
const RESTORE_WAIT: Duration = Duration::from_millis(250);

/// The router of a node, with the parts around it.
pub(crate) struct RouterService {
    pub(crate) router: Arc<Router>,
    pub(crate) choose: ChooseApi,
    /// Cancelled once the session affinity is restored. Gateways may call a node before it is ready.
    pub(crate) has_affinity: CancellationToken,
    pub(crate) admin: Arc<EngineAdmin>,
    pub(crate) history: Arc<History>,
    /// Metrics of the engines to which this node subscribes; `None` if it may contact none.
    pub(crate) subscribed: Option<Arc<Replicas>>,
    pub(crate) pods: Pods,
    pub(crate) pod_watches: Mutex<PodWatches>,
    /// See [`RouterSettings::missing_frontend`].
    pub(crate) missing_frontend: Option<Finding>,
    /// Once this is cancelled, no request is held.
    pub(crate) stopping: CancellationToken,
}

impl Chooser for RouterService {
    fn choose(
        &self,
        request: ChooseRequest,
        is_dry_run: bool,
        deadline: tokio::time::Instant,
    ) -> BoxFuture<'_, Result<Choice, Status>> {
        Box::pin(async move {
            if !self.has_affinity.is_cancelled() {
                _ = tokio::time::timeout(RESTORE_WAIT, self.has_affinity.cancelled()).await;
            }
            choose::answer(&self.choose, request, is_dry_run, deadline).await
        })
    }

    fn report_progress(&self, request: &ReportProgressRequest) {
        self.choose.report_progress(request);
    }

    fn register_metrics(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(RouterCollector(Arc::clone(&self.router))));
        if let Some(subscribed) = &self.subscribed {
            Arc::clone(subscribed).register(registry);
        }
    }

    fn recent_prompts(&self, replica: &ReplicaId) -> Vec<RecentPrompt> {
        choose::recent_prompts(&self.router, replica)
    }

    fn replicas_without_sidecars(&self) -> Vec<ReplicaId> {
        self.router.replicas_without_sidecars()
    }

    fn findings(&self) -> Vec<Finding> {
        let mut findings = self.pods.findings();
        if self.router.pools().config().may_contact_engines
            && let Some(tenant) = self.router.default_tenant_without_producers()
        {
            findings.extend(unknown_tenant(
                "the router's requests (--default-tenant)",
                &tenant,
                &self.router.index().view,
            ));
        }
        findings.extend(self.router.findings());
        if let Some(finding) = &self.missing_frontend
            && !self.router.may_serve_lookups()
        {
            findings.push(finding.clone());
        }
        findings
    }

    fn last_hour(&self) -> LastHour {
        self.history.last_hour(&self.router)
    }

    fn has_gateways(&self) -> bool {
        self.router.has_gateways()
    }

    fn encode_overview(&self, overview: Overview, window: Window) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&RouterOverview::new(overview, &self.router, &self.history, window))
    }

    fn page_file(&self, name: &str) -> Option<&'static str> {
        match name {
            "comparison.js" => Some(include_str!("page/comparison.js")),
            "page.js" => Some(include_str!("page/page.js")),
            "requests.js" => Some(include_str!("page/requests.js")),
            "sections.html" => Some(include_str!("page/sections.html")),
            _ => None,
        }
    }

    fn flush(&self) {
        self.router.journal().flush();
    }

    fn shared_state(self: Arc<Self>) -> Arc<dyn SharedState> {
        self.router.live().clone()
    }

    fn updates_for_successor(&self) -> Frames {
        self.router.live().updates_for_successor()
    }
}

impl Extension for RouterService {
    fn pd_route(&self, request: &LookupPdRouteRequest) -> LookupPdRouteResponse {
        pd_route::choose(&self.router, request)
    }

    fn check_engine_address(&self, tenant: &str, address: &str) -> Result<(), BoxError> {
        Ok(self.router.pools().check_registration(tenant, address)?)
    }

    fn token_ids<'a>(&'a self, lookup: &'a LookupRouteRequest, kind: PromptKind) -> BoxFuture<'a, Option<Vec<u32>>> {
        Box::pin(async move {
            let body = if kind == PromptKind::Completion {
                json!({"model": lookup.model_id, "prompt": lookup.prompt_text})
            } else {
                json!({"model": lookup.model_id, "messages": [{"role": "user", "content": lookup.prompt_text}]})
            };
            let ids = self.router.token_ids(&lookup.tenant_id, body.to_string().as_bytes()).await?;
            Some(ids.to_vec())
        })
    }

    fn upgrade_status(&self) -> UpgradeStatus {
        let key_refusal =
            "an engine hasn't accepted the key in --engine-key-file, and a new process would lack the previous key";
        UpgradeStatus {
            models: self.router.served_models(),
            refusal: self.router.uses_previous_key().then_some(key_refusal),
            is_busy: self.router.metrics().has_proxy_requests(),
        }
    }

    fn upgrade_status_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.router.metrics().work_ended.notified())
    }

    fn prepare_reload<'a>(&'a self, old: &'a Config, new: &'a Config) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let old_pools = RouterSettings::parse(old.raw())?.engines;
            let new_pools = RouterSettings::parse(new.raw())?.engines;
            let new = new.clone();
            let read_key = tokio::task::spawn_blocking(move || read_authorization(&new, ENGINE_KEY_FLAG));
            let key = read_key.await??;
            let mut pod_watches = self.pod_watches.lock().await;
            pod_watches.prepare(&old_pools, &new_pools).await?;
            // Removing all engines counts as forced, since it takes an explicit empty value.
            if new_pools != old_pools
                && !new_pools.is_empty()
                && let Err(error) = self.router.pools().check_replacement(&new_pools, key.as_deref()).await
            {
                pod_watches.retain(&[&old_pools]).await;
                anyhow::bail!(error);
            }
            Ok(())
        })
    }

    fn apply_reload<'a>(&'a self, old: &'a Config, new: &'a Config) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // `prepare_reload` has parsed both.
            let Ok(old) = RouterSettings::parse(old.raw()) else { return };
            let Ok(new) = RouterSettings::parse(new.raw()) else { return };
            self.router.set_admission(new.admission(&self.stopping));
            if new.engines != old.engines {
                self.replace_pools(&new.engines).await;
            }
        })
    }
}

impl AdminExtension for RouterService {
    fn complete_replica_table(&self, rows: &mut Vec<Replica>) {
        self.router.complete_replica_table(rows);
    }

    fn engine_counts(&self) -> EngineCounts {
        if !self.router.pools().config().may_contact_engines {
            return EngineCounts::default();
        }
        let how_to_connect = "list an engine in --engines, or connect it with `prefixd sidecar`".to_owned();
        EngineCounts { how_to_connect, ..self.router.engine_counts() }
    }

    fn read_journal(&self, request_id: Option<&str>) -> Result<String, Status> {
        let journal = self.router.journal();
        let unknown = || Status::not_found("the request is not among the latest or the slowest; see the access log");
        let json = match request_id {
            Some(id) => serde_json::to_string(&ExplainedRequest::from(journal.find(id).ok_or_else(unknown)?)),
            None => serde_json::to_string(&journal.summary(RECENT)),
        };
        json.map_err(engine_admin::internal)
    }

    fn describe_change(&self, request: &ManageEnginesRequest) -> Option<String> {
        engine_admin::describe_change(request)
    }

    fn manage_engines(&self, request: ManageEnginesRequest) -> BoxFuture<'_, Result<String, Status>> {
        Box::pin(engine_admin::manage(Arc::clone(&self.admin), request))
    }
}

impl RouterService {
    /// Gives the router new pools. The pods of the old pools stay known for as long as the router uses them.
    async fn replace_pools(&self, pools: &DefinedPools) {
        self.router.pools().set_configured(pools.clone());
        let deadline = Instant::now() + SWITCH_TIMEOUT;
        while !self.router.pools().uses_configured(pools) {
            if Instant::now() >= deadline {
                tracing::warn!("the previous engines stay in use until the new host names are resolved");
                return;
            }
            tokio::time::sleep(SWITCH_POLL_INTERVAL).await;
        }
        self.pod_watches.lock().await.retain(&[pools]).await;
    }
}
