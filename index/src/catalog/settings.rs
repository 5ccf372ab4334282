//! Policies and parameters for lookups. The writer publishes them with each change.

use crate::limits::RESERVED_TENANT;
use crate::policy::{EvictionPolicy, PolicySet, TenantPolicy};

/// Policies and parameters for lookups.
#[derive(Clone, Debug, Default)]
pub(crate) struct LookupSettings {
    pub(crate) policies: PolicySet,
    pub(crate) default_ttl_us: u64,
}

/// Returns the policy that decides when a tenant's entries are removed. The reserved tenant of the self-test has none.
fn retention_policy<'p>(set: &'p PolicySet, tenant: &str) -> Option<&'p TenantPolicy> {
    if tenant == RESERVED_TENANT { None } else { set.policies.get(tenant) }
}

/// Returns the TTL in a tenant's policy, in microseconds. A TTL of 0 counts as unset.
pub(crate) fn policy_ttl_us(set: &PolicySet, tenant: &str) -> Option<u64> {
    retention_policy(set, tenant)?.ttl_us.filter(|&ttl_us| ttl_us > 0)
}

/// True if the tenant's least frequently used entries are evicted first.
pub(crate) fn is_lfu(set: &PolicySet, tenant: &str) -> bool {
    retention_policy(set, tenant).is_some_and(|policy| policy.eviction == EvictionPolicy::Lfu)
}

impl LookupSettings {
    /// Returns the policy for a tenant's lookups. Unlike retention, it makes no exception for the reserved tenant.
    #[inline]
    pub(crate) fn policy(&self, tenant: &str) -> Option<&TenantPolicy> {
        self.policies.policies.get(tenant)
    }

    /// Returns the TTL of a tenant's entries in microseconds: from its policy, or else the default.
    pub(crate) fn ttl_us(&self, tenant: &str) -> u64 {
        policy_ttl_us(&self.policies, tenant).unwrap_or(self.default_ttl_us)
    }

    pub(crate) fn is_lfu(&self, tenant: &str) -> bool {
        is_lfu(&self.policies, tenant)
    }
}
