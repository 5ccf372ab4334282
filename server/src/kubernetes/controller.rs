//! On the leader, applies the CachePolicy and CacheTenant resources, and writes their status and the CacheIndex status.
//! A new leader relists the resources, so that it never applies an older state than the previous leader did.

use crate::http::internal::snapshot::{self, Document};
use crate::kubernetes::resources::{self, ObjectOutcome, Outcome, Outcomes};
use crate::kubernetes::watch::{summarize, watch_objects};
use crate::time_format::rfc3339;
use futures::StreamExt;
use futures::stream::BoxStream;
use hyper::StatusCode;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams, PostParams};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use prefixd_index::command::Command;
use prefixd_net::failures::Failures;
use prefixd_net::{BoxError, audit};
use prefixd_raft::Node;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Time after which a failed proposal is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time for the watches to deliver the statuses that were just written, so that they aren't written again.
const WATCH_DELAY: Duration = Duration::from_millis(500);
/// Minimum time between two scans of the index for the totals.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a scan is at least this multiple of its duration, which limits scans to 2% of a core.
const SCAN_INTERVAL_FACTOR: u32 = 50;
/// Time limit of a call to the API server.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Name of the only CacheIndex, the resource whose status shows the totals of the index.
const CACHE_INDEX_NAME: &str = "cluster-default";
/// Maximum number of replicas, and of tenants, in the CacheIndex. The API server limits the size of an object.
const MAX_ROWS: usize = 2_000;

struct Controller {
    client: Client,
    node: Node,
    node_name: String,
    failures: Failures,
}

/// The schedule and the latest results of the scans of the index.
struct Scans {
    next_at: Instant,
    entries_by_tenant: BTreeMap<String, u64>,
}

/// Runs the controller whenever this node leads. Never returns.
pub(super) async fn run(client: Client, node: Node, node_name: String, failures: Failures) {
    let controller = Controller { client, node, node_name, failures };
    let mut leadership = controller.node.watch_leadership();
    while leadership.wait_for(|is_leader| *is_leader).await.is_ok() {
        let (outcomes_tx, outcomes_rx) = watch::channel(Outcomes::default());
        tokio::select! {
            _ = leadership.changed() => {}
            () = controller.apply_resources(outcomes_tx) => {}
            () = controller.write_statuses(outcomes_rx) => {}
        }
    }
}

impl Controller {
    /// Yields the objects of a kind in all namespaces, at first and after each change.
    fn watch_all(&self, kind: ApiResource) -> BoxStream<'static, Vec<Arc<DynamicObject>>> {
        let api = Api::all_with(self.client.clone(), &kind);
        let watching = self.failures.operation(format!("watch the {}", kind.plural));
        let trim = |object: &mut DynamicObject| object.metadata.managed_fields = None;
        watch_objects(api, kind, watcher::Config::default(), trim, watching).boxed()
    }

    /// Keeps the replicated policies equal to the resources. Sends the outcomes after each successful proposal.
    async fn apply_resources(&self, outcomes_tx: watch::Sender<Outcomes>) {
        let mut policy_lists = self.watch_all(resources::policy_kind());
        let mut tenant_lists = self.watch_all(resources::tenant_kind());
        let mut policies = None;
        let mut tenants = None;
        let applying = self.failures.operation("apply the CachePolicy and CacheTenant resources");
        loop {
            tokio::select! {
                list = policy_lists.next() => policies = list,
                list = tenant_lists.next() => tenants = list,
                () = tokio::time::sleep(RETRY_DELAY), if applying.has_failed() => {}
            }
            let (Some(policies), Some(tenants)) = (&policies, &tenants) else { continue };
            let (set, outcomes) = resources::policy_set(policies, tenants);
            // Propose even a set that seems unchanged: an earlier proposal may still be pending, and would replace it.
            let is_change = self.node.view().policies() != set;
            let proposed = self.node.propose(Command::SetPolicy(set)).await;
            if is_change && let Ok(log_index) = proposed {
                tracing::info!(
                    target: audit::TARGET,
                    index = log_index,
                    "replaced the policies by the resources in Kubernetes"
                );
            }
            applying.record(&proposed);
            if proposed.is_ok() {
                outcomes_tx.send_replace(outcomes);
            }
        }
    }

    /// Writes the statuses that have changed, after each scan of the index and whenever new outcomes arrive.
    async fn write_statuses(&self, mut outcomes: watch::Receiver<Outcomes>) {
        let mut scans = Scans { next_at: Instant::now(), entries_by_tenant: BTreeMap::new() };
        let mut last_written = None;
        let writing_index = self.failures.operation("write the CacheIndex");
        let writing_outcomes = self.failures.operation("write the status of the CachePolicy and CacheTenant resources");
        loop {
            if Instant::now() >= scans.next_at {
                let written = self.update_cache_index(&mut scans, &mut last_written).await;
                writing_index.record(&written.map_err(|error| summarize(&*error)));
            }
            let current = outcomes.borrow_and_update().clone();
            let written = self.write_outcomes(&current, &scans.entries_by_tenant).await;
            writing_outcomes.record(&written.map_err(|error| summarize(&*error)));
            tokio::time::sleep(WATCH_DELAY).await;
            // Wait for new outcomes or the next scan, whichever comes first.
            _ = tokio::time::timeout_at(scans.next_at.into(), outcomes.changed()).await;
        }
    }

    /// Scans the index, updates `scans`, and writes the totals to the CacheIndex if they have changed.
    async fn update_cache_index(&self, scans: &mut Scans, last_written: &mut Option<Value>) -> Result<(), BoxError> {
        let view = self.node.view();
        let started = Instant::now();
        let scanned = tokio::task::spawn_blocking(move || snapshot::document(&view.summary())).await;
        scans.next_at = Instant::now() + SCAN_INTERVAL.max(started.elapsed() * SCAN_INTERVAL_FACTOR);
        let document = scanned?;
        scans.entries_by_tenant =
            document.tenants.iter().map(|tenant| (tenant.tenant_id.clone(), tenant.index_entries)).collect();
        let status = cache_index_status(&document);
        if last_written.as_ref() != Some(&status) {
            with_timeout(self.write_cache_index(status.clone())).await?;
            *last_written = Some(status);
        }
        Ok(())
    }

    /// Writes the statuses of the resources. Continues after a failure, and returns the first error.
    async fn write_outcomes(
        &self,
        outcomes: &Outcomes,
        entries_by_tenant: &BTreeMap<String, u64>,
    ) -> Result<(), BoxError> {
        let mut result = Ok(());
        let policy_kind = resources::policy_kind();
        for ObjectOutcome { object, outcome } in &outcomes.policies {
            let status = ready_status(object, outcome, self.node.now_us());
            result = result.and(self.write_status_if_changed(&policy_kind, object, &status).await);
        }
        let tenant_kind = resources::tenant_kind();
        for ObjectOutcome { object, outcome } in &outcomes.tenants {
            let entries = match outcome {
                Outcome::Applied { tenant } => entries_by_tenant.get(tenant).copied().unwrap_or(0),
                Outcome::Invalid { .. } | Outcome::Duplicate { .. } => 0,
            };
            let mut status = ready_status(object, outcome, self.node.now_us());
            status["indexEntries"] = entries.into();
            result = result.and(self.write_status_if_changed(&tenant_kind, object, &status).await);
        }
        result
    }

    async fn write_status_if_changed(
        &self,
        kind: &ApiResource,
        object: &DynamicObject,
        status: &Value,
    ) -> Result<(), BoxError> {
        if object.data["status"] == *status {
            return Ok(());
        }
        let api = Api::namespaced_with(self.client.clone(), &object.namespace().unwrap_or_default(), kind);
        with_timeout(patch_status(&api, &object.name_any(), status)).await
    }

    /// Writes the status of the CacheIndex, and creates the object if it doesn't exist.
    async fn write_cache_index(&self, mut status: Value) -> kube::Result<()> {
        let kind = resources::index_kind();
        let api = Api::all_with(self.client.clone(), &kind);
        status["lastUpdated"] = rfc3339(self.node.now_us()).into();
        status["observedServer"] = self.node_name.as_str().into();
        match patch_status(&api, CACHE_INDEX_NAME, &status).await {
            Err(kube::Error::Api(error)) if error.code == StatusCode::NOT_FOUND.as_u16() => {
                let object = DynamicObject::new(CACHE_INDEX_NAME, &kind).data(json!({"spec": {}}));
                api.create(&PostParams::default(), &object).await?;
                patch_status(&api, CACHE_INDEX_NAME, &status).await
            }
            result => result,
        }
    }
}

async fn with_timeout(call: impl Future<Output = kube::Result<()>>) -> Result<(), BoxError> {
    Ok(tokio::time::timeout(CALL_TIMEOUT, call).await??)
}

async fn patch_status(api: &Api<DynamicObject>, name: &str, status: &Value) -> kube::Result<()> {
    let patch = Patch::Merge(json!({"status": status}));
    api.patch_status(name, &PatchParams::default(), &patch).await.map(drop)
}

/// Builds a status with the `Ready` condition of a CachePolicy or a CacheTenant.
fn ready_status(object: &DynamicObject, outcome: &Outcome, now_us: u64) -> Value {
    let ready = if matches!(outcome, Outcome::Applied { .. }) { "True" } else { "False" };
    let (reason, message) = match outcome {
        Outcome::Applied { tenant } => ("Applied", format!("in effect for the tenant {tenant}")),
        Outcome::Invalid { message } => ("Invalid", message.clone()),
        Outcome::Duplicate { older } => ("Duplicate", format!("{older} is older and has the same tenant")),
    };
    let previous = &object.data["status"]["conditions"][0];
    let transition_time = match previous["lastTransitionTime"].as_str() {
        Some(time) if previous["status"] == ready => time.to_owned(),
        _ => rfc3339(now_us),
    };
    let generation = object.metadata.generation;
    let condition = json!({
        "type": "Ready",
        "status": ready,
        "reason": reason,
        "message": message,
        "observedGeneration": generation,
        "lastTransitionTime": transition_time,
    });
    json!({"observedGeneration": generation, "conditions": [condition]})
}

/// Builds the status of the CacheIndex, without `lastUpdated` and `observedServer`.
fn cache_index_status(document: &Document) -> Value {
    // The schema requires unique ids, but replicas of different tenants may share an id. The last one is listed.
    let by_id: BTreeMap<_, _> = document.replicas.iter().map(|replica| (&replica.replica_id, replica)).collect();
    let replicas = by_id.into_values().take(MAX_ROWS).map(|replica| {
        json!({
            "id": replica.replica_id,
            "tenant": replica.tenant,
            "cacheMemoryBytes": replica.cache_memory_bytes,
            "hitRate": replica.hit_rate.to_string(),
            "pressure": replica.pressure.to_string(),
            "lastUpdate": replica.last_update,
        })
    });
    let tenants = document.tenants.iter().take(MAX_ROWS).map(|tenant| {
        json!({
            "id": tenant.tenant_id,
            "indexEntries": tenant.index_entries,
            "memoryUsed": tenant.memory_used,
            // Rounded, because this is a computed mean. The rate of a replica is shown as reported.
            "hitRate": format!("{:.4}", tenant.hit_rate),
        })
    });
    json!({
        "prefixes": {"summary": {"total": document.total_prefixes, "hot": document.hot_prefixes}},
        "replicas": replicas.collect::<Vec<_>>(),
        "tenants": tenants.collect::<Vec<_>>(),
    })
}
