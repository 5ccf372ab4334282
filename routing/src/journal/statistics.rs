//! Sums of the requests of the last hour, in intervals of this node's clock.

use crate::WaitCause;
use crate::journal::advice::advice;
use crate::journal::histogram::Histogram;
use crate::journal::history::Estimates;
use crate::journal::record::{Cause, Pattern, RequestRecord};
use crate::journal::summary::{CauseRow, Point, Row, Source, Summary, Totals, WaitRow};
use crate::journal::waiting::Group;
use hashbrown::HashMap;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

/// Seconds that are kept, and those of one interval for the charts and for the tables.
const KEPT_SECONDS: u64 = 3_600;
const SLOT_SECONDS: u64 = 2;
const TABLE_SECONDS: u64 = 30;
const MAX_POINTS: u64 = 120;
/// Maximum number of engines, and of keys, in the tables of one interval. Further rows are only included in the totals.
const MAX_ROWS: usize = 2_048;
/// Maximum number of clients with avoidable tokens in one interval, and the most that a summary names for each cause.
const MAX_SOURCES: usize = 64;
const SHOWN_SOURCES: usize = 5;
const MAX_SLOWEST: usize = 10;
const MAX_FAILED: usize = 20;

/// The intervals that have had a request, the oldest first.
pub(super) struct Statistics {
    started_s: u64,
    slots: VecDeque<(u64, Slot)>,
    tables: VecDeque<(u64, Tables)>,
}

/// Sums by tenant and name.
type Rows = HashMap<(Option<Arc<str>>, Arc<str>), Totals>;

#[derive(Default)]
struct Slot {
    totals: Totals,
    /// The waits of the answered requests.
    waits: Histogram,
    errors: BTreeMap<u16, u64>,
}

#[derive(Default)]
struct Tables {
    engines: Rows,
    keys: Rows,
    causes: [u64; Cause::ALL.len()],
    sources: HashMap<SourceKey, (u64, String)>,
    waits: BTreeMap<WaitCause, WaitRow>,
    slowest: Vec<Arc<RequestRecord>>,
    failed: VecDeque<Arc<RequestRecord>>,
    engines_queried: u64,
    engines_found: u64,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct SourceKey {
    /// `None` for unconfirmed tokens before a late system message.
    cause: Option<Cause>,
    pattern: Option<Pattern>,
    key: Option<Arc<str>>,
    user_agent: Option<Arc<str>>,
}

impl Slot {
    fn merge(&mut self, other: &Self) {
        self.totals += other.totals;
        for (status, count) in &other.errors {
            *self.errors.entry(*status).or_default() += count;
        }
        self.waits.add_all(&other.waits);
    }

    fn wait_us(&self, quantile: f64) -> Option<u64> {
        Some(self.waits.quantile_us(quantile)? as u64)
    }
}

impl Tables {
    /// Adds tokens to a source. In a full table, a new source replaces a smaller one.
    fn add_source(&mut self, key: SourceKey, tokens: u32, detail: &str) {
        let (sum, latest) = self.sources.entry(key).or_default();
        *sum += u64::from(tokens);
        detail.clone_into(latest);
        if self.sources.len() > MAX_SOURCES
            && let Some((smallest, _)) = self.sources.iter().min_by_key(|(_, (sum, _))| *sum)
        {
            self.sources.remove(&smallest.clone());
        }
    }

    fn wait_row(&mut self, cause: WaitCause) -> &mut WaitRow {
        self.waits.entry(cause).or_insert(WaitRow { cause, ..WaitRow::default() })
    }

    fn add_ended_waits(&mut self, cause: WaitCause, requests: u64, us: u64) {
        let row = self.wait_row(cause);
        row.ended_requests += requests;
        row.ended_us = row.ended_us.saturating_add(us);
    }

    /// The waits of the ended requests, together with the requests that are `waiting`.
    fn wait_rows(&mut self, waiting: &[Group]) -> Vec<WaitRow> {
        for group in waiting {
            let row = self.wait_row(group.cause);
            row.waiting_requests += group.requests;
            row.long_waits += group.long_waits;
            row.longest_us = row.longest_us.max(group.longest_us);
        }
        let mut rows: Vec<WaitRow> = std::mem::take(&mut self.waits).into_values().collect();
        rows.sort_by_key(|row| Reverse((row.waiting_requests, row.ended_us)));
        rows
    }

    fn add_if_slow(&mut self, record: &Arc<RequestRecord>) {
        let position = self.slowest.partition_point(|other| other.wait_us() >= record.wait_us());
        if position < MAX_SLOWEST {
            self.slowest.insert(position, Arc::clone(record));
            self.slowest.truncate(MAX_SLOWEST);
        }
    }

    fn add_failed(&mut self, record: &Arc<RequestRecord>) {
        self.failed.push_front(Arc::clone(record));
        self.failed.truncate(MAX_FAILED);
    }

    /// Adds a later interval.
    fn merge(&mut self, later: &Self) {
        for (own, rows) in [(&mut self.engines, &later.engines), (&mut self.keys, &later.keys)] {
            for (name, totals) in rows {
                *own.entry(name.clone()).or_default() += *totals;
            }
        }
        for (sum, tokens) in self.causes.iter_mut().zip(later.causes) {
            *sum += tokens;
        }
        for (key, (tokens, detail)) in &later.sources {
            let (sum, latest) = self.sources.entry(key.clone()).or_default();
            *sum += tokens;
            latest.clone_from(detail);
        }
        for row in later.waits.values() {
            self.add_ended_waits(row.cause, row.ended_requests, row.ended_us);
        }
        for record in &later.slowest {
            self.add_if_slow(record);
        }
        for record in later.failed.iter().rev() {
            self.add_failed(record);
        }
        self.engines_queried += later.engines_queried;
        self.engines_found += later.engines_found;
    }

    fn sources_of(&self, cause: Option<Cause>) -> Vec<Source> {
        let mut sources = Vec::new();
        for (source, (tokens, detail)) in self.sources.iter().filter(|(source, _)| source.cause == cause) {
            let SourceKey { pattern, key, user_agent, .. } = source.clone();
            sources.push(Source { key, user_agent, pattern, tokens: *tokens, detail: detail.clone() });
        }
        sources.sort_by_key(|source| Reverse(source.tokens));
        sources.truncate(SHOWN_SOURCES);
        sources
    }
}

impl Statistics {
    pub(super) fn new(now_s: u64) -> Self {
        Self { started_s: now_s, slots: VecDeque::new(), tables: VecDeque::new() }
    }

    /// Adds a request for inference.
    pub(super) fn add(&mut self, now_s: u64, record: &Arc<RequestRecord>, estimates: Estimates) {
        let totals = totals(record, estimates);
        let slot = current(&mut self.slots, now_s, SLOT_SECONDS);
        slot.totals += totals;
        if record.is_answered() {
            slot.waits.add(record.wait_us());
        }
        let tables = current(&mut self.tables, now_s, TABLE_SECONDS);
        if record.has_failed() {
            *slot.errors.entry(record.status.unwrap_or(0)).or_default() += 1;
            tables.add_failed(record);
        }
        add_to_row(&mut tables.keys, None, &record.key.clone().unwrap_or_default(), totals);
        for failure in &record.failures {
            add_to_row(
                &mut tables.engines,
                record.tenant.clone(),
                &failure.engine,
                Totals { requests: 1, errors: 1, ..Totals::default() },
            );
        }
        for engine in record.engine_without_failure().into_iter().chain(&record.prefill_engine) {
            add_to_row(&mut tables.engines, record.tenant.clone(), engine, Totals { errors: 0, ..totals });
        }
        let source = |cause, pattern| SourceKey {
            cause,
            pattern,
            key: record.key.clone(),
            user_agent: record.user_agent.clone(),
        };
        for computed in &record.computed {
            tables.causes[computed.cause as usize] += u64::from(computed.tokens);
            if computed.cause != Cause::New {
                tables.add_source(source(Some(computed.cause), computed.pattern), computed.tokens, &computed.detail);
            }
        }
        if estimates.has_late_system_message && estimates.unconfirmed > 0 {
            tables.add_source(source(None, None), estimates.unconfirmed, "");
        }
        for (cause, us) in record.waits.iter() {
            tables.add_ended_waits(cause, 1, us);
        }
        let has_ended_in_upload = record.duration_us == record.read_us;
        if !has_ended_in_upload {
            tables.add_if_slow(record);
        }
    }

    /// Adds prompt tokens that the engines' metrics have newly counted.
    pub(super) fn add_engine_counts(&mut self, now_s: u64, queried: u64, found: u64) {
        let tables = current(&mut self.tables, now_s, TABLE_SECONDS);
        tables.engines_queried += queried;
        tables.engines_found += found;
    }

    /// The slowest and the failed requests of all intervals.
    pub(super) fn records(&self) -> impl Iterator<Item = &Arc<RequestRecord>> {
        self.tables.iter().rev().flat_map(|(_, tables)| tables.slowest.iter().chain(&tables.failed))
    }

    /// Summarizes the intervals that overlap the last `seconds`, and the requests that are `waiting`.
    /// `compared_until_s` is the end of the latest comparison of policies.
    pub(super) fn summary(
        &self,
        now_s: u64,
        seconds: u64,
        waiting: &[Group],
        compared_until_s: Option<u64>,
    ) -> Summary {
        let from_s = now_s.saturating_sub(seconds) / TABLE_SECONDS * TABLE_SECONDS;
        let mut tables = Tables::default();
        for (_, interval) in self.tables.iter().filter(|(start_s, _)| *start_s >= from_s) {
            tables.merge(interval);
        }
        let seconds = now_s.saturating_sub(from_s.max(self.started_s));
        let step_s = (seconds / (MAX_POINTS - 2) + 1).next_multiple_of(SLOT_SECONDS);
        let mut steps: BTreeMap<u64, Slot> =
            ((now_s - seconds) / step_s..=now_s / step_s).map(|step| (step, Slot::default())).collect();
        let mut all = Slot::default();
        for (start_s, slot) in self.slots.iter().filter(|(start_s, _)| *start_s >= from_s) {
            all.merge(slot);
            steps.entry(start_s / step_s).and_modify(|step| step.merge(slot));
        }
        let point = |(step, slot): (u64, Slot)| Point {
            time_s: step * step_s,
            totals: slot.totals,
            wait_p50_us: slot.wait_us(0.5),
            wait_p95_us: slot.wait_us(0.95),
            errors: slot.errors,
        };
        let mut causes = Vec::new();
        for (cause, tokens) in Cause::ALL.into_iter().zip(tables.causes).filter(|(_, tokens)| *tokens > 0) {
            causes.push(CauseRow { cause, tokens, sources: tables.sources_of(Some(cause)) });
        }
        causes.sort_by_key(|row| Reverse(row.tokens));
        let sources = tables.sources_of(None);
        let suspected =
            CauseRow { cause: Cause::Unknown, tokens: sources.iter().map(|source| source.tokens).sum(), sources };
        let waits = tables.wait_rows(waiting);
        let mut summary = Summary {
            seconds,
            totals: all.totals,
            wait_p50_us: all.wait_us(0.5),
            wait_p95_us: all.wait_us(0.95),
            points: steps.into_iter().map(point).collect(),
            engines_queried: tables.engines_queried,
            engines_found: tables.engines_found,
            engines: rows(tables.engines),
            keys: rows(tables.keys),
            causes,
            waits,
            advice: None,
            slowest: tables.slowest,
            failed: tables.failed.into(),
        };
        let was_compared = compared_until_s.is_some_and(|end_s| end_s >= from_s);
        summary.advice = advice(&summary, &suspected, was_compared);
        summary
    }
}

/// The sums of one request.
pub(super) fn totals(record: &RequestRecord, estimates: Estimates) -> Totals {
    let prompt_tokens = record.prompt_tokens.filter(|_| !record.computed.is_empty()).unwrap_or(0);
    Totals {
        requests: 1,
        errors: record.has_failed().into(),
        prompt_tokens: prompt_tokens.into(),
        cached_tokens: prompt_tokens.saturating_sub(record.computed_tokens()).into(),
        unconfirmed_tokens: estimates.unconfirmed.into(),
        round_robin_tokens: estimates.round_robin.into(),
        saved_by_twice_the_cache: estimates.saved_by_twice_the_cache.into(),
        output_tokens: record.output_tokens.unwrap_or(0).into(),
        estimated_prompt_tokens: if record.is_prompt_estimated { prompt_tokens.into() } else { 0 },
        estimated_output_tokens: record.output_tokens.filter(|_| record.is_output_estimated).unwrap_or(0).into(),
        waited_requests: u64::from(record.waits.total_us() > 0),
    }
}

/// The interval for a time. Intervals that have become too old, or lie ahead of a clock that was set back, are dropped.
fn current<T: Default>(intervals: &mut VecDeque<(u64, T)>, now_s: u64, seconds: u64) -> &mut T {
    let start_s = now_s - now_s % seconds;
    if intervals.back().is_none_or(|(last_s, _)| *last_s != start_s) {
        intervals.retain(|(old_s, _)| *old_s < start_s && old_s + KEPT_SECONDS + TABLE_SECONDS >= start_s);
        intervals.push_back((start_s, T::default()));
    }
    let last = intervals.len() - 1;
    &mut intervals[last].1
}

fn add_to_row(rows: &mut Rows, tenant: Option<Arc<str>>, name: &Arc<str>, totals: Totals) {
    let key = (tenant, Arc::clone(name));
    if let Some(row) = rows.get_mut(&key) {
        *row += totals;
    } else if rows.len() < MAX_ROWS {
        rows.insert(key, totals);
    }
}

fn rows(by_name: Rows) -> Vec<Row> {
    let mut rows: Vec<Row> = by_name.into_iter().map(|((tenant, name), totals)| Row { tenant, name, totals }).collect();
    rows.sort_by(|a, b| b.totals.prompt_tokens.cmp(&a.totals.prompt_tokens).then(a.name.cmp(&b.name)));
    rows
}
