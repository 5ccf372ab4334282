//! Counters of authorized and rejected calls on the internal HTTP port.

use crate::auth::AuthError;
use crate::metrics::family::counters;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

const RESULTS: [&str; 4] = ["ok", "unauth", "forbidden", "error"];

/// Path of the internal HTTP port.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum InternalPath {
    /// /snapshot.
    Snapshot,
    /// /policy.
    Policy,
    /// /probe.
    Probe,
    /// /explain.
    Explain,
    /// /overview.
    Overview,
}

/// Name and help text of each path's metric, in the order of [`InternalPath`].
const FAMILIES: [(&str, &str); 5] = [
    ("inferencecache_snapshot_auth", "Calls of /snapshot by result of the authorization"),
    ("inferencecache_policy_auth", "Calls of /policy by result of the authorization"),
    ("inferencecache_probe_auth", "Calls of /probe by result of the authorization"),
    ("prefixd_explain_auth", "Calls of /explain by result of the authorization"),
    ("prefixd_overview_auth", "Calls of /overview by result of the authorization"),
];

/// Calls by path and result of the authorization.
#[derive(Debug, Default)]
pub struct AuthCounters([[AtomicU64; RESULTS.len()]; FAMILIES.len()]);

impl AuthCounters {
    /// Counts one call.
    pub fn count<T>(&self, path: InternalPath, result: &Result<T, AuthError>) {
        let [ok, unauth, forbidden, error] = &self.0[path as usize];
        let count = match result {
            Ok(_) => ok,
            Err(AuthError::Unauthenticated) => unauth,
            Err(AuthError::Forbidden) => forbidden,
            Err(AuthError::Unavailable(_)) => error,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        for ((name, help), counts) in FAMILIES.into_iter().zip(&self.0) {
            let samples = RESULTS.iter().zip(counts);
            let samples = samples.map(|(result, n)| ([("result", *result)], n.load(Ordering::Relaxed)));
            counters(encoder, name, help, samples)?;
        }
        Ok(())
    }
}
