//! Lists the tenants with their sizes and limits, for operators. It reads the shared tables without locks.

use crate::catalog::tables::{NamedItem, Tables};
use crate::limits::RESERVED_TENANT;
use crate::lookup::explain::full_quota;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Size and limits of a tenant. The names of the fields are those of the JSON output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantStatus {
    /// Name of the tenant.
    pub tenant: String,
    /// Number of entries.
    pub entries: u64,
    /// Number of distinct prefixes.
    pub prefixes: u64,
    /// Memory on this node, if the caller has added it from [`crate::Index::tenant_memory`].
    pub memory_bytes: Option<u64>,
    /// Maximum number of prefixes.
    pub quota: Option<u64>,
    /// See [`crate::View::full_quota`].
    pub is_quota_full: bool,
    /// Time to live in microseconds: from the tenant's policy, or else the default.
    pub ttl_us: u64,
    /// Entries that the quota or the cap has evicted, since this node loaded its snapshot or the tenant was last empty.
    pub evicted_entries: u64,
}

/// Implements [`crate::View::tenants`].
pub(crate) fn list(tables: &Tables) -> Vec<TenantStatus> {
    let settings = tables.settings.load();
    let guard = tables.names.guard();
    let mut names: BTreeSet<String> = settings.policies.quotas.keys().cloned().collect();
    names.extend(settings.policies.policies.keys().cloned());
    names.extend(tables.engines.load().iter().map(|engine| engine.id().tenant.clone()));
    for item in tables.names.values(&guard) {
        if let NamedItem::Tenant(tenant) = item {
            names.insert(tenant.name.to_string());
        }
    }
    names.remove(RESERVED_TENANT);

    let mut rows = Vec::new();
    for name in names {
        let counts = tables.tenant(&name, &guard);
        rows.push(TenantStatus {
            entries: counts.map_or(0, |counts| counts.entries.get()),
            prefixes: counts.map_or(0, |counts| counts.prefixes.get()),
            memory_bytes: None,
            quota: settings.policies.quotas.get(&name).copied(),
            is_quota_full: full_quota(tables, &name).is_some(),
            ttl_us: settings.ttl_us(&name),
            evicted_entries: counts.map_or(0, |counts| counts.evicted_entries.get()),
            tenant: name,
        });
    }
    rows.sort_by_key(|row| Reverse((row.is_quota_full, row.entries)));
    rows
}
