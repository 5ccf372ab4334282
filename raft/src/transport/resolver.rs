//! Finds the IP addresses of peers and connects to them, also while DNS is slow, down or out of date.
//!
//! Name lookups run in the background, at most one for each peer, and a result is kept until a later lookup succeeds. A
//! connection waits for DNS only if no address is known. A member's requests reveal its address too, which helps
//! while DNS still returns the address of a replaced pod.
//!
//! A *target* is a peer's host:port, and an *address* is an IP address and port at which it may be reached.

use crate::environment;
use crate::finding_codes as codes;
use futures::StreamExt;
use futures::TryFutureExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use prefixd_proto::finding::{Finding, Severity};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Shortest pause between two lookups of a target while connections are attempted.
const CONNECTING_LOOKUP_PAUSE: Duration = Duration::from_millis(500);
/// Pause between two background lookups of a target.
const BACKGROUND_LOOKUP_PAUSE: Duration = Duration::from_secs(5);
/// Duration above which a lookup is reported as slow.
const SLOW_LOOKUP: Duration = Duration::from_secs(1);
/// Time for which a finished slow lookup is reported, unless a later lookup finishes.
const REPORT_PERIOD: Duration = Duration::from_secs(10);
/// Head start of each address over the next one, and the interval at which a connection looks for new addresses.
const HEAD_START: Duration = Duration::from_millis(50);
/// Interval of further attempts at an address that doesn't answer. The kernel's own retransmissions back off.
const REDIAL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of remembered peers. Above it, all are forgotten.
const MAX_HOSTS: usize = 256;

/// Resolves a target. Blocks.
type Lookup = Arc<dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync>;

/// The IP addresses of peers, by target.
pub(crate) struct Resolver {
    lookup: Lookup,
    hosts: Mutex<BTreeMap<String, Arc<Mutex<Host>>>>,
}

/// What is known about one target.
#[derive(Default)]
struct Host {
    /// Result of the last successful lookup.
    resolved: Vec<SocketAddr>,
    /// The IP address from which the peer's last request came, with the port of the target.
    request_source: Option<SocketAddr>,
    /// Address of the last connection.
    connected: Option<SocketAddr>,
    /// Address at which another node or program has answered.
    suspect: Option<SocketAddr>,
    /// Start of the lookup in flight.
    pending_since: Option<Instant>,
    last_lookup: Option<FinishedLookup>,
}

/// The outcome of a name lookup.
struct FinishedLookup {
    ended: Instant,
    duration: Duration,
    error: Option<Arc<io::Error>>,
}

/// A lookup that takes longer than [`SLOW_LOOKUP`].
#[derive(Clone, Debug)]
pub(crate) struct SlowLookup {
    target: String,
    /// Time that the lookup took, or has taken so far.
    duration: Duration,
    state: LookupState,
}

#[derive(Clone, Debug)]
enum LookupState {
    Pending,
    Succeeded,
    Failed(Arc<io::Error>),
}

impl Host {
    fn new(target: &str) -> Self {
        // An IP address resolves to itself, and is never looked up.
        let resolved = Vec::from_iter(target.parse::<SocketAddr>().ok());
        Self { resolved, ..Self::default() }
    }

    /// The known addresses, with the suspect address last.
    fn addresses(&self) -> Vec<SocketAddr> {
        let mut addresses = self.resolved.clone();
        addresses.extend(self.request_source);
        addresses.sort_by_key(|addr| Some(*addr) == self.suspect);
        addresses
    }

    fn is_lookup_due(&self, pause: Duration) -> bool {
        self.pending_since.is_none() && self.last_lookup.as_ref().is_none_or(|last| last.ended.elapsed() >= pause)
    }

    fn finish_lookup(&mut self, started: Instant, result: io::Result<Vec<SocketAddr>>) {
        let mut lookup = FinishedLookup { ended: Instant::now(), duration: started.elapsed(), error: None };
        match result {
            Ok(addresses) => self.resolved = addresses,
            Err(error) => lookup.error = Some(Arc::new(error)),
        }
        self.pending_since = None;
        self.last_lookup = Some(lookup);
    }

    /// The error of the last lookup, unless another lookup is in flight.
    fn lookup_error(&self) -> Option<io::Error> {
        if self.pending_since.is_some() {
            return None;
        }
        self.last_lookup.as_ref()?.error.clone().map(io::Error::other)
    }

    /// The last lookup if it was slow, or else the lookup in flight if it is slow.
    fn slow_lookup(&self, target: &str, now: Instant) -> Option<SlowLookup> {
        let target = target.to_owned();
        if let Some(last) = &self.last_lookup
            && last.duration > SLOW_LOOKUP
            && now.saturating_duration_since(last.ended) < REPORT_PERIOD
        {
            let state = last.error.clone().map_or(LookupState::Succeeded, LookupState::Failed);
            return Some(SlowLookup { target, duration: last.duration, state });
        }
        let duration = now.saturating_duration_since(self.pending_since?);
        (duration > SLOW_LOOKUP).then_some(SlowLookup { target, duration, state: LookupState::Pending })
    }
}

impl Default for Resolver {
    /// Uses the resolver of the operating system.
    fn default() -> Self {
        Self::new(environment::lookup_host)
    }
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { lookup: Arc::new(lookup), hosts: Mutex::default() }
    }

    /// Records that a request of the peer at `target` came from `ip`.
    pub(crate) fn record_source(&self, target: &str, ip: IpAddr) {
        let port = target.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        if let Some(port) = port
            && !is_ip_address(target)
        {
            self.host(target).lock().request_source = Some(SocketAddr::new(ip.to_canonical(), port));
        }
    }

    /// Records that the last connection to `target` has reached another node or program. Its address is tried last from
    /// now on, but is kept, because DNS may be down.
    pub(crate) fn mark_suspect(&self, target: &str) {
        let host = self.host(target);
        let mut host = host.lock();
        host.suspect = host.connected;
    }

    /// Looks up `target` in the background if that is due, so that its address is current when DNS goes down.
    pub(crate) fn refresh(&self, target: &str) {
        self.start_lookup(target, &self.host(target), BACKGROUND_LOOKUP_PAUSE);
    }

    /// Connects to `target` with `dial`. Attempts at the known addresses start [`HEAD_START`] apart, and the first
    /// connection wins. The caller must limit the time.
    ///
    /// # Errors
    /// All known addresses have failed, even if a lookup is in flight; or no address is known, and the lookup has
    /// failed.
    pub(crate) async fn connect<S, F>(&self, target: &str, dial: impl Fn(SocketAddr) -> F) -> io::Result<S>
    where
        F: Future<Output = io::Result<S>>,
    {
        let host = self.host(target);
        let mut attempts = FuturesUnordered::new();
        let mut tried_at: HashMap<SocketAddr, Instant> = HashMap::new();
        let mut connect_error: Option<io::Error> = None;
        loop {
            self.start_lookup(target, &host, CONNECTING_LOOKUP_PAUSE);
            let addresses = host.lock().addresses();
            let is_due = |addr: &SocketAddr| tried_at.get(addr).is_none_or(|at| at.elapsed() >= REDIAL_INTERVAL);
            let next = addresses.into_iter().find(is_due);
            if let Some(addr) = next {
                tried_at.insert(addr, Instant::now());
                attempts.push(dial(addr).map_ok(move |socket| (addr, socket)));
            }
            // Without an attempt in flight, give up if anything has failed. Otherwise keep waiting for the lookup.
            if attempts.is_empty()
                && let Some(error) = connect_error.take().or_else(|| host.lock().lookup_error())
            {
                return Err(error);
            }
            tokio::select! {
                biased;
                Some(attempt) = attempts.next() => match attempt {
                    Ok((addr, socket)) => {
                        host.lock().connected = Some(addr);
                        return Ok(socket);
                    }
                    Err(error) => connect_error = Some(error),
                },
                () = tokio::time::sleep(HEAD_START) => {}
            }
        }
    }

    /// Returns the lookups that are slow at the time `now`, sorted by target.
    pub(crate) fn slow_lookups(&self, now: Instant) -> Vec<SlowLookup> {
        self.hosts.lock().iter().filter_map(|(target, host)| host.lock().slow_lookup(target, now)).collect()
    }

    fn host(&self, target: &str) -> Arc<Mutex<Host>> {
        let mut hosts = self.hosts.lock();
        if hosts.len() >= MAX_HOSTS && !hosts.contains_key(target) {
            hosts.clear();
        }
        hosts.entry(target.to_owned()).or_insert_with(|| Arc::new(Mutex::new(Host::new(target)))).clone()
    }

    /// Starts a lookup, unless one is in flight or has ended within `pause`.
    fn start_lookup(&self, target: &str, host: &Arc<Mutex<Host>>, pause: Duration) {
        let started = Instant::now();
        {
            let mut host = host.lock();
            if is_ip_address(target) || !host.is_lookup_due(pause) {
                return;
            }
            host.pending_since = Some(started);
        }
        let lookup = self.lookup.clone();
        let target = target.to_owned();
        let host = host.clone();
        environment::spawn_blocking(move || {
            let result = lookup(&target);
            host.lock().finish_lookup(started, result);
        });
    }
}

fn is_ip_address(target: &str) -> bool {
    target.parse::<SocketAddr>().is_ok()
}

/// Reports the slowest of the slow lookups.
pub(crate) fn finding(lookups: &[SlowLookup]) -> Option<Finding> {
    let slowest = lookups.iter().max_by_key(|lookup| lookup.duration)?;
    let seconds = slowest.duration.as_secs_f64();
    let outcome = match &slowest.state {
        LookupState::Failed(error) => format!("failed after {seconds:.1} s ({error})"),
        LookupState::Pending => format!("has had no answer for {seconds:.1} s"),
        LookupState::Succeeded => format!("took {seconds:.1} s"),
    };
    let problem = format!("DNS is slow or down: the name lookup of {} {outcome}", slowest.target);
    let fix = "check the name servers in /etc/resolv.conf; the known addresses of peers stay in use";
    Some(Finding::new(Severity::Degraded, codes::NAME_LOOKUPS_SLOW, problem, fix))
}

#[cfg(test)]
mod tests;
