//! Watches Kubernetes resources, and turns failed calls to the API server into log lines and findings.

use crate::advice::findings::NO_FIX;
use crate::finding_codes as codes;
use anyhow::Context;
use futures::{Stream, StreamExt};
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, Resource};
use prefixd_net::BaseUrl;
use prefixd_net::failures::{Failing, Failures, Operation};
use prefixd_proto::finding::{Finding, Severity};
use serde::de::DeserializeOwned;
use std::error::Error;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

/// Time after which a watch is renewed, so that a connection to a dead API server is noticed.
const WATCH_SECONDS: u32 = 30;
/// Longest wait for data from the API server. It expires before kube would repeat a silent watch without an error.
const READ_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 4);
/// Minimum delay after a failure. Random jitter adds up to the same time again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time without an error after which a watch counts as working, because it can resume without an event.
const QUIET_TIME: Duration = Duration::from_secs(45);
/// Maximum number of events that are applied before the next list is yielded.
const MAX_BATCH: usize = 1_024;

/// Creates a client of the API server. `flag` is the setting that needs it.
///
/// # Errors
/// There is neither a service account nor a kubeconfig.
pub async fn connect(flag: &str) -> anyhow::Result<Client> {
    let context = || format!("{flag} needs access to Kubernetes");
    let mut config = kube::Config::infer().await.with_context(context)?;
    if is_exempt_from_proxy(&config) {
        config.proxy_url = None;
    }
    // kubectl and curl also accept a proxy without a scheme.
    if let Some(proxy) = config.proxy_url.as_mut().filter(|proxy| proxy.scheme().is_none()) {
        *proxy = format!("http://{proxy}").parse().with_context(context)?;
    }
    client_with_time_limits(config).with_context(context)
}

/// Creates a client whose calls fail within [`QUIET_TIME`], so that silence proves that a watch works.
fn client_with_time_limits(mut config: kube::Config) -> kube::Result<Client> {
    config.read_timeout = Some(READ_TIMEOUT);
    config.reset_reader_on_write = true;
    // All callers repeat their calls, and report the errors.
    config.default_retry = false;
    Client::try_from(config)
}

/// True if the API server is on this machine, and the proxy comes from the environment. kubectl then connects directly.
fn is_exempt_from_proxy(config: &kube::Config) -> bool {
    let is_local = config.cluster_url.to_string().parse::<BaseUrl>().is_ok_and(|url| url.is_loopback());
    let mut environment_proxies = ["HTTPS_PROXY", "https_proxy"].into_iter().flat_map(std::env::var);
    is_local && environment_proxies.any(|proxy| proxy.parse().ok() == config.proxy_url)
}

/// Returns a finding for each call to the API server that keeps failing.
pub fn findings(calls: &Failures) -> Vec<Finding> {
    let mut findings = Vec::new();
    for Failing { operation, last_error } in calls.failing() {
        let problem = format!("can't {operation}, so the last known state stays in use: {last_error}");
        findings.push(Finding::new(Severity::Degraded, codes::KUBERNETES_FAILING, problem, NO_FIX));
    }
    findings
}

/// Returns the first line of an error, without the dump of the API server's response that kube appends.
pub(super) fn summarize(error: &dyn Error) -> String {
    let text = error.to_string();
    let first_line = text.lines().next().unwrap_or_default();
    let message = first_line.split_once(" (Status {").map_or(first_line, |(message, _dump)| message);
    // The API server answers an unknown kind with this plain text instead of a status object.
    if message.contains("404 page not found") {
        return "its CustomResourceDefinition isn't installed".to_owned();
    }
    message.to_owned()
}

/// Watches the objects that match `config`, and yields their complete list at first and after each change. `trim`
/// removes unused fields from an object before it is stored.
///
/// The stream never ends. While the API server fails, the stream yields nothing, and records the errors in `watching`.
pub fn watch_objects<K>(
    api: Api<K>,
    kind: K::DynamicType,
    config: watcher::Config,
    trim: fn(&mut K),
    watching: Operation,
) -> impl Stream<Item = Vec<Arc<K>>> + Send + use<K>
where
    K: Resource<DynamicType: Clone + Eq + Hash + Send + Sync>
        + Clone
        + DeserializeOwned
        + Debug
        + Send
        + Sync
        + 'static,
{
    let events = tokio_stream::StreamExt::timeout(watcher(api, config.timeout(WATCH_SECONDS)), QUIET_TIME);
    let events = events.filter_map(move |event| {
        match &event {
            // `Init` precedes the request, so it doesn't prove that the API server works.
            Ok(Ok(Event::Init)) => {}
            Ok(Err(error)) => watching.record_error(summarize(error)),
            Ok(Ok(_)) | Err(_) => watching.clear(),
        }
        async move {
            let event = event.ok()?;
            if event.is_err() {
                tokio::time::sleep(RETRY_DELAY.mul_f64(1.0 + rand::random::<f64>())).await;
            }
            event.ok()
        }
    });
    let mut writer = Writer::new(kind);
    // Never reset: during a relist, the writer keeps the previous objects until `InitDone`.
    let mut has_first_list = false;
    events.ready_chunks(MAX_BATCH).filter_map(move |events| {
        for mut event in events {
            match &mut event {
                Event::Apply(object) | Event::InitApply(object) => trim(object),
                Event::InitDone => has_first_list = true,
                Event::Init | Event::Delete(_) => {}
            }
            writer.apply_watcher_event(&event);
        }
        std::future::ready(has_first_list.then(|| writer.as_reader().state()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::resources::policy_kind;
    use bytes::Bytes;
    use http_body_util::Full;
    use kube::ResourceExt;
    use kube::api::DynamicObject;
    use serde_json::{Value, json};
    use std::convert::Infallible;
    use tokio::sync::{Mutex, mpsc};

    /// Returns a client whose requests get these responses, in order.
    fn client(responses: mpsc::UnboundedReceiver<Value>) -> Client {
        let responses = Arc::new(Mutex::new(responses));
        let respond = move |_: hyper::Request<kube::client::Body>| {
            let responses = Arc::clone(&responses);
            async move {
                let body = format!("{}\n", responses.lock().await.recv().await.unwrap());
                Ok::<_, Infallible>(hyper::Response::new(Full::new(Bytes::from(body))))
            }
        };
        Client::new(tower::service_fn(respond), "default")
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_list_fails_before_the_watch_counts_as_working() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut config = kube::Config::new(format!("http://{}", silent.local_addr().unwrap()).parse().unwrap());
        // Paused time could pass while the kernel connects.
        config.connect_timeout = None;
        let api = Api::<DynamicObject>::all_with(client_with_time_limits(config).unwrap(), &policy_kind());
        let began = tokio::time::Instant::now();
        let parameters = kube::api::ListParams::default();
        let mut list = std::pin::pin!(api.list(&parameters));
        while tokio::time::timeout(Duration::from_millis(10), &mut list).await.is_err() {
            assert!(began.elapsed() + RETRY_DELAY * 2 < QUIET_TIME, "the call has no time limit");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn yields_each_change_and_each_new_list() {
        let (api_server, responses) = mpsc::unbounded_channel();
        let api = Api::<DynamicObject>::all_with(client(responses), &policy_kind());
        let watching = Failures::default().operation("watch");
        let mut lists = watch_objects(api, policy_kind(), watcher::Config::default(), |_| {}, watching).boxed();
        let object = |name: &str| json!({"metadata": {"name": name, "resourceVersion": "1"}});
        let list = |name: &str| json!({"metadata": {"resourceVersion": "1"}, "items": [object(name)]});
        let event = |kind: &str, name: &str| json!({"type": kind, "object": object(name)});
        let status = json!({"status": "Failure", "reason": "Expired", "message": "too old", "code": 410});
        let expired = json!({"type": "ERROR", "object": status});
        for (responses, expected) in [
            (vec![list("a")], vec!["a"]),
            (vec![event("ADDED", "b")], vec!["a", "b"]),
            (vec![event("DELETED", "a")], vec!["b"]),
            (vec![expired.clone(), list("c")], vec!["c"]),
            (vec![expired.clone(), list("d")], vec!["d"]),
        ] {
            for response in responses {
                api_server.send(response).unwrap();
            }
            let mut names = Vec::new();
            while let Ok(Some(objects)) = tokio::time::timeout(RETRY_DELAY * 3, lists.next()).await {
                names = objects.iter().map(|object| object.name_any()).collect();
            }
            names.sort();
            assert_eq!(names, expected);
        }
    }
}
