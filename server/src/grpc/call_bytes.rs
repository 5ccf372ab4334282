//! Budget of bytes for the calls of the gRPC port. One half is for request messages that are being received: when it is
//! used up, the caller that holds most loses a message, so that nobody can keep others out. The other half is for answers
//! that are not yet sent, which can't be taken back: there a caller's usage may not exceed the free part.

use crate::grpc::caller::Caller;
use crate::metrics::Metrics;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use tonic::Status;

/// Messages up to this size are not counted, so that most lookups don't touch the budget. The limits on concurrent
/// calls bound them.
pub(super) const UNCOUNTED_BYTES: usize = 16 << 10;

/// The budget.
pub(super) struct ByteBudget {
    /// Limit of the requests, and also of the answers.
    half: usize,
    held: Mutex<Held>,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct Held {
    requests: CallerUsage<Caller>,
    answers: CallerUsage<Caller>,
    /// Counted requests by number.
    messages: HashMap<u64, Message>,
    last_number: u64,
}

struct Message {
    caller: Caller,
    bytes: usize,
    rejected: Arc<Rejected>,
}

/// Tells the reader of a request that its message was rejected for another caller.
#[derive(Default)]
struct Rejected {
    is_set: AtomicBool,
    reader: AtomicWaker,
}

impl Held {
    /// Rejects the largest message of the caller that holds most. Returns false if no other caller holds more than `bytes`.
    fn reject_for(&mut self, newcomer: &Caller, bytes: usize) -> bool {
        let largest = self.requests.largest().filter(|(caller, held)| *caller != newcomer && *held > bytes);
        let Some((&caller, _)) = largest else { return false };
        let messages = self.messages.iter().filter(|(_, message)| message.caller == caller);
        let Some(number) = messages.max_by_key(|(_, message)| message.bytes).map(|(number, _)| *number) else {
            return false;
        };
        let Some(message) = self.messages.remove(&number) else { return false };
        self.requests.remove(&caller, message.bytes);
        message.rejected.is_set.store(true, Relaxed);
        message.rejected.reader.wake();
        true
    }
}

impl ByteBudget {
    pub(super) fn new(limit: usize, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self { half: limit / 2, held: Mutex::default(), metrics })
    }

    /// Changes what is held, and then the metric.
    fn with_held<R>(&self, change: impl FnOnce(&mut Held) -> R) -> R {
        let mut held = self.held.lock();
        let result = change(&mut held);
        self.metrics.connections.call_bytes.store((held.requests.total() + held.answers.total()) as u64, Relaxed);
        result
    }

    fn exhausted(&self) -> Status {
        self.metrics.connections.call_bytes_rejected.fetch_add(1, Relaxed);
        Status::resource_exhausted("too many bytes of unfinished calls on this node; try again later")
    }
}

/// Bytes of a request that count until dropped.
pub(super) struct RequestBytes {
    budget: Arc<ByteBudget>,
    caller: Caller,
    /// Number in [`Held::messages`], and the counted size; 0 while the message is small.
    number: u64,
    bytes: usize,
    rejected: Option<Arc<Rejected>>,
}

impl RequestBytes {
    /// Starts to count a request of which nothing has arrived yet.
    pub(super) fn new(budget: Arc<ByteBudget>, caller: Caller) -> Self {
        Self { budget, caller, number: 0, bytes: 0, rejected: None }
    }

    /// Raises the size to `bytes`, if it is lower.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED if there is no space, or the message was rejected for another caller.
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), Status> {
        if self.rejected.as_ref().is_some_and(|rejected| rejected.is_set.load(Relaxed)) {
            return Err(self.budget.exhausted());
        }
        if bytes <= self.bytes.max(UNCOUNTED_BYTES) {
            return Ok(());
        }
        let budget = self.budget.clone();
        let has_space = budget.with_held(|held| {
            // Another thread may have rejected this message since the check above. Its bytes aren't counted any more.
            if self.number != 0 && !held.messages.contains_key(&self.number) {
                return false;
            }
            let own = held.requests.held_by(&self.caller).saturating_sub(self.bytes) + bytes;
            while held.requests.total() - self.bytes + bytes > budget.half {
                if !held.reject_for(&self.caller, own) {
                    return false;
                }
            }
            if self.number == 0 {
                held.last_number += 1;
                self.number = held.last_number;
            }
            held.requests.add(&self.caller, bytes - self.bytes);
            let rejected = self.rejected.get_or_insert_default().clone();
            held.messages.insert(self.number, Message { caller: self.caller, bytes, rejected });
            true
        });
        if !has_space {
            return Err(budget.exhausted());
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Status for a message that was rejected while its reader waits for more of it.
    pub(super) fn poll_rejected(&self, context: &Context<'_>) -> Poll<Status> {
        let Some(rejected) = &self.rejected else { return Poll::Pending };
        rejected.reader.register(context.waker());
        match rejected.is_set.load(Relaxed) {
            true => Poll::Ready(self.budget.exhausted()),
            false => Poll::Pending,
        }
    }
}

impl Drop for RequestBytes {
    fn drop(&mut self) {
        if self.number == 0 {
            return;
        }
        self.budget.with_held(|held| {
            // A rejected message isn't counted any more.
            if let Some(message) = held.messages.remove(&self.number) {
                held.requests.remove(&self.caller, message.bytes);
            }
        });
    }
}

/// Bytes of an answer that count until dropped.
pub(super) struct AnswerBytes {
    budget: Arc<ByteBudget>,
    caller: Caller,
    bytes: usize,
}

impl AnswerBytes {
    /// Counts an answer.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED if the caller may not hold that much.
    pub(super) fn new(budget: Arc<ByteBudget>, caller: Caller, bytes: usize) -> Result<Self, Status> {
        let has_space = budget.with_held(|held| held.answers.add_within_share(&caller, bytes, budget.half));
        if has_space { Ok(Self { budget, caller, bytes }) } else { Err(budget.exhausted()) }
    }
}

impl Drop for AnswerBytes {
    fn drop(&mut self) {
        self.budget.with_held(|held| held.answers.remove(&self.caller, self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::CallerToken;
    use tonic::Extensions;

    const MIB: usize = 1 << 20;

    fn caller(port: u16) -> Caller {
        Caller { token: CallerToken::default(), connection: Some(([127, 0, 0, 1], port).into()) }
    }

    fn total(budget: &ByteBudget) -> usize {
        budget.with_held(|held| held.requests.total() + held.answers.total())
    }

    #[test]
    fn the_caller_that_holds_most_makes_space_for_others() {
        let budget = ByteBudget::new(64 * MIB, Arc::default());
        let hold = |port: u16| {
            let mut held = RequestBytes::new(budget.clone(), caller(port));
            held.grow_to(MIB).is_ok().then_some(held)
        };
        let mut held: Vec<_> = std::iter::from_fn(|| hold(1)).collect();
        assert_eq!((held.len(), total(&budget)), (32, 32 * MIB), "one caller may hold half of the budget");
        for port in 2..=32 {
            held.push(hold(port).expect("there is space for each caller"));
            assert_eq!(total(&budget), 32 * MIB);
        }
        assert!(hold(33).is_none(), "all callers hold the same");
        let rejected = held.iter_mut().filter_map(|held| held.grow_to(1).err()).count();
        assert_eq!(rejected, 31);
        drop(held);
        assert_eq!(total(&budget), 0);
        assert!(budget.with_held(|held| held.messages.is_empty() && held.requests.largest().is_none()));
    }

    #[test]
    fn a_message_that_is_rejected_while_it_grows_is_counted_once() {
        let budget = ByteBudget::new(4 * MIB, Arc::default());
        let [mut first, mut second] = [1, 2].map(|port| RequestBytes::new(budget.clone(), caller(port)));
        first.grow_to(2 * MIB).unwrap();
        second.grow_to(MIB).unwrap();
        // As another thread sees it that has looked before the message was rejected.
        first.rejected.as_ref().unwrap().is_set.store(false, Relaxed);
        assert!(first.grow_to(2 * MIB + 1).is_err());
        assert_eq!(total(&budget), MIB);
    }

    #[test]
    fn answers_leave_space_for_other_callers() {
        let budget = ByteBudget::new(64 * MIB, Arc::default());
        let mut held = Vec::new();
        for (port, expected) in [(1, 16), (2, 8), (3, 4)] {
            let own = std::iter::from_fn(|| AnswerBytes::new(budget.clone(), caller(port), MIB).ok());
            let own: Vec<_> = own.collect();
            assert_eq!(own.len(), expected);
            held.extend(own);
        }
        drop(held);
        assert_eq!(total(&budget), 0);
    }

    #[test]
    fn small_messages_are_not_counted() {
        let budget = ByteBudget::new(2 * MIB, Arc::default());
        let mut held = RequestBytes::new(budget.clone(), Caller::of(&Extensions::new()));
        for (size, counted) in [(1, 0), (UNCOUNTED_BYTES, 0), (UNCOUNTED_BYTES + 1, UNCOUNTED_BYTES + 1)] {
            assert!(held.grow_to(size).is_ok());
            assert_eq!(total(&budget), counted, "{size}");
        }
        assert_eq!(held.grow_to(MIB + 1).unwrap_err().code(), tonic::Code::ResourceExhausted);
    }
}
