//! Lists the entries of the index in pages, while log entries are applied in between. A listing changes nothing.
//!
//! A page contains only entries that exist at its log index. An entry that exists from the first page to the last is in
//! at least one page. A reader that also applies the changes between the pages therefore ends with exactly the entries
//! of the index. The order of the entries differs between nodes.
//!
//! See also [slabs](crate::store::slab) and [spans](crate::store::span).

use crate::apply::Index;
use crate::catalog::names::{Partition, Replica};
use crate::store::{HashList, SlabCursor, SlabVisit, Span};
use std::sync::Arc;

/// The work for a page is measured in *steps*. Visiting a slab costs one, and listing an entry or skipping a span
/// costs this many.
const STEPS_PER_ENTRY: usize = 8;

/// Selects entries by their names. `None` matches every name.
#[derive(Clone, Debug, Default)]
pub struct EntryFilter {
    /// Tenant. The reserved tenant never matches.
    pub tenant: Option<String>,
    /// Model.
    pub model: Option<String>,
    /// Replica.
    pub replica: Option<String>,
}

impl EntryFilter {
    /// Converts the names in an API request, where an empty name matches all.
    pub fn from_request(tenant: String, model: String, replica: String) -> Self {
        let specified = |name: String| (!name.is_empty()).then_some(name);
        Self { tenant: specified(tenant), model: specified(model), replica: specified(replica) }
    }
}

/// A listing in progress. It holds no resources of the index, and can be dropped at any time.
pub struct Listing {
    filter: EntryFilter,
    cursor: SlabCursor,
}

impl Listing {
    /// Creates a listing, which begins with its first page.
    pub fn new(filter: EntryFilter) -> Self {
        Self { filter, cursor: SlabCursor::default() }
    }
}

/// Part of a listing. It may be empty.
pub struct ListingPage {
    /// Index of the last log entry that was applied before the page was read.
    pub log_index: u64,
    /// The rest of the listing; `None` in the last page.
    pub rest: Option<Listing>,
    spans: Vec<ListedSpan>,
}

/// Copy of a span with its names and hashes.
struct ListedSpan {
    replica: Arc<Replica>,
    partition: Arc<Partition>,
    span: Span,
    hashes: HashList,
}

/// Entry of a [`ListingPage`]: a prefix that a replica holds.
#[derive(Copy, Clone, Debug)]
pub struct ListedEntry<'p> {
    /// Tenant.
    pub tenant: &'p str,
    /// Model.
    pub model: &'p str,
    /// Replica.
    pub replica: &'p str,
    /// Hash scheme.
    pub scheme: &'p str,
    /// Adapter; empty for the base model.
    pub adapter: &'p str,
    /// Hash of the prefix.
    pub hash: &'p [u8],
    /// Number of tokens that the prefix covers.
    pub tokens: i32,
    /// Cache tier, as in reports.
    pub tier: i32,
}

impl ListingPage {
    /// Returns the entries of the page.
    pub fn entries(&self) -> Vec<ListedEntry<'_>> {
        let mut entries = Vec::new();
        for ListedSpan { replica, partition, span, hashes } in &self.spans {
            for (position, hash) in (span.start..).zip(hashes.iter()) {
                entries.push(ListedEntry {
                    tenant: &replica.domain.tenant.name,
                    model: &replica.domain.model,
                    replica: &replica.name,
                    scheme: &partition.scheme,
                    adapter: &partition.adapter,
                    hash,
                    tokens: span.tokens(position),
                    tier: span.tier,
                });
            }
        }
        entries
    }
}

impl Index {
    /// Reads the next page of a listing. Skipped entries also use up the page's budget of `max_entries`. A page can
    /// exceed the budget by the entries of one replica in one slab, which are at most 255.
    pub fn list(&self, mut listing: Listing, max_entries: usize) -> ListingPage {
        let log_index = self.applied_index;
        let mut spans = Vec::new();
        let mut steps_left = max_entries.max(1).saturating_mul(STEPS_PER_ENTRY);
        listing.cursor.follow_moves(&self.store);
        while steps_left > 0 {
            let Some(SlabVisit { slab, first_slot }) = listing.cursor.next_visit() else {
                return ListingPage { log_index, rest: None, spans };
            };
            steps_left -= 1;
            let Some(partition) = self.listed_partition(slab, &listing.filter) else { continue };
            let mut last_slot = None;
            for span in self.store.spans_from(slab, first_slot) {
                // Spans are sorted by replica slot, and a visit can resume only at the first span of a slot.
                if steps_left == 0 && last_slot.is_some_and(|slot| slot != span.slot) {
                    listing.cursor.interrupt(slab, span.slot);
                    break;
                }
                last_slot = Some(span.slot);
                let listed = self.listed_span(slab, partition, span, &listing.filter);
                let steps = if listed.is_some() { span.len() as usize * STEPS_PER_ENTRY } else { STEPS_PER_ENTRY };
                steps_left = steps_left.saturating_sub(steps);
                spans.extend(listed);
            }
        }
        ListingPage { log_index, rest: Some(listing), spans }
    }

    /// Returns the partition of a slab, if the slab exists and the filter matches its tenant and model.
    fn listed_partition(&self, slab: u32, filter: &EntryFilter) -> Option<&Arc<Partition>> {
        let partition = self.partition_of_slab(slab)?;
        let domain = &partition.domain;
        let is_listed = !domain.tenant.is_reserved
            && is_selected(filter.tenant.as_deref(), &domain.tenant.name)
            && is_selected(filter.model.as_deref(), &domain.model);
        is_listed.then_some(partition)
    }

    /// Copies a span, if its replica matches the filter and isn't cleared.
    fn listed_span(
        &self,
        slab: u32,
        partition: &Arc<Partition>,
        span: Span,
        filter: &EntryFilter,
    ) -> Option<ListedSpan> {
        let replica = self.replica_in_slot(&partition.domain, span.slot)?;
        if replica.is_cleared() || !is_selected(filter.replica.as_deref(), &replica.shared.name) {
            return None;
        }
        let hashes = self.store.hashes_in(slab, &[span.range()])?;
        Some(ListedSpan { replica: Arc::clone(&replica.shared), partition: Arc::clone(partition), span, hashes })
    }
}

/// True if a name of an [`EntryFilter`] matches.
fn is_selected(wanted: Option<&str>, name: &str) -> bool {
    wanted.is_none_or(|wanted| wanted == name)
}
