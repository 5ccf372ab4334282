//! Watches of resources, and their failures.

use crate::finding_codes as codes;
use futures::{Stream, StreamExt};
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use prefixd_proto::finding::{Finding, Severity};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time after which a watch is renewed, so that a connection to a dead API server is noticed.
const WATCH_SECONDS: u32 = 30;
/// Minimum wait after a failure. It is doubled at most, at random.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time after which a failure that wasn't repeated is over. A watch that resumes has no event that says so.
const FAILURE_LIMIT: Duration = Duration::from_secs(45);
/// Maximum number of events that are applied before the objects are listed again.
const MAX_BATCH: usize = 1_024;

/// Creates a client of the API server. `flag` is the setting that needs it.
///
/// # Errors
/// There is neither a service account nor a kubeconfig.
pub async fn connect(flag: &str) -> Result<Client, String> {
    Client::try_default().await.map_err(|error| format!("{flag} needs access to Kubernetes: {error}"))
}

/// The calls to the API server that currently fail, by what they are for.
#[derive(Clone, Default)]
pub struct Failures(Arc<Mutex<BTreeMap<String, (String, Instant)>>>);

impl Failures {
    /// Records the result of an attempt to do `what`, and logs a change.
    pub(super) fn record<T>(&self, what: &str, result: &Result<T, impl Display>) {
        let mut failures = self.0.lock();
        match result {
            Ok(_) if failures.remove(what).is_some() => tracing::info!("can {what} again"),
            Err(error) if failures.insert(what.into(), (describe(error), Instant::now())).is_none() => {
                tracing::warn!(error = describe(error), "can't {what}");
            }
            _ => {}
        }
    }

    /// Forgets the failures of a source that is no longer watched.
    pub fn forget(&self, source: &str) {
        self.0.lock().retain(|what, _| !what.ends_with(source));
    }

    /// One finding for each failure.
    pub fn findings(&self) -> Vec<Finding> {
        let mut failures = self.0.lock();
        failures.retain(|_, (_, at)| at.elapsed() < FAILURE_LIMIT);
        let mut findings = Vec::new();
        for (what, (error, _)) in failures.iter() {
            let problem = format!("can't {what}, so the last known state stays in use: {error}");
            findings.push(Finding::new(Severity::Degraded, codes::KUBERNETES_FAILING, problem, ""));
        }
        findings
    }
}

/// The first line of an error, without the dump of the API server's answer that follows its message.
fn describe(error: &impl Display) -> String {
    let text = error.to_string();
    match text.lines().next().and_then(|line| line.split(" (Status {").next()).unwrap_or_default() {
        line if line.contains("404 page not found") => "its CustomResourceDefinition isn't installed".to_owned(),
        line => line.to_owned(),
    }
}

/// The complete list of the objects that match `config`, at first and after each change. It never ends, and yields
/// nothing while the API server fails. `trim` removes what needn't be kept of an object.
pub fn lists<K>(
    (api, kind): (Api<K>, K::DynamicType),
    config: watcher::Config,
    trim: fn(&mut K),
    (failures, what): (&Failures, String),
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
    let (mut writer, mut is_complete) = (Writer::new(kind), false);
    let failure = Arc::new((failures.clone(), what));
    let events = watcher(api, config.timeout(WATCH_SECONDS)).filter_map(move |event| {
        let failure = Arc::clone(&failure);
        async move {
            // `Init` comes before the call is made.
            if !matches!(event, Ok(Event::Init)) {
                failure.0.record(&failure.1, &event);
            }
            if event.is_err() {
                tokio::time::sleep(RETRY_DELAY.mul_f64(1.0 + rand::random::<f64>())).await;
            }
            event.ok()
        }
    });
    events.ready_chunks(MAX_BATCH).filter_map(move |events| {
        for mut event in events {
            match &mut event {
                Event::Apply(object) | Event::InitApply(object) => trim(object),
                Event::InitDone => is_complete = true,
                Event::Init | Event::Delete(_) => {}
            }
            writer.apply_watcher_event(&event);
        }
        std::future::ready(is_complete.then(|| writer.as_reader().state()))
    })
}
