//! Policies and parameters for lookups. The writer publishes them with each change.

use crate::limits::RESERVED_TENANT;
use crate::policy::{EvictionPolicy, PolicySet, TenantPolicy};

/// Policies and parameters for lookups.
#[derive(Clone, Debug, Default)]
pub(crate) struct LookupSettings {
    pub(crate) policies: PolicySet,
    pub(crate) default_ttl_us: u64,
}

/// Returns the TTL in a tenant's policy, in microseconds. A TTL of 0 counts as unset, and policies don't apply to the
/// reserved tenant of the self-test.
pub(crate) fn policy_ttl_us(policies: &PolicySet, tenant: &str) -> Option<u64> {
    if tenant == RESERVED_TENANT {
        return None;
    }
    policies.policies.get(tenant)?.ttl_us.filter(|&ttl_us| ttl_us > 0)
}

/// True if the tenant has an LFU policy.
pub(crate) fn is_lfu(policies: &PolicySet, tenant: &str) -> bool {
    tenant != RESERVED_TENANT
        && policies.policies.get(tenant).is_some_and(|policy| policy.eviction == EvictionPolicy::Lfu)
}

impl LookupSettings {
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
