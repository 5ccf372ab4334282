//! On the leader, applies the CachePolicy and CacheTenant resources, and writes their status and the CacheIndex status.
//! A new leader relists the resources, so that it never applies an older state than its predecessor.

use crate::http::internal::snapshot::{self, Document};
use crate::http::internal::time::rfc3339;
use crate::kubernetes::resources::{self, Outcome, Outcomes};
use crate::kubernetes::watch::{Failures, lists};
use futures::StreamExt;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams, PostParams};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use prefixd_index::command::Command;
use prefixd_net::audit;
use prefixd_raft::Node;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How often leadership is checked, and a failed proposal is repeated.
const TICK: Duration = Duration::from_millis(500);
/// Minimum time between two scans of the index for the totals, and its multiple of the time that a scan takes.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
const SCAN_INTERVAL_FACTOR: u32 = 50;
/// Time limit of a call to the API server.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Name of the CacheIndex.
const INDEX_NAME: &str = "cluster-default";
/// Maximum number of replicas and tenants in its status, since the API server limits the size of an object.
const MAX_ROWS: usize = 2_000;

struct Controller {
    client: Client,
    node: Node,
    node_name: String,
    failures: Failures,
    /// CachePolicy and CacheTenant.
    kinds: [ApiResource; 2],
}

/// Does the work whenever this node leads. It never returns.
pub(super) async fn run(client: Client, node: Node, node_name: String, failures: Failures) {
    let kinds = [("CachePolicy", "cachepolicies"), ("CacheTenant", "cachetenants")];
    let kinds = kinds.map(|(kind, plural)| resources::of_contract(kind, plural));
    let controller = Controller { client, node, node_name, failures, kinds };
    let until_leads = async |leads: bool| {
        while controller.node.leads() != leads {
            tokio::time::sleep(TICK).await;
        }
    };
    loop {
        until_leads(true).await;
        let (applied, outcomes) = watch::channel(Default::default());
        tokio::select! {
            () = until_leads(false) => {}
            () = controller.apply(applied) => {}
            () = controller.write_statuses(outcomes) => {}
        }
    }
}

impl Controller {
    /// Keeps the replicated policies equal to the resources, and sends the outcomes once they are.
    async fn apply(&self, applied: watch::Sender<[Outcomes; 2]>) {
        let [mut policy_lists, mut tenant_lists] = self.kinds.clone().map(|kind| {
            let (what, api) = (format!("watch the {}", kind.plural), Api::all_with(self.client.clone(), &kind));
            let trim = |object: &mut DynamicObject| object.metadata.managed_fields = None;
            lists((api, kind), watcher::Config::default(), trim, (&self.failures, what)).boxed()
        });
        let (mut policies, mut tenants, mut is_pending) = (None, None, false);
        loop {
            tokio::select! {
                list = policy_lists.next() => policies = list,
                list = tenant_lists.next() => tenants = list,
                () = tokio::time::sleep(TICK), if is_pending => {}
            }
            let Some((policies, tenants)) = policies.as_ref().zip(tenants.as_ref()) else { continue };
            let (set, outcomes) = resources::policy_set(policies, tenants);
            let is_change = self.node.view().policies() != set;
            let proposed = self.node.propose(Command::SetPolicy(set)).await;
            if is_change && let Ok(index) = proposed {
                tracing::info!(target: audit::TARGET, index, "replaced the policies by the resources in Kubernetes");
            }
            self.failures.record("apply the CachePolicy and CacheTenant resources", &proposed);
            is_pending = proposed.is_err();
            if !is_pending {
                applied.send_replace(outcomes);
            }
        }
    }

    async fn write_statuses(&self, mut outcomes: watch::Receiver<[Outcomes; 2]>) {
        let (mut entries, mut written, mut scan_at) = (BTreeMap::new(), Value::Null, Instant::now());
        loop {
            if Instant::now() >= scan_at {
                let (view, started) = (self.node.view(), Instant::now());
                let scan = tokio::task::spawn_blocking(move || snapshot::document(&view.summary()));
                let Ok(document) = scan.await else { return };
                scan_at = Instant::now() + SCAN_INTERVAL.max(started.elapsed() * SCAN_INTERVAL_FACTOR);
                entries = document.tenants.iter().map(|one| (one.tenant_id.clone(), one.index_entries)).collect();
                let status = index_status(&document);
                if status != written && self.call("write the CacheIndex", self.write_index(status.clone())).await {
                    written = status;
                }
            }
            let current = outcomes.borrow_and_update().clone();
            for ((kind, objects), entries) in self.kinds.iter().zip(current).zip([None, Some(&entries)]) {
                for (object, outcome) in objects {
                    let status = status(&object, &outcome, entries, &rfc3339(self.node.now_us()));
                    if object.data["status"] != status {
                        let api =
                            Api::namespaced_with(self.client.clone(), &object.namespace().unwrap_or_default(), kind);
                        let what = format!("write the status of the {}", kind.plural);
                        self.call(&what, patch_status(&api, &object.name_any(), &status)).await;
                    }
                }
            }
            // The objects that were just written return through the watch.
            tokio::time::sleep(TICK).await;
            _ = tokio::time::timeout_at(scan_at.into(), outcomes.changed()).await;
        }
    }

    async fn write_index(&self, mut status: Value) -> kube::Result<()> {
        let kind = resources::of_contract("CacheIndex", "cacheindices");
        let api = Api::all_with(self.client.clone(), &kind);
        status["lastUpdated"] = rfc3339(self.node.now_us()).into();
        status["observedServer"] = self.node_name.as_str().into();
        let object = DynamicObject::new(INDEX_NAME, &kind).data(json!({"spec": {}}));
        match patch_status(&api, INDEX_NAME, &status).await {
            Err(kube::Error::Api(error)) if error.code == 404 => api.create(&PostParams::default(), &object).await?,
            result => return result,
        };
        patch_status(&api, INDEX_NAME, &status).await
    }

    /// Makes a call with a time limit, and records its failure. Returns true if it succeeded.
    async fn call(&self, what: &str, call: impl Future<Output = kube::Result<()>>) -> bool {
        let result = match tokio::time::timeout(CALL_TIMEOUT, call).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(elapsed) => Err(elapsed.to_string()),
        };
        self.failures.record(what, &result);
        result.is_ok()
    }
}

async fn patch_status(api: &Api<DynamicObject>, name: &str, status: &Value) -> kube::Result<()> {
    let patch = Patch::Merge(json!({"status": status}));
    api.patch_status(name, &PatchParams::default(), &patch).await.map(drop)
}

/// The status of a CachePolicy, or of a CacheTenant if the `entries` of all tenants are given.
fn status(object: &DynamicObject, outcome: &Outcome, entries: Option<&BTreeMap<String, u64>>, now: &str) -> Value {
    let (ready, reason, message) = match outcome {
        Outcome::Applied(tenant) => ("True", "Applied", format!("in effect for the tenant {tenant}")),
        Outcome::Invalid(reason) => ("False", "Invalid", reason.clone()),
        Outcome::Duplicate(older) => ("False", "Duplicate", format!("{older} is older and has the same tenant")),
    };
    let (old, generation) = (&object.data["status"]["conditions"][0], object.metadata.generation);
    let since = old["lastTransitionTime"].as_str().filter(|_| old["status"] == ready).unwrap_or(now);
    let condition = json!({
        "type": "Ready", "status": ready, "reason": reason, "message": message,
        "observedGeneration": generation, "lastTransitionTime": since,
    });
    let mut status = json!({"observedGeneration": generation, "conditions": [condition]});
    if let Some(entries) = entries {
        let count = if let Outcome::Applied(tenant) = outcome { entries.get(tenant).copied() } else { None };
        status["indexEntries"] = count.unwrap_or(0).into();
    }
    status
}

/// The status of the CacheIndex, without its time and its server.
fn index_status(document: &Document) -> Value {
    // The list is keyed by the id alone, which replicas of different tenants may share.
    let replicas: BTreeMap<_, _> = document.replicas.iter().map(|one| (&one.replica_id, one)).collect();
    let replicas = replicas.into_values().take(MAX_ROWS).map(|one| {
        json!({
            "id": one.replica_id, "tenant": one.tenant, "cacheMemoryBytes": one.cache_memory_bytes,
            "hitRate": one.hit_rate.to_string(), "pressure": one.pressure.to_string(), "lastUpdate": one.last_update,
        })
    });
    let tenants = document.tenants.iter().take(MAX_ROWS).map(|one| {
        json!({
            "id": one.tenant_id, "indexEntries": one.index_entries, "memoryUsed": one.memory_used,
            "hitRate": format!("{:.4}", one.hit_rate),
        })
    });
    json!({
        "prefixes": {"summary": {"total": document.total_prefixes, "hot": document.hot_prefixes}},
        "replicas": replicas.collect::<Vec<_>>(),
        "tenants": tenants.collect::<Vec<_>>(),
    })
}
