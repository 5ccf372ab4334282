//! Counters of authorized and rejected calls on the internal HTTP port.

use crate::auth::AuthError;
use crate::metrics::family::counters_by;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use strum::{EnumCount, VariantArray};

/// Path of the internal HTTP port.
#[derive(Copy, Clone, Debug, PartialEq, Eq, EnumCount, VariantArray)]
pub enum InternalPath {
    /// /snapshot.
    Snapshot,
    /// /policy.
    Policy,
    /// /probe.
    Probe,
    /// /explain.
    Explain,
    /// /overview and /requests.
    Overview,
}

impl InternalPath {
    fn metric_name_and_paths(self) -> (&'static str, &'static str) {
        match self {
            Self::Snapshot => ("inferencecache_snapshot_auth", "/snapshot"),
            Self::Policy => ("inferencecache_policy_auth", "/policy"),
            Self::Probe => ("inferencecache_probe_auth", "/probe"),
            Self::Explain => ("prefixd_explain_auth", "/explain"),
            Self::Overview => ("prefixd_overview_auth", "/overview and /requests"),
        }
    }
}

/// Calls by path and result of the authorization.
#[derive(Debug, Default)]
pub struct AuthCounters([PathCounters; InternalPath::COUNT]);

#[derive(Debug, Default)]
struct PathCounters {
    ok: AtomicU64,
    unauthenticated: AtomicU64,
    forbidden: AtomicU64,
    unavailable: AtomicU64,
}

impl AuthCounters {
    /// Counts one call.
    pub fn count<T>(&self, path: InternalPath, result: &Result<T, AuthError>) {
        let counters = &self.0[path as usize];
        let counter = match result {
            Ok(_) => &counters.ok,
            Err(AuthError::Unauthenticated) => &counters.unauthenticated,
            Err(AuthError::Forbidden) => &counters.forbidden,
            Err(AuthError::Unavailable(_)) => &counters.unavailable,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        for &path in InternalPath::VARIANTS {
            let (name, paths) = path.metric_name_and_paths();
            let help = format!("Token checks for {paths}: ok, unauth, forbidden, or error if the token review failed");
            let PathCounters { ok, unauthenticated, forbidden, unavailable } = &self.0[path as usize];
            let results = [("ok", ok), ("unauth", unauthenticated), ("forbidden", forbidden), ("error", unavailable)];
            counters_by(encoder, name, &help, "result", results)?;
        }
        Ok(())
    }
}
