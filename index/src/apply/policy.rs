//! Applies changes of the tenants' policies, and of the cluster-wide parameters ([`ClusterMeta`]).

use crate::apply::Index;
use crate::apply::order::eviction_order::{StatsKey, TtlClass};
use crate::apply::stats;
use crate::catalog::settings::{self, LookupSettings};
use crate::command::ClusterMeta;
use crate::digest;
use crate::limits::is_valid_name;
use crate::policy::{EvictionPolicy, PolicySet, TenantChange, TenantPolicy};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Index {
    /// Replaces the policy set. Removes nothing: new quotas and TTLs take effect with the next update or sweep.
    /// Policies and quotas with an invalid tenant name are dropped.
    pub(crate) fn set_policies(&mut self, new: &PolicySet) {
        let mut new = new.clone();
        new.policies.retain(|tenant, _| is_valid_name(tenant));
        new.quotas.retain(|tenant, _| is_valid_name(tenant));
        let old_digest = digest::policies(&self.policies);
        let new_digest = digest::policies(&new);
        self.digest = self.digest.wrapping_sub(old_digest).wrapping_add(new_digest);

        self.has_lfu_tenants = new.policies.values().any(|policy| policy.eviction == EvictionPolicy::Lfu);
        self.policies = new;
        self.update_tenants();
        self.publish_settings();
    }

    /// Changes the quota or TTL of one tenant. A policy that no longer sets anything is removed.
    pub(crate) fn change_tenant(&mut self, change: &TenantChange) {
        let mut set = self.policies.clone();
        match change.quota {
            Some(Some(quota)) => _ = set.quotas.insert(change.tenant.clone(), quota),
            Some(None) => _ = set.quotas.remove(&change.tenant),
            None => {}
        }
        if let Some(ttl_us) = change.ttl_us {
            let policy = TenantPolicy { ttl_us, ..set.policies.remove(&change.tenant).unwrap_or_default() };
            if policy != TenantPolicy::default() {
                set.policies.insert(change.tenant.clone(), policy);
            }
        }
        self.set_policies(&set);
    }

    /// Applies the current policies to the state of all tenants.
    fn update_tenants(&mut self) {
        // The policy determines where a replica is in the orders, so it must leave them before the policy changes.
        let replicas = self.replicas_to_reorder();
        for &replica in &replicas {
            self.remove_from_orders(replica);
            if let Some((ttl, key)) = self.stats_order_key(replica) {
                self.orders.stats.remove(ttl, &key);
            }
        }
        for tenant in self.tenants.values_mut() {
            let name = &*tenant.shared.name;
            tenant.ttl = TtlClass::of(&self.policies, name);
            tenant.is_lfu = settings::is_lfu(&self.policies, name);
            if !self.policies.quotas.contains_key(name) {
                tenant.prefix_order = None;
            }
        }
        for &replica in &replicas {
            let state = &mut self.replicas[replica];
            state.set_rank_by(self.tenants[state.shared.domain.tenant.number].rank_by());
            self.mark_age_dirty(replica);
            self.mark_victim_dirty(replica);
            if let Some((ttl, key)) = self.stats_order_key(replica) {
                self.orders.stats.insert(ttl, key);
            }
        }
    }

    /// Returns the numbers of the replicas whose tenant has a new TTL or eviction policy, except for cleared replicas.
    fn replicas_to_reorder(&self) -> Vec<u32> {
        let mut changed_tenants = BTreeSet::new();
        for (number, tenant) in self.tenants.iter() {
            let ttl = TtlClass::of(&self.policies, &tenant.shared.name);
            let is_lfu = settings::is_lfu(&self.policies, &tenant.shared.name);
            if ttl != tenant.ttl || is_lfu != tenant.is_lfu {
                changed_tenants.insert(number);
            }
        }
        let mut replicas = Vec::new();
        for (number, replica) in self.replicas.iter() {
            if !replica.is_cleared() && changed_tenants.contains(&replica.shared.domain.tenant.number) {
                replicas.push(number);
            }
        }
        replicas
    }

    /// Returns the place of a replica's stats in the expiry order, if it has stats.
    fn stats_order_key(&self, replica_number: u32) -> Option<(TtlClass, StatsKey)> {
        let replica = &self.replicas[replica_number].shared;
        let logged = replica.logged_stats.load_full()?;
        Some((self.tenants[replica.domain.tenant.number].ttl, stats::expiry_key(replica, &logged)))
    }

    /// Returns the TTL of a tenant in microseconds.
    pub(super) fn ttl_us(&self, tenant: &str) -> u64 {
        settings::policy_ttl_us(&self.policies, tenant).unwrap_or(self.meta.default_ttl_us)
    }

    /// Replaces the parameters. Lower limits take effect with the next updates and sweeps.
    pub(crate) fn set_meta(&mut self, meta: &ClusterMeta) {
        self.meta = meta.clone();
        self.publish_settings();
    }

    /// Publishes policies and parameters to lookups.
    pub(crate) fn publish_settings(&self) {
        let settings = LookupSettings { policies: self.policies.clone(), default_ttl_us: self.meta.default_ttl_us };
        self.tables.settings.store(Arc::new(settings));
    }
}
