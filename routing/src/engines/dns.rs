//! Resolves the engines' host names in the background. Readers use the latest result.

use crate::finding_codes as codes;
use futures::StreamExt;
use parking_lot::Mutex;
use prefixd_net::BaseUrl;
use prefixd_proto::finding::{Finding, Severity};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How often a name is resolved again.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time after which a name is forgotten that nobody asks for.
const UNUSED_LIMIT: Duration = Duration::from_secs(60);
/// Maximum number of names that are resolved at a time. Each takes a thread until the resolver answers.
const CONCURRENCY: usize = 4;

/// Cache of DNS answers.
#[derive(Default)]
pub(super) struct Hosts {
    by_url: Mutex<HashMap<BaseUrl, Host>>,
    /// Notified when a name is asked for that hasn't been resolved yet.
    pub(super) has_new_name: Notify,
}

struct Host {
    addresses: Vec<SocketAddr>,
    added_at: Instant,
    resolved_at: Option<Instant>,
    used_at: Instant,
}

impl Hosts {
    /// Addresses of a URL, sorted; none if its name hasn't been resolved yet.
    pub(super) fn addresses(&self, url: &BaseUrl) -> Vec<SocketAddr> {
        if let Some(ip) = url.ip() {
            return vec![SocketAddr::new(ip.to_canonical(), url.port())];
        }
        let mut hosts = self.by_url.lock();
        let used_at = Instant::now();
        let host = hosts.entry(url.clone()).or_insert(Host {
            addresses: Vec::new(),
            added_at: used_at,
            resolved_at: None,
            used_at,
        });
        host.used_at = used_at;
        if host.resolved_at.is_none() {
            self.has_new_name.notify_one();
        }
        host.addresses.clone()
    }

    /// True if all attempts to resolve the host of a URL have failed.
    pub(super) fn is_unresolvable(&self, url: &BaseUrl) -> bool {
        self.by_url.lock().get(url).is_some_and(|host| host.resolved_at.is_some() && host.addresses.is_empty())
    }

    /// True if each name has had an answer or a failure.
    pub(super) fn are_resolved(&self) -> bool {
        self.by_url.lock().values().all(|host| host.resolved_at.is_some())
    }

    /// True if a name was first asked for less than `age` ago.
    pub(super) fn has_name_younger_than(&self, age: Duration) -> bool {
        self.by_url.lock().values().any(|host| host.added_at.elapsed() < age)
    }

    /// Resolves the names that are due. After a failure the old addresses stay, and their health checks decide.
    pub(super) async fn resolve(&self) {
        let due: Vec<BaseUrl> = {
            let mut hosts = self.by_url.lock();
            hosts.retain(|_, host| host.used_at.elapsed() < UNUSED_LIMIT);
            let due = hosts.iter().filter(|(_, host)| host.resolved_at.is_none_or(|at| at.elapsed() >= INTERVAL));
            due.map(|(url, _)| url.clone()).collect()
        };
        let resolve = async |url: BaseUrl| {
            let found = tokio::net::lookup_host((url.host(), url.port())).await.map(one_family);
            let mut hosts = self.by_url.lock();
            let Some(host) = hosts.get_mut(&url) else { return };
            match found {
                Ok(addresses) => host.addresses = addresses,
                Err(error) if host.resolved_at.is_none() => {
                    tracing::warn!(%url, %error, "can't resolve the host of an engine")
                }
                Err(_) => {}
            }
            host.resolved_at = Some(Instant::now());
        };
        futures::stream::iter(due).for_each_concurrent(CONCURRENCY, resolve).await;
    }
}

/// Describes a URL without an address.
pub(crate) fn unresolved_finding(url: &BaseUrl) -> Finding {
    let problem = format!("can't resolve the host of {url}");
    Finding::new(Severity::Degraded, codes::HOST_UNRESOLVED, problem, "check its spelling")
}

/// Resolves a URL now. Returns no address after a failure or a timeout.
pub(crate) async fn look_up(url: &BaseUrl) -> Vec<SocketAddr> {
    const TIMEOUT: Duration = Duration::from_secs(4);
    if let Some(ip) = url.ip() {
        return vec![SocketAddr::new(ip.to_canonical(), url.port())];
    }
    match tokio::time::timeout(TIMEOUT, tokio::net::lookup_host((url.host(), url.port()))).await {
        Ok(Ok(found)) => one_family(found),
        _ => Vec::new(),
    }
}

/// Leaves out IPv6 addresses if there are others, so that an engine with both isn't counted twice.
fn one_family(found: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let (v4, v6): (Vec<_>, Vec<_>) = found.partition(SocketAddr::is_ipv4);
    let mut addresses = if v4.is_empty() { v6 } else { v4 };
    addresses.sort();
    addresses.dedup();
    addresses
}
