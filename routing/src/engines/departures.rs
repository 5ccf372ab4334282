//! Decides what becomes of an engine whose sidecar has stopped.
//!
//! An engine can outlive its sidecar, so a registration is remembered after it has left the index. But an engine that
//! has announced its shutdown is *gone*, and a registration *ends* when another engine takes over its address.

use crate::IndexView;
use crate::engines::engine::Engine;
use crate::engines::pool::{Registered, Reports};
use crate::engines::scan::IndexScan;
use prefixd_index::engine::{RegisteredEngine, ReplicaId};
use prefixd_proto::inferencecache::registered_replica::Role;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which an engine is kept without a registration, a reading or a successful request.
const UNUSED_LIMIT: Duration = Duration::from_secs(600);
/// Maximum number of former registrations of a tenant.
const MAX_FORMER: usize = 1_024;
/// Time within which sidecars that are stopped together announce their shutdowns.
const STOP_SPREAD_US: u64 = 10_000_000;

/// Keeps one of a model's registrations for each rank of an engine, and finds out which are gone.
pub(super) fn settle(mut all: Vec<Registered>) -> Vec<Registered> {
    // A sidecar takes precedence over a node. A pod that reuses an address has a different replica id.
    let place = |one: &Registered| (Arc::clone(&one.engine.id), one.record.registration.info.rank);
    all.sort_by_key(|one| (place(one), one.reports == Reports::None, one.is_from_node(), Reverse(one.last_report_us)));
    all.dedup_by_key(|one| place(one));
    mark_gone(&mut all);
    all
}

/// Sets [`Registered::is_gone`] for the registrations of one model.
///
/// An engine that has left is gone if another engine reports, or has reported well after it. Otherwise only the
/// sidecars may have stopped, and the engine is needed. An engine that the operator lists is never gone.
fn mark_gone(all: &mut [Registered]) {
    let reported_until_us = |one: &Registered| if one.is_reporting() { u64::MAX } else { one.last_report_us };
    let is_prefill = |one: &Registered| one.record.registration.info.role == Role::Prefill as i32;
    // Only an engine that the same callers can use for a whole request replaces another one.
    let latest_of_substitutes = |needs_url: bool| {
        let substitutes = all.iter().filter(|one| !one.is_from_node() && !is_prefill(one));
        substitutes.filter(|one| !needs_url || one.url.is_some()).map(reported_until_us).max().unwrap_or(0)
    };
    let (with_url_us, any_us) = (latest_of_substitutes(true), latest_of_substitutes(false));
    for one in all.iter_mut().filter(|one| one.has_left && !one.is_from_node()) {
        let latest_us = if one.url.is_some() { with_url_us } else { any_us };
        one.is_gone = latest_us > one.last_report_us + STOP_SPREAD_US && !one.engine.is_listed();
    }
}

/// The current and former registrations of a tenant's sidecars.
#[derive(Default)]
pub(super) struct SeenRegistrations {
    by_id: BTreeMap<ReplicaId, Seen>,
    /// The cluster time and the applied log index at the previous update.
    updated_us: u64,
    applied_index: u64,
}

struct Seen {
    former: Former,
    engine: Arc<Engine>,
    /// When the registration was last in the index.
    seen_at: Instant,
    /// The sidecar has reported after all registrations up to this epoch. Such a registration at its address is for the
    /// same engine, and a later one is for a successor.
    shared_until_epoch: u64,
    has_successor: bool,
}

/// What is kept of a registration that has left the index.
#[derive(Clone)]
pub(super) struct Former {
    pub(super) record: RegisteredEngine,
    pub(super) has_left: bool,
    pub(super) last_report_us: u64,
}

impl SeenRegistrations {
    /// Records the current registrations, and removes those that have ended. Returns the former registrations whose
    /// engines may still work.
    pub(super) fn update(&mut self, current: &mut Vec<Registered>, index: &IndexView, scan: &IndexScan) -> Vec<Former> {
        let applied_index = index.view.status().applied_index;
        let mut ids = HashSet::new();
        let mut places = HashSet::new();
        for one in current.iter() {
            ids.insert(&one.record.registration.id);
            places.insert((&one.engine.id, one.record.registration.info.rank));
            self.record(one, applied_index, || scan.latest_other_epoch(&index.view, &one.record, one.last_report_us));
        }
        (self.updated_us, self.applied_index) = (index.now_us, applied_index);

        let mut former = Vec::new();
        let mut count = 0;
        self.by_id.retain(|id, seen| {
            if ids.contains(id) {
                return true;
            }
            let Former { record, last_report_us, .. } = &seen.former;
            seen.has_successor |=
                scan.latest_other_epoch(&index.view, record, *last_report_us) > seen.shared_until_epoch;
            let is_replaced = places.contains(&(&seen.engine.id, record.registration.info.rank));
            let is_kept = !is_replaced && seen.is_worth_keeping() && count < MAX_FORMER;
            count += usize::from(is_kept);
            if is_kept && !seen.has_successor {
                former.push(seen.former.clone());
            }
            is_kept
        });
        current.retain_mut(|one| {
            if !self.by_id[&one.record.registration.id].has_successor {
                return true;
            }
            // An engine that the operator lists stays, but the sidecar's last report was about an earlier process.
            one.reports = Reports::None;
            one.engine.is_listed()
        });
        former
    }

    /// True if another engine has recently taken over the address of a registration.
    pub(super) fn has_ended_any(&self) -> bool {
        self.by_id.values().any(|seen| seen.has_successor)
    }

    fn record(&mut self, one: &Registered, applied_index: u64, latest_other_epoch: impl FnOnce() -> u64) {
        let id = &one.record.registration.id;
        let is_same = |seen: &Seen| seen.former.record.epoch == one.record.epoch;
        let seen = match self.by_id.get_mut(id) {
            Some(seen) if is_same(seen) => seen,
            _ => self.by_id.entry(id.clone()).insert_entry(Seen::new(one, applied_index)).into_mut(),
        };
        seen.seen_at = Instant::now();
        seen.engine.clone_from(&one.engine);
        seen.former.has_left = one.has_left;
        seen.former.last_report_us = one.last_report_us;
        if !one.is_reporting() {
            seen.has_successor |= latest_other_epoch() > seen.shared_until_epoch;
            return;
        }
        seen.has_successor = false;
        if one.last_report_us > self.updated_us {
            seen.shared_until_epoch = seen.shared_until_epoch.max(self.applied_index);
        }
    }
}

impl Seen {
    fn new(one: &Registered, applied_index: u64) -> Self {
        // An epoch is the log index of its registration, unless it was restored from the backup of a longer log.
        let shared_until_epoch = Some(one.record.epoch).filter(|epoch| *epoch <= applied_index).unwrap_or(0);
        Self {
            former: Former { record: one.record.clone(), has_left: false, last_report_us: 0 },
            engine: Arc::clone(&one.engine),
            seen_at: Instant::now(),
            shared_until_epoch,
            has_successor: false,
        }
    }

    fn is_worth_keeping(&self) -> bool {
        // A listed engine needs no registration.
        if self.former.record.registration.info.is_from_node || self.engine.is_listed() || self.engine.is_unreachable()
        {
            return false;
        }
        let health = self.engine.health();
        let used_at = health.alive_at().map_or(self.seen_at, |at| at.max(self.seen_at));
        !health.keeps_failing() && used_at.elapsed() < UNUSED_LIMIT
    }
}
