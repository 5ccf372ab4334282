//! The memory budget that all requests share.
//!
//! Memory is counted by *account*: a checked key, or else a tenant. An account may hold only a multiple of the memory
//! that remains free, so it can use most of the budget and still leaves room for the next account.

use crate::metrics::MemoryMetrics;
use crate::request::prefix_hash::SegmentCache;
use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use prefixd_net::keys::ClientId;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

/// One in so many bytes of the budget are for [`Part::Parsing`].
const PARSING_SHARE: usize = 6;
/// Bytes that an account may hold for each free byte.
const MAX_HELD_PER_FREE: usize = 8;
/// The same ratio from which memory is scarce for the account.
const SCARCE_HELD_PER_FREE: usize = 4;
/// Memory is scarce for all accounts if less than one in so many bytes are free.
const MIN_FREE_SHARE: usize = 16;
/// Most memory of one parsed prompt. It also limits the time for parsing.
const MAX_PROMPT_BYTES: usize = 128 << 20;
/// In addition to the budget, the [`SegmentCache`] takes one in so many bytes of it, up to a maximum.
const SEGMENT_CACHE_SHARE: usize = 64;
const MAX_SEGMENT_CACHE_BYTES: usize = 8 << 20;
/// Threads that parse the bodies of one account. The allocator keeps freed memory for each thread.
pub(super) const MAX_PARSERS: usize = 4;

/// A part of the budget.
#[derive(Copy, Clone, Debug)]
pub(crate) enum Part {
    /// Bodies from their upload to their last retry, and other data that a request may hold for long.
    Bodies,
    /// Parsed prompts until their first choice. Bodies wait for this part, so they must not be able to fill it.
    Parsing,
}

/// The budget of a node. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct BodyMemory(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    parts: [Mutex<State>; 2],
    parsers: Mutex<BTreeMap<u64, Weak<Semaphore>>>,
    segments: SegmentCache,
    metrics: MemoryMetrics,
}

#[derive(Debug, Default)]
struct State {
    max_bytes: usize,
    used: CallerUsage<ClientId>,
    /// The queue of each account that waits.
    queues: BTreeMap<u64, BTreeMap<Position, Allocation>>,
    next_number: u64,
}

/// Small allocations go first, so that large uploads don't delay other clients of the same account.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    size_class: u32,
    number: u64,
}

#[derive(Debug)]
struct Allocation {
    bytes: usize,
    granted: oneshot::Sender<()>,
}

impl BodyMemory {
    pub(crate) fn new(max_bytes: usize, metrics: MemoryMetrics) -> Self {
        metrics.limit_bytes.set(max_bytes as i64);
        let parsing_bytes = max_bytes / PARSING_SHARE;
        let part = |max_bytes| Mutex::new(State { max_bytes, ..State::default() });
        Self(Arc::new(Shared {
            parts: [part(max_bytes - parsing_bytes), part(parsing_bytes)],
            parsers: Mutex::default(),
            segments: SegmentCache::new((max_bytes / SEGMENT_CACHE_SHARE).min(MAX_SEGMENT_CACHE_BYTES)),
            metrics,
        }))
    }

    /// Bytes that all accounts hold.
    pub(crate) fn used(&self) -> usize {
        self.0.metrics.used_bytes.get() as usize
    }

    /// Bytes that queued requests may hold without making memory scarce.
    pub(crate) fn queue_bytes(&self) -> usize {
        self.state(Part::Bodies).lock().max_bytes / (SCARCE_HELD_PER_FREE + 1) * SCARCE_HELD_PER_FREE
    }

    fn state(&self, part: Part) -> &Mutex<State> {
        &self.0.parts[part as usize]
    }
}

impl State {
    fn free(&self) -> usize {
        self.max_bytes - self.used.total()
    }

    fn fits(&self, account: ClientId, bytes: usize) -> bool {
        let Some(free) = self.free().checked_sub(bytes) else { return false };
        (self.used.held_by(&account) + bytes) / MAX_HELD_PER_FREE <= free
    }

    fn dequeue(&mut self, account: ClientId, position: Position) -> Option<Allocation> {
        let queue = self.queues.get_mut(&account.0)?;
        let allocation = queue.remove(&position);
        if queue.is_empty() {
            self.queues.remove(&account.0);
        }
        allocation
    }

    /// Among the first allocations of the accounts that fit, the one whose account holds least.
    fn next_grant(&self) -> Option<(ClientId, Position)> {
        let fitting = self.queues.iter().filter_map(|(&id, queue)| {
            let (position, allocation) = queue.first_key_value()?;
            self.fits(ClientId(id), allocation.bytes).then_some((ClientId(id), *position))
        });
        fitting.min_by_key(|(account, position)| (self.used.held_by(account), position.number))
    }

    fn grant(&mut self) {
        while let Some((account, position)) = self.next_grant()
            && let Some(allocation) = self.dequeue(account, position)
        {
            self.used.add(&account, allocation.bytes);
            _ = allocation.granted.send(());
        }
    }
}

/// Bytes of an account that count until dropped.
#[derive(Debug)]
pub(crate) struct ReservedBytes {
    memory: BodyMemory,
    part: Part,
    account: ClientId,
    bytes: usize,
}

impl ReservedBytes {
    /// Starts to count bytes of an account in [`Part::Bodies`].
    pub(crate) fn new(memory: BodyMemory, account: ClientId) -> Self {
        Self { memory, part: Part::Bodies, account, bytes: 0 }
    }

    /// Starts to count other bytes of the same account.
    pub(crate) fn for_same_account(&self, part: Part) -> Self {
        Self { memory: self.memory.clone(), part, account: self.account, bytes: 0 }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The permits of the account to parse a body on another thread.
    pub(super) fn parsers(&self) -> Arc<Semaphore> {
        let mut all = self.memory.0.parsers.lock();
        if let Some(semaphore) = all.get(&self.account.0).and_then(Weak::upgrade) {
            return semaphore;
        }
        all.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(MAX_PARSERS));
        all.insert(self.account.0, Arc::downgrade(&semaphore));
        semaphore
    }

    /// What the account's parsers have hashed recently.
    pub(super) fn segment_cache(&self) -> SegmentCache {
        self.memory.0.segments.of_account(self.account)
    }

    /// The most that an account can ever hold.
    pub(crate) fn max_bytes(&self) -> usize {
        self.state().lock().max_bytes / (MAX_HELD_PER_FREE + 1) * MAX_HELD_PER_FREE
    }

    /// True if the account must give up the memory that it can do without, so that new requests can be read.
    pub(crate) fn is_scarce(&self) -> bool {
        let state = self.state().lock();
        let held = state.used.held_by(&self.account);
        state.free() < (held / SCARCE_HELD_PER_FREE).max(state.max_bytes / MIN_FREE_SHARE)
    }

    /// Grows to at least `total` bytes. Returns false if the account may not hold that much now.
    pub(crate) fn grow_to(&mut self, total: usize) -> bool {
        if total <= self.bytes {
            return true;
        }
        let mut state = self.state().lock();
        if !state.fits(self.account, total - self.bytes) {
            return false;
        }
        state.used.add(&self.account, total - self.bytes);
        drop(state);
        self.set(total);
        true
    }

    /// Adds bytes that may be held for long. Returns false if memory is scarce.
    pub(crate) fn grow_unless_scarce(&mut self, bytes: usize) -> bool {
        !self.is_scarce() && self.grow_to(self.bytes + bytes)
    }

    /// Like [`ReservedBytes::grow_to`], but waits for the memory until a deadline.
    pub(crate) async fn wait_for(&mut self, total: usize, deadline: Instant) -> bool {
        if !self.grow_to(total) && total <= self.max_bytes() {
            self.memory.0.metrics.waits.inc();
            let (granted, grant) = oneshot::channel();
            let position = self.enqueue(Allocation { bytes: total - self.bytes, granted });
            let _queued = QueuedAllocation { reserved: self, position, total };
            _ = Box::pin(timeout_at(deadline, grant)).await;
        }
        self.bytes >= total
    }

    /// Gives back all bytes above `total`.
    pub(crate) fn shrink_to(&mut self, total: usize) {
        if total < self.bytes {
            let mut state = self.state().lock();
            state.used.remove(&self.account, self.bytes - total);
            state.grant();
            drop(state);
            self.set(total);
        }
    }

    fn enqueue(&self, allocation: Allocation) -> Position {
        let mut state = self.state().lock();
        let position = Position { size_class: allocation.bytes.ilog2(), number: state.next_number };
        state.next_number += 1;
        state.queues.entry(self.account.0).or_default().insert(position, allocation);
        state.grant();
        position
    }

    fn set(&mut self, total: usize) {
        self.memory.0.metrics.used_bytes.inc_by(total as i64 - self.bytes as i64);
        self.bytes = total;
    }

    fn state(&self) -> &Mutex<State> {
        self.memory.state(self.part)
    }
}

impl Drop for ReservedBytes {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// A guard that removes an allocation from its queue, or takes its bytes if they were granted.
struct QueuedAllocation<'a> {
    reserved: &'a mut ReservedBytes,
    position: Position,
    total: usize,
}

impl Drop for QueuedAllocation<'_> {
    fn drop(&mut self) {
        let mut state = self.reserved.state().lock();
        if state.dequeue(self.reserved.account, self.position).is_some() {
            return state.grant();
        }
        drop(state);
        self.reserved.set(self.total);
    }
}

/// The memory of a parsed prompt.
#[derive(Debug)]
pub(crate) struct ParseMemory {
    pub(crate) reserved: ReservedBytes,
    used_bytes: usize,
    /// The total that the parser needed when the budget had no room for it.
    pub(super) refused_bytes: Option<usize>,
}

impl ParseMemory {
    pub(super) fn new(reserved: ReservedBytes, used_bytes: usize) -> Self {
        Self { reserved, used_bytes, refused_bytes: None }
    }

    /// Takes bytes from the reservation, which grows if necessary. Returns false if it can't.
    pub(super) fn take(&mut self, bytes: usize) -> bool {
        let total = self.used_bytes + bytes;
        if total > MAX_PROMPT_BYTES {
            return false;
        }
        if !self.reserved.grow_to(total) {
            self.refused_bytes = Some(total);
            return false;
        }
        self.used_bytes = total;
        true
    }

    /// Keeps only `bytes`, and moves them to [`Part::Bodies`] if that part has room.
    pub(super) fn keep(&mut self, bytes: usize) {
        self.reserved.shrink_to(bytes);
        if matches!(self.reserved.part, Part::Parsing) {
            let mut kept = self.reserved.for_same_account(Part::Bodies);
            if kept.grow_to(bytes) {
                self.reserved = kept;
            }
        }
    }
}
