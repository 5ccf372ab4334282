//! Divides memory and CPU time among the engines that one process subscribes to. All ranks of an engine use one
//! [`Share`], so an engine gains nothing by announcing more ranks.

use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum memory for the blocks of one rank, whatever the budget: about 16 million blocks.
const MAX_RANK_BYTES: usize = 1 << 30;
/// Largest message, whatever the budget.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// The budget for messages is the budget for blocks divided by this number.
const MESSAGE_BUDGET_DIVISOR: usize = 8;
/// Blocks are only released once a limit is exceeded by its size divided by this number.
const TOLERANCE_DIVISOR: usize = 8;
/// Number of attempts to reserve memory for a message.
const RESERVE_ATTEMPTS: usize = 200;
/// Pause between two of these attempts.
const RESERVE_PAUSE: Duration = Duration::from_millis(10);
/// Time for which an engine's events are applied without a pause.
const TIME_SLICE: Duration = Duration::from_millis(5);

/// Memory for all engines.
#[derive(Debug)]
pub struct Budget {
    block_bytes: usize,
    message_bytes: usize,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    /// Bytes of blocks by share id.
    blocks: CallerUsage<u64>,
    /// Bytes of messages by share id.
    messages: CallerUsage<u64>,
    /// Number of shares that exist.
    shares: usize,
    last_id: u64,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(MAX_RANK_BYTES as u64)
    }
}

impl Budget {
    /// Creates a budget with `block_bytes` for blocks, and an eighth of that in addition for messages.
    pub fn new(block_bytes: u64) -> Self {
        let block_bytes = usize::try_from(block_bytes).unwrap_or(usize::MAX);
        Self { block_bytes, message_bytes: block_bytes / MESSAGE_BUDGET_DIVISOR, usage: Mutex::default() }
    }

    /// Returns the memory for blocks in bytes. It also bounds the size of state files.
    pub fn block_bytes(&self) -> usize {
        self.block_bytes
    }

    /// Adds an engine, until the share is dropped.
    pub fn share(self: &Arc<Self>) -> Arc<Share> {
        let mut usage = self.usage.lock();
        usage.shares += 1;
        usage.last_id += 1;
        Arc::new(Share { budget: Arc::clone(self), id: usage.last_id, busy: tokio::sync::Mutex::default() })
    }
}

/// One engine's access to a budget.
#[derive(Debug)]
pub struct Share {
    budget: Arc<Budget>,
    id: u64,
    /// Time that the engine's work has taken since its last pause.
    busy: tokio::sync::Mutex<Duration>,
}

impl Share {
    /// Reserves memory for a message. Returns `None` if the message is too large, or finds no memory within 2 s.
    pub(crate) async fn reserve_message(self: &Arc<Self>, bytes: usize) -> Option<MessageMemory> {
        let limit = self.budget.message_bytes;
        if bytes > MAX_MESSAGE_BYTES.min(limit / 2) {
            return None;
        }
        for _ in 0..RESERVE_ATTEMPTS {
            if self.try_reserve_message(bytes) {
                return Some(MessageMemory { share: Arc::clone(self), bytes });
            }
            tokio::time::sleep(RESERVE_PAUSE).await;
        }
        None
    }

    /// An engine always gets an equal part, since others can tie up memory just by announcing a length. All
    /// messages together thus take at most twice their budget.
    fn try_reserve_message(&self, bytes: usize) -> bool {
        let limit = self.budget.message_bytes;
        let mut usage = self.budget.usage.lock();
        let equal_part = limit / usage.shares;
        if usage.messages.held_by(&self.id) + bytes <= equal_part {
            usage.messages.add(&self.id, bytes);
            return true;
        }
        usage.messages.add_within_share(&self.id, bytes, limit)
    }

    /// Runs `work` for the engine. After each [`TIME_SLICE`], the engine pauses for as long as it has worked, unless it
    /// is the only one.
    pub(crate) async fn throttled<T>(&self, work: impl FnOnce() -> T) -> T {
        let mut busy = self.busy.lock().await;
        if *busy >= TIME_SLICE {
            let is_alone = self.budget.usage.lock().shares == 1;
            if is_alone {
                tokio::task::yield_now().await;
            } else {
                tokio::time::sleep(*busy).await;
            }
            *busy = Duration::ZERO;
        }
        let start = Instant::now();
        let result = work();
        *busy += start.elapsed();
        result
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.budget.usage.lock().shares -= 1;
    }
}

/// Memory of one message, until it is dropped.
#[derive(Debug)]
pub(crate) struct MessageMemory {
    share: Arc<Share>,
    bytes: usize,
}

impl Drop for MessageMemory {
    fn drop(&mut self) {
        self.share.budget.usage.lock().messages.remove(&self.share.id, self.bytes);
    }
}

/// Memory of one rank's blocks, until it is dropped.
#[derive(Debug)]
pub(crate) struct BlockMemory {
    share: Arc<Share>,
    bytes: usize,
}

impl BlockMemory {
    pub(crate) fn new(share: Arc<Share>) -> Self {
        Self { share, bytes: 0 }
    }

    /// Records the size of the blocks, and returns the size up to which they may grow; `None` if they must be released.
    ///
    /// An engine may use all free memory, and an equal part of the budget in any case. Once the total exceeds the
    /// budget by an eighth, engines with more than their part must release it.
    pub(crate) fn resize(&mut self, bytes: usize) -> Option<usize> {
        let Share { budget, id, .. } = &*self.share;
        let mut usage = budget.usage.lock();
        usage.blocks.add(id, bytes);
        usage.blocks.remove(id, std::mem::replace(&mut self.bytes, bytes));
        let equal_part = budget.block_bytes / usage.shares;
        let held = usage.blocks.held_by(id);
        let excess = usage.blocks.total().saturating_sub(budget.block_bytes);
        let exceeds_part = held > equal_part + equal_part / TOLERANCE_DIVISOR;
        let exceeds_budget = excess > budget.block_bytes / TOLERANCE_DIVISOR;
        if bytes > 0 && exceeds_part && exceeds_budget {
            return None;
        }
        let free = budget.block_bytes.saturating_sub(usage.blocks.total());
        let room = free.max(equal_part.saturating_sub(held));
        Some((bytes + room).min(MAX_RANK_BYTES))
    }
}

impl Drop for BlockMemory {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announced_messages_leave_each_engine_its_part() {
        let budget = Arc::new(Budget::new(8 * 600));
        let [first, second, third] = [(); 3].map(|()| budget.share());
        assert!(first.try_reserve_message(300));
        assert!(second.try_reserve_message(300));
        assert!(third.try_reserve_message(200));
        assert!(!third.try_reserve_message(1));
    }
}
