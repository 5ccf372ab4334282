//! Compares prefixd's routing with a simple policy on live traffic. See docs/measure-the-gain.md.
//!
//! No node coordinates a comparison. Its `plan` is part of the live state, and every node receives all records. Each
//! node therefore switches policies, adds up the `measures`, watches for `harm` and writes the `report` by itself.

mod estimate;
mod harm;
mod key_harm;
mod key_samples;
mod measures;
mod plan;
mod report;
mod row;

pub use measures::Measure;
pub(crate) use plan::Plan;
pub use report::{CONFIDENCE_PERCENT, KeyReport, Period, Report, format_seconds};
pub use row::Row;

use crate::journal::record::RequestRecord;
use crate::journal::unanswered::UnansweredRequests;
use crate::outbox::Outbox;
use arc_swap::ArcSwapOption;
use key_harm::WatchedKeys;
use key_samples::KeySamples;
use measures::{Sample, Sums};
use parking_lot::Mutex;
use prefixd_routing_protocols::live::update::Kind;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The latest comparison that a node knows.
pub(crate) struct Comparisons {
    latest: Mutex<Option<Comparison>>,
    /// A copy of its plan, which requests read without a lock.
    plan: ArcSwapOption<Plan>,
    outbox: Outbox,
}

#[derive(Serialize, Deserialize)]
struct Comparison {
    plan: Plan,
    harm: Option<String>,
    /// The requests before the start, or else the first requests.
    before: Sums,
    /// The measured requests of each period.
    periods: Vec<Sample>,
    /// The same for the busiest keys.
    keys: KeySamples,
    /// The longest wait of an answered request, before or since the start.
    longest_wait_us: u64,
    #[serde(skip)]
    window: harm::Window,
    /// `None` until [`Comparisons::watch_keys`] has been called.
    #[serde(skip)]
    watched_keys: Option<WatchedKeys>,
}

impl Comparisons {
    pub(super) fn new(outbox: Outbox) -> Self {
        Self { latest: Mutex::default(), plan: ArcSwapOption::empty(), outbox }
    }

    pub(crate) fn plan(&self) -> Option<Arc<Plan>> {
        self.plan.load_full()
    }

    /// Starts a comparison on all nodes. The `recent` requests show what clients are used to.
    pub(crate) fn start(&self, plan: Plan, recent: &[Arc<RequestRecord>]) -> Result<(), String> {
        let mut latest = self.latest.lock();
        if latest.as_ref().is_some_and(|latest| plan.start_us < latest.plan.end_us) {
            return Err("a comparison is running: `prefixd ctl compare` shows it, and --stop ends it".to_owned());
        }
        let mut before = Sums::default();
        let mut longest_wait_us = 0;
        for record in recent.iter().filter(|record| plan.covers(record)) {
            before.add(record);
            longest_wait_us = longest_wait_us.max(answered_after_us(record));
        }
        tracing::info!(pool = plan.pool, baseline = plan.baseline.as_str(), "started a comparison");
        let periods = vec![Sample::default(); 2 * plan.pairs];
        let comparison = Comparison {
            plan,
            harm: None,
            before,
            periods,
            keys: KeySamples::default(),
            longest_wait_us,
            window: harm::Window::default(),
            watched_keys: None,
        };
        self.publish(latest.insert(comparison));
        Ok(())
    }

    /// Ends the running comparison on all nodes.
    pub(crate) fn stop(&self, now_us: u64) {
        if let Some(running) = self.latest.lock().as_mut().filter(|latest| now_us < latest.plan.end_us) {
            tracing::info!("stopped the comparison");
            running.plan.end_us = now_us;
            self.publish(running);
        }
    }

    pub(crate) fn report(&self, now_us: u64) -> Option<Report> {
        let latest = self.latest.lock();
        let Comparison { plan, periods, keys, harm, .. } = latest.as_ref()?;
        Some(Report::new(now_us, plan, periods, keys, harm.clone()))
    }

    /// Begins to watch the keys if the comparison is new to this node. `recent` has the newest request first.
    pub(super) fn watch_keys<'a>(&self, recent: impl Iterator<Item = &'a RequestRecord>) {
        let mut latest = self.latest.lock();
        let Some(new) = latest.as_mut().filter(|latest| latest.watched_keys.is_none()) else { return };
        let mut earlier = Vec::new();
        for record in recent {
            let is_routed = record.routing.is_some() && !is_clients_error(record);
            if is_routed && new.plan.covers(record) && record.start_us < new.plan.start_us {
                earlier.push(record);
            }
        }
        earlier.reverse();
        new.watched_keys = Some(WatchedKeys::new(&earlier));
    }

    /// Adds a request for inference that has ended at any node.
    pub(super) fn add(&self, now_us: u64, record: &RequestRecord) {
        let mut latest = self.latest.lock();
        let Some(comparison) = latest.as_mut() else { return };
        if let Some(harm) = comparison.add(now_us, record).filter(|_| now_us < comparison.plan.end_us) {
            self.end_for_harm(now_us, comparison, harm);
        }
    }

    /// Ends the running comparison if requests of this node hang.
    pub(super) fn check_unanswered(&self, now_us: u64, unanswered: &UnansweredRequests) {
        let mut latest = self.latest.lock();
        let Some(running) = latest.as_mut().filter(|latest| now_us < latest.plan.end_us) else { return };
        let mut overdue = unanswered.overdue(now_us);
        overdue.retain(|request| running.plan.has_routed(request));
        let of_pool = harm::of_overdue(now_us, &overdue, running.longest_wait_us);
        let of_key = running.watched_keys.as_ref().and_then(|keys| keys.of_overdue(now_us, overdue));
        if let Some(harm) = of_pool.or(of_key) {
            self.end_for_harm(now_us, running, harm);
        }
    }

    fn end_for_harm(&self, now_us: u64, comparison: &mut Comparison, harm: String) {
        tracing::warn!("ended the comparison, because {harm}");
        comparison.plan.end_us = now_us;
        comparison.harm = Some(harm);
        self.publish(comparison);
    }

    /// The latest comparison, for a node that has just subscribed.
    pub(crate) fn update(&self) -> Option<Kind> {
        self.latest.lock().as_ref().map(Comparison::update)
    }

    /// Merges the comparison of another node. The later start and the earlier end win. `None` if it is invalid.
    pub(crate) fn hear(&self, json: &[u8]) -> Option<()> {
        let heard: Comparison = serde_json::from_slice(json).ok()?;
        if heard.periods.is_empty() || heard.periods.len() != heard.plan.pairs.checked_mul(2)? {
            return None;
        }
        if !heard.keys.is_valid(heard.periods.len()) {
            return None;
        }
        let order = |comparison: &Comparison| (comparison.plan.start_us, comparison.plan.seed);
        let mut latest = self.latest.lock();
        match latest.as_mut() {
            Some(own) if order(own) > order(&heard) => {}
            Some(own) if order(own) == order(&heard) => own.merge(heard),
            _ => *latest = Some(heard),
        }
        self.plan.store(latest.as_ref().map(|latest| Arc::new(latest.plan.clone())));
        Some(())
    }

    fn publish(&self, comparison: &Comparison) {
        self.plan.store(Some(Arc::new(comparison.plan.clone())));
        self.outbox.publish("", || comparison.update());
    }
}

impl Comparison {
    /// Adds a request, and describes the harm that it reveals.
    fn add(&mut self, now_us: u64, record: &RequestRecord) -> Option<String> {
        let plan = &self.plan;
        let period = plan.period_at(record.start_us).filter(|period| *period < self.periods.len())?;
        let policy = plan.policy_at(record.start_us)?;
        if !plan.covers(record) || record.routing != Some(policy) || is_clients_error(record) {
            return None;
        }
        self.longest_wait_us = self.longest_wait_us.max(answered_after_us(record));
        if plan.measured_us(period).contains(&record.start_us) {
            self.periods[period].add(record);
        }
        if self.before.requests() < harm::MIN_REQUESTS {
            self.before.add(record);
        }
        let of_other_policy = (0..period).filter(|earlier| plan.is_baseline(*earlier) != plan.is_baseline(period));
        let mut earlier_sums = of_other_policy.map(|earlier| &self.periods[earlier].sums);
        let usual = earlier_sums.rfind(|sums| sums.requests() >= harm::MIN_REQUESTS);
        let of_pool = self.window.add(now_us, record, usual.unwrap_or(&self.before));
        let of_key = self.add_to_key(record, period);
        let harm = of_pool.or(of_key)?;
        Some(format!("{harm}, most recently with {}", policy.as_str()))
    }

    /// Adds a request to the figures of its key, and describes the harm to that key.
    fn add_to_key(&mut self, record: &RequestRecord, period: usize) -> Option<String> {
        let name = record.key.as_ref()?;
        let key = self.watched_keys.as_mut()?.get(name);
        let is_measured = self.plan.measured_us(period).contains(&record.start_us);
        let harm = key.add(record, self.plan.is_baseline(period), is_measured);
        if let Some(samples) = self.keys.admit(name, key.requests, self.periods.len())
            && is_measured
        {
            samples[period].add(record);
        }
        harm
    }

    /// Takes over an earlier end, and the periods of which the other node has seen more.
    fn merge(&mut self, other: Self) {
        if other.plan.end_us < self.plan.end_us {
            self.plan.end_us = other.plan.end_us;
            self.harm = other.harm;
        }
        for (own, heard) in self.periods.iter_mut().zip(other.periods) {
            own.merge(heard);
        }
        self.keys.merge(other.keys);
    }

    fn update(&self) -> Kind {
        Kind::Comparison(serde_json::to_vec(self).unwrap_or_default())
    }
}

fn is_clients_error(record: &RequestRecord) -> bool {
    record.has_failed() && record.failure_cause().is_none()
}

/// The wait of a request; 0 unless it ended with an answer.
fn answered_after_us(record: &RequestRecord) -> u64 {
    if record.is_answered() { record.wait_us() } else { 0 }
}
