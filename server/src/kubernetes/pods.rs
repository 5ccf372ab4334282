//! Finds the pods of the pools. They are saved in the data directory, for a start while the API server is away.

use crate::config::Settings;
use crate::kubernetes::Kubernetes;
use crate::kubernetes::resources::{self, InferencePoolSpec};
use crate::kubernetes::watch::{Failures, lists};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher;
use kube::{Api, Client};
use prefixd_routing::engines::pods::{PodEngine, PodSelector, PodSource, Selection};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Name of the file in the data directory.
const FILE: &str = "pods.json";
/// Longest time that a starting node waits for the first lists.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time that the start waits for the file.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);

type EnginesBySource = BTreeMap<String, Vec<PodEngine>>;

/// Keeps the pods in `found` current, with a task on `runtime`. Returns once all were listed, or that is overdue.
pub(super) async fn start(client: &Client, settings: &Settings, found: &Kubernetes, runtime: &Handle) {
    let mut unlisted: BTreeMap<_, _> =
        settings.engines.pod_sources().map(|one| (one.text.clone(), one.clone())).collect();
    if unlisted.is_empty() {
        return;
    }
    let path = settings.data_dir.join(FILE);
    let mut all = tokio::time::timeout(LOAD_TIMEOUT, load(path.clone())).await.unwrap_or_default();
    all.retain(|source, _| unlisted.contains_key(source));
    found.pods.store(Arc::new(all.clone()));
    let watch = |(text, source): (&String, &PodSource)| {
        let text = text.clone();
        engines(client, source, &found.failures).map(move |engines| (text.clone(), engines))
    };
    let mut changes = stream::select_all(unlisted.iter().map(watch));
    let (pods, (sender, listed)) = (Arc::clone(&found.pods), oneshot::channel::<()>());
    let (to_save, latest) = tokio::sync::watch::channel(EnginesBySource::new());
    runtime.spawn(save(path, latest));
    runtime.spawn(async move {
        let mut sender = Some(sender);
        while let Some((source, engines)) = changes.next().await {
            let is_first = unlisted.remove(&source).is_some();
            let has_changed = is_first || all.get(&source) != Some(&engines);
            if has_changed {
                tracing::info!(source, engines = engines.len(), "found the ready pods of a pool");
                all.insert(source, engines);
                pods.store(Arc::new(all.clone()));
                sender.take_if(|_| unlisted.is_empty());
                to_save.send_replace(all.clone());
            }
        }
    });
    _ = tokio::time::timeout(FIRST_LIST_TIMEOUT, listed).await;
}

/// The engines of a source, at first and whenever they may have changed.
fn engines(client: &Client, source: &PodSource, failures: &Failures) -> BoxStream<'static, Vec<PodEngine>> {
    let (api, failures) = (Api::<Pod>::namespaced(client.clone(), &source.namespace), failures.clone());
    let what = format!("watch {}", source.text);
    let name = match &source.selection {
        Selection::Labels(selector) => return selected(api, selector.clone(), (&failures, what)).boxed(),
        Selection::InferencePool(name) => name,
    };
    let kind = resources::inference_pool();
    let pools = (Api::namespaced_with(client.clone(), &source.namespace, &kind), kind);
    let by_name = watcher::Config::default().fields(&format!("metadata.name={name}"));
    let selectors = lists(pools, by_name, |_| {}, (&failures, what.clone()))
        .map(|pools| resources::spec::<InferencePoolSpec>(pools.first()?).ok()?.selector())
        .boxed();
    let what = format!("watch the pods of {}", source.text);
    let start = (selectors, None, stream::pending().boxed());
    let follow = stream::unfold(start, move |(mut selectors, mut current, mut pods): (_, _, BoxStream<'_, _>)| {
        let (api, failures, what) = (api.clone(), failures.clone(), what.clone());
        async move {
            loop {
                tokio::select! {
                    engines = pods.next() => return Some((engines?, (selectors, current, pods))),
                    selector = selectors.next() => {
                        let selector = selector?;
                        if current.as_ref() != Some(&selector) {
                            pods = match selector.clone() {
                                Some(selector) => selected(api.clone(), selector, (&failures, what.clone())).boxed(),
                                None => stream::iter([Vec::new()]).chain(stream::pending()).boxed(),
                            };
                            current = Some(selector);
                        }
                    }
                }
            }
        }
    });
    follow.boxed()
}

/// The engines of the pods that match a selector.
fn selected(
    api: Api<Pod>,
    selector: PodSelector,
    failures: (&Failures, String),
) -> impl Stream<Item = Vec<PodEngine>> + Send + use<> {
    let trim = |pod: &mut Pod| (pod.spec, pod.metadata.managed_fields, pod.metadata.annotations) = (None, None, None);
    lists((api, ()), watcher::Config::default().labels(&selector.labels), trim, failures).map(move |pods| {
        let on_ports = |(ip, pod): (IpAddr, Arc<str>)| {
            selector
                .ports
                .iter()
                .map(move |port| PodEngine { address: SocketAddr::new(ip, *port), pod: Arc::clone(&pod) })
        };
        let mut engines: Vec<_> = pods.iter().filter_map(|pod| candidate(pod)).flat_map(on_ports).collect();
        engines.sort();
        engines
    })
}

/// The address of a pod and its name with the beginning of its UID, if it is ready and isn't terminating.
fn candidate(pod: &Pod) -> Option<(IpAddr, Arc<str>)> {
    let (metadata, status) = (&pod.metadata, pod.status.as_ref()?);
    let is_ready = status.conditions.iter().flatten().any(|one| one.type_ == "Ready" && one.status == "True");
    let name = format!("{}.{:.8}", metadata.name.as_ref()?, metadata.uid.as_ref()?);
    let ip = status.pod_ip.as_ref()?.parse().ok()?;
    (is_ready && metadata.deletion_timestamp.is_none()).then(|| (ip, name.into()))
}

async fn load(path: PathBuf) -> EnginesBySource {
    let read = move || serde_json::from_slice(&std::fs::read(path).ok()?).ok();
    tokio::task::spawn_blocking(read).await.ok().flatten().unwrap_or_default()
}

/// Saves the latest pods, one write at a time, so that a stalled disk blocks only one thread.
async fn save(path: PathBuf, mut latest: tokio::sync::watch::Receiver<EnginesBySource>) {
    let write = |path: &Path, text: Vec<u8>| {
        let draft = path.with_extension("tmp");
        std::fs::write(&draft, text).and_then(|()| std::fs::rename(draft, path))
    };
    while latest.changed().await.is_ok() {
        let text = serde_json::to_vec(&*latest.borrow_and_update()).unwrap_or_default();
        let path = path.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || write(&path, text)).await {
            tracing::debug!(%error, "can't save the pods of the pools");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_ready_pods_that_are_not_terminating_are_candidates() {
        let pod = |ready: &str, deleted: Option<&str>, ip: Option<&str>| {
            let metadata = json!({"name": "vllm-0", "uid": "0123456789", "deletionTimestamp": deleted});
            let conditions = json!([{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": ready}]);
            let pod = json!({"metadata": metadata, "status": {"podIP": ip, "conditions": conditions}});
            candidate(&serde_json::from_value(pod).unwrap())
        };
        assert_eq!(pod("True", None, Some("10.0.0.1")), Some(([10, 0, 0, 1].into(), "vllm-0.01234567".into())));
        assert_eq!(pod("False", None, Some("10.0.0.1")), None);
        assert_eq!(pod("True", Some("2026-01-01T00:00:00Z"), Some("10.0.0.1")), None);
        assert_eq!(pod("True", None, None), None);
    }
}
