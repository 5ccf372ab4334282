//! Model of evictions for [`crate::simulation::checker`]: which entries policies, quotas and the cap may have removed, and which
//! limits hold now. The order of eviction can depend on more than ages, so an entry may be marked although it is still there.

use crate::simulation::checker::tenant;
use prefixd_index::command::ClusterMeta;
use prefixd_index::policy::{EvictionPolicy, PolicySet};
use std::collections::{BTreeMap, BTreeSet};

/// An entry by the log.
#[derive(Copy, Clone, Debug)]
pub(super) struct ModelEntry {
    /// The update that set it last.
    pub(super) update: u64,
    pub(super) seen_us: u64,
    /// True when a quota, the cap or a sweep may have removed it.
    pub(super) may_be_gone: bool,
}

/// Entries by (client, hash).
pub(super) type Entries = BTreeMap<(u64, u8), ModelEntry>;

/// The limits that the log has set.
#[derive(Default)]
pub(super) struct Limits {
    policies: PolicySet,
    /// Until the log has one, the default of a new index.
    meta: ClusterMeta,
    /// Tenants whose quota was enforced since it was last changed.
    enforced: BTreeSet<&'static str>,
    /// True if the cap was enforced since it was last changed. Like a quota, it takes effect with an update or a sweep.
    is_cap_enforced: bool,
}

const TENANTS: [&str; 2] = ["t0", "t1"];

impl Limits {
    pub(super) fn set_meta(&mut self, meta: ClusterMeta) {
        self.is_cap_enforced &= meta.max_entries == self.meta.max_entries;
        self.meta = meta;
    }

    pub(super) fn set_policies(&mut self, set: &PolicySet) {
        self.policies = set.clone();
        self.enforced.clear();
    }

    pub(super) fn ttl_us(&self, tenant: &str) -> u64 {
        let own = self.policies.policies.get(tenant).and_then(|policy| policy.ttl_us);
        own.unwrap_or(self.meta.default_ttl_us)
    }

    /// Enforces a tenant's quota and the cap after its update; returns how many entries were marked.
    pub(super) fn after_update(&mut self, tenant: &'static str, entries: &mut Entries) -> usize {
        self.enforce_quota(tenant, entries) + self.enforce_cap(entries)
    }

    /// Marks expired entries and enforces all limits; returns how many entries were marked.
    pub(super) fn after_sweep(&mut self, now_us: u64, entries: &mut Entries) -> usize {
        let mut marked = 0;
        for ((client, _), entry) in entries.iter_mut() {
            let is_expired = now_us.saturating_sub(entry.seen_us) >= self.ttl_us(tenant(*client));
            marked += usize::from(is_expired && !entry.may_be_gone);
            entry.may_be_gone |= is_expired;
        }
        marked
            + TENANTS.map(|tenant| self.enforce_quota(tenant, entries)).iter().sum::<usize>()
            + self.enforce_cap(entries)
    }

    /// Marks the prefixes of a tenant that are not certainly among the freshest ones that fit its quota.
    fn enforce_quota(&mut self, of: &'static str, entries: &mut Entries) -> usize {
        let Some(&quota) = self.policies.quotas.get(of) else { return 0 };
        self.enforced.insert(of);
        // A prefix is as fresh as its freshest holder: between that of the certain entries and that of all entries.
        let mut freshest: BTreeMap<u8, (u64, Option<u64>)> = BTreeMap::new();
        for ((_, hash), entry) in entries.iter().filter(|((client, _), _)| tenant(*client) == of) {
            let (at_most, at_least) = freshest.entry(*hash).or_default();
            *at_most = entry.seen_us.max(*at_most);
            if !entry.may_be_gone {
                *at_least = Some(entry.seen_us).max(*at_least);
            }
        }
        let is_safe = |hash: u8| {
            let own = freshest[&hash].1;
            let rivals = freshest.iter().filter(|(other, (at_most, _))| **other != hash && Some(*at_most) >= own);
            (rivals.count() as u64) < quota
        };
        mark(entries, |(client, hash), _| tenant(client) == of && !is_safe(hash))
    }

    /// Marks the entries that are not certainly among the freshest ones that their tenant keeps. Victims come from the
    /// largest tenant, so each keeps an equal share of the cap, and what the others leave. With LFU, it marks all.
    fn enforce_cap(&mut self, entries: &mut Entries) -> usize {
        self.is_cap_enforced = true;
        let Some(cap) = self.max_entries() else { return 0 };
        if entries.len() as u64 <= cap {
            return 0;
        }
        let has_lfu = self.policies.policies.values().any(|policy| policy.eviction == EvictionPolicy::Lfu);
        let seen: Vec<_> = entries.iter().map(|((client, _), entry)| (tenant(*client), entry.seen_us)).collect();
        let is_safe = |of: &str, own_us: u64| {
            let others = seen.iter().filter(|(tenant, _)| *tenant != of).count() as u64;
            let rivals = seen.iter().filter(|(tenant, seen_us)| *tenant == of && *seen_us >= own_us).count() as u64;
            rivals <= (cap / TENANTS.len() as u64).max(cap.saturating_sub(others))
        };
        mark(entries, |(client, _), entry| has_lfu || !is_safe(tenant(client), entry.seen_us))
    }

    /// Most prefixes of a tenant that lookups may show; `None` while its quota is not enforced.
    pub(super) fn max_prefixes(&self, tenant: &str) -> Option<u64> {
        self.enforced.contains(tenant).then(|| self.policies.quotas[tenant])
    }

    /// Most entries that lookups may show; `None` while there is no cap, or it is not enforced.
    pub(super) fn max_entries(&self) -> Option<u64> {
        (self.is_cap_enforced && self.meta.max_entries > 0).then_some(self.meta.max_entries)
    }
}

fn mark(entries: &mut Entries, is_evictable: impl Fn((u64, u8), &ModelEntry) -> bool) -> usize {
    let mut marked = 0;
    for (key, entry) in entries.iter_mut() {
        if !entry.may_be_gone && is_evictable(*key, entry) {
            entry.may_be_gone = true;
            marked += 1;
        }
    }
    marked
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(seen: &[((u64, u8), u64)]) -> Entries {
        let entry = |seen_us| ModelEntry { update: 1, seen_us, may_be_gone: false };
        seen.iter().map(|(key, seen_us)| (*key, entry(*seen_us))).collect()
    }

    fn marked(entries: &Entries) -> Vec<(u64, u8)> {
        entries.iter().filter(|(_, entry)| entry.may_be_gone).map(|(key, _)| *key).collect()
    }

    #[test]
    fn a_quota_marks_all_but_the_freshest_prefixes_of_its_tenant() {
        let mut limits = Limits::default();
        limits.set_policies(&PolicySet { quotas: [("t0".into(), 2)].into(), ..PolicySet::default() });
        assert_eq!(limits.max_prefixes("t0"), None, "nothing was enforced yet");
        // Clients 0 and 2 belong to t0 and share the hash 1, which is as fresh as the fresher of the two.
        let mut held = entries(&[((0, 1), 10), ((2, 1), 40), ((0, 2), 20), ((2, 3), 30), ((1, 1), 1)]);
        limits.after_update("t0", &mut held);
        assert_eq!((marked(&held), limits.max_prefixes("t0")), (vec![(0, 2)], Some(2)));
        // Any of several equally fresh ones may go.
        let mut held = entries(&[((0, 1), 10), ((0, 2), 20), ((0, 3), 20), ((0, 4), 20)]);
        limits.after_update("t0", &mut held);
        assert_eq!(marked(&held).len(), 4);
    }

    #[test]
    fn the_cap_marks_the_oldest_entries_and_a_sweep_the_expired_ones() {
        let mut limits = Limits::default();
        limits.set_meta(ClusterMeta { max_entries: 2, default_ttl_us: 1_000, ..ClusterMeta::default() });
        let mut held = entries(&[((0, 1), 10), ((1, 2), 20), ((2, 3), 30)]);
        limits.after_update("t0", &mut held);
        assert_eq!(marked(&held), vec![(0, 1)]);
        let mut held = entries(&[((0, 1), 10), ((1, 2), 20)]);
        limits.after_sweep(1_015, &mut held);
        assert_eq!(marked(&held), vec![(0, 1)]);
    }
}
