//! Watches Kubernetes resources, and turns failed calls to the API server into log lines and findings.

use crate::finding_codes as codes;
use anyhow::Context;
use futures::{Stream, StreamExt};
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use prefixd_net::BaseUrl;
use prefixd_proto::finding::{Finding, Severity};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time after which a watch is renewed, so that a connection to a dead API server is noticed.
const WATCH_SECONDS: u32 = 30;
/// Minimum delay after a failure. Random jitter adds up to the same time again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time after which a failure expires unless it recurs. It must expire, because a watch can resume without an event.
const FAILURE_TTL: Duration = Duration::from_secs(45);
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
    Client::try_from(config).with_context(context)
}

/// True if the API server is on this machine, and the proxy comes from the environment. kubectl then connects directly.
fn is_exempt_from_proxy(config: &kube::Config) -> bool {
    let is_local = config.cluster_url.to_string().parse::<BaseUrl>().is_ok_and(|url| url.is_loopback());
    let mut environment_proxies = ["HTTPS_PROXY", "https_proxy"].into_iter().flat_map(std::env::var);
    is_local && environment_proxies.any(|proxy| proxy.parse().ok() == config.proxy_url)
}

/// The operations that currently fail. Clones share the same record.
///
/// An operation is named by a phrase that follows "can't" in messages, such as "watch the cachepolicies".
#[derive(Clone, Default)]
pub struct Failures(Arc<Mutex<BTreeMap<String, Failure>>>);

/// The latest failure of an operation.
struct Failure {
    summary: String,
    at: Instant,
}

impl Failures {
    /// Records the result of an operation, and logs when the operation begins to fail or recovers.
    pub(super) fn record<T>(&self, operation: &str, result: &Result<T, impl Display>) {
        let mut failures = self.0.lock();
        match result {
            Ok(_) => {
                if failures.remove(operation).is_some() {
                    tracing::info!("can {operation} again");
                }
            }
            Err(error) => {
                let summary = summarize(error);
                if !failures.contains_key(operation) {
                    tracing::warn!(error = summary, "can't {operation}");
                }
                failures.insert(operation.to_owned(), Failure { summary, at: Instant::now() });
            }
        }
    }

    /// Returns one finding for each failure that hasn't expired.
    pub fn findings(&self) -> Vec<Finding> {
        let mut failures = self.0.lock();
        failures.retain(|_, failure| failure.at.elapsed() < FAILURE_TTL);
        let mut findings = Vec::new();
        for (operation, failure) in failures.iter() {
            let problem = format!("can't {operation}, so the last known state stays in use: {}", failure.summary);
            let no_fix = "";
            findings.push(Finding::new(Severity::Degraded, codes::KUBERNETES_FAILING, problem, no_fix));
        }
        findings
    }
}

/// Returns the first line of an error, without the dump of the API server's response that kube appends.
fn summarize(error: &impl Display) -> String {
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
/// The stream never ends. While the API server fails, the stream yields nothing, and records the errors in `failures`
/// under the name `operation`.
pub fn watch_objects<K>(
    api: Api<K>,
    kind: K::DynamicType,
    config: watcher::Config,
    trim: fn(&mut K),
    failures: Failures,
    operation: String,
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
    let events = watcher(api, config.timeout(WATCH_SECONDS)).filter_map(move |event| {
        // `Init` precedes the request, so it doesn't prove that the API server works.
        if !matches!(event, Ok(Event::Init)) {
            failures.record(&operation, &event);
        }
        async move {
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
