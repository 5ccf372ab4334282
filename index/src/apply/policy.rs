//! Applies changes of policies and parameters.

use crate::apply::Index;
use crate::apply::order::eviction_order::TtlClass;
use crate::apply::stats;
use crate::catalog::settings;
use crate::catalog::settings::LookupSettings;
use crate::command::ClusterMeta;
use crate::digest;
use crate::limits::MAX_ID_BYTES;
use crate::policy::{EvictionPolicy, PolicySet};
use std::sync::Arc;

impl Index {
    /// Replaces the policy set. Removes nothing: new quotas and TTLs take effect with the next update or sweep.
    pub(crate) fn set_policies(&mut self, new: &PolicySet) {
        let is_valid = |tenant: &String| (1..=MAX_ID_BYTES).contains(&tenant.len());
        let mut new = new.clone();
        new.policies.retain(|tenant, _| is_valid(tenant));
        new.quotas.retain(|tenant, _| is_valid(tenant));
        let old_digest = digest::policies(&self.policies);
        let new_digest = digest::policies(&new);
        self.digest = self.digest.wrapping_sub(old_digest).wrapping_add(new_digest);

        let changed: Vec<(u32, TtlClass, bool)> = self
            .tenants
            .iter()
            .filter_map(|(number, tenant)| {
                let name = &tenant.shared.name;
                let (ttl, is_lfu) = (TtlClass::of(&new, name), settings::is_lfu(&new, name));
                ((ttl, is_lfu) != (tenant.ttl, tenant.is_lfu)).then_some((number, ttl, is_lfu))
            })
            .collect();
        let is_affected = |tenant: u32| changed.binary_search_by_key(&tenant, |&(number, ..)| number).is_ok();
        let affected: Vec<u32> = self
            .replicas
            .iter()
            .filter(|(_, replica)| replica.clear_number.is_none() && is_affected(replica.shared.domain.tenant.number))
            .map(|(number, _)| number)
            .collect();
        for &replica in &affected {
            self.remove_from_orders(replica);
            self.link_stats(replica, false);
        }
        for (number, ttl, is_lfu) in changed {
            let tenant = &mut self.tenants[number];
            (tenant.ttl, tenant.is_lfu) = (ttl, is_lfu);
        }
        for &replica in &affected {
            let is_lfu = self.is_lfu(replica);
            self.replicas[replica].set_lfu(is_lfu);
            self.mark_dirty(replica);
            self.link_stats(replica, true);
        }
        let without_quota: Vec<u32> = self
            .tenants
            .iter()
            .filter(|(_, t)| !new.quotas.contains_key(&*t.shared.name))
            .map(|(number, _)| number)
            .collect();
        without_quota.into_iter().for_each(|number| self.tenants[number].prefix_order = None);
        self.has_lfu = new.policies.values().any(|policy| policy.eviction == EvictionPolicy::Lfu);
        self.policies = new;
        self.publish_settings();
    }

    /// Adds a replica's stats row to the expiry order of its tenant's TTL, or removes it.
    fn link_stats(&mut self, number: u32, is_in: bool) {
        let replica = &self.replicas[number].shared;
        let Some(report) = replica.stats.load_full() else { return };
        let (key, ttl) = (stats::key(replica, &report), self.tenants[replica.domain.tenant.number].ttl);
        match is_in {
            true => self.orders.stats.insert(ttl, key),
            false => self.orders.stats.remove(ttl, &key),
        }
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
