//! Tests of the lock-free protocols with the model checker loom, which runs them in every order that the memory model
//! allows. They run the production code of `span`, `epoch` and `catalog::pressure_cell` on loom's atomics.
//!
//! `RUSTFLAGS="--cfg loom" cargo test -p prefixd-index --lib --release models`

use crate::catalog::pressure_cell::{PressureCell, PressureReading, TimedPressure};
use crate::store::atomic_word::AtomicWord;
use crate::store::epoch::Readers;
use crate::store::span::{self, Span};
use loom::sync::Arc;
use loom::sync::atomic::AtomicU64;
use loom::thread;
use std::sync::atomic::Ordering;

impl AtomicWord for AtomicU64 {
    fn new(value: u64) -> Self {
        AtomicU64::new(value)
    }

    fn load(&self, order: Ordering) -> u64 {
        AtomicU64::load(self, order)
    }

    fn store(&self, value: u64, order: Ordering) {
        AtomicU64::store(self, value, order);
    }

    fn compare_swap(&self, old: u64, new: u64) -> bool {
        self.compare_exchange(old, new, Ordering::SeqCst, Ordering::Relaxed).is_ok()
    }
}

const SPAN: Span = Span { slot: 1, start: 0, end: 8, seen_us: 5, tier: 1, accesses: 0, base: 16, step: 16 };

fn span_words() -> Arc<[AtomicU64; 4]> {
    let words = std::array::from_fn(|_| AtomicU64::new(0));
    span::write(&words, &SPAN);
    Arc::new(words)
}

/// The end of the range is removed, then the rest is refreshed: a reader must not see the new time with the old
/// range.
#[test]
fn refresh_after_a_removal_is_never_torn() {
    loom::model(|| {
        let words = span_words();
        let writer = {
            let words = Arc::clone(&words);
            thread::spawn(move || {
                assert!(span::try_change_in_place(&*words, &SPAN.with_range(0, 4)));
                assert!(span::try_change_in_place(&*words, &Span { seen_us: 9, ..SPAN.with_range(0, 4) }));
            })
        };
        let seen = span::read(&*words);
        let states = [SPAN, SPAN.with_range(0, 4), Span { seen_us: 9, ..SPAN.with_range(0, 4) }];
        assert!(states.contains(&seen), "{seen:?}");
        assert!(writer.join().is_ok());
    });
}

/// The span is refreshed, then extended: a reader must not see the old time with the new range.
#[test]
fn extension_after_a_refresh_is_never_torn() {
    loom::model(|| {
        let words = span_words();
        let writer = {
            let words = Arc::clone(&words);
            thread::spawn(move || {
                let mut span = Span { seen_us: 9, ..SPAN };
                assert!(span::try_change_in_place(&*words, &span));
                span = span.with_range(0, 9);
                assert!(span::try_change_in_place(&*words, &span));
                assert!(span::try_change_in_place(&*words, &span.with_range(2, 9)));
            })
        };
        let seen = span::read(&*words);
        let refreshed = Span { seen_us: 9, ..SPAN };
        let states = [SPAN, refreshed, refreshed.with_range(0, 9), refreshed.with_range(2, 9)];
        assert!(states.contains(&seen), "{seen:?}");
        assert!(writer.join().is_ok());
    });
}

/// Memory that a pinned reader has found must not be written before the reader is gone.
#[test]
fn memory_is_not_reused_while_a_reader_is_pinned() {
    struct SharedMemory {
        readers: Readers<AtomicU64>,
        /// Index of the published piece.
        found: AtomicU64,
        pieces: [[AtomicU64; 2]; 2],
    }
    loom::model(|| {
        let piece = |value| [AtomicU64::new(value), AtomicU64::new(value)];
        let shared =
            SharedMemory { readers: Readers::with_slots(1), found: AtomicU64::new(0), pieces: [piece(1), piece(0)] };
        let shared = Arc::new(shared);
        let fill = |piece: &[AtomicU64; 2], value| piece.iter().for_each(|word| word.store(value, Ordering::Relaxed));
        let writer = {
            let shared = Arc::clone(&shared);
            thread::spawn(move || {
                fill(&shared.pieces[1], 2);
                shared.found.store(1, Ordering::Release);
                let epoch = shared.readers.current();
                if epoch < shared.readers.advance() {
                    fill(&shared.pieces[0], 3);
                    shared.found.store(0, Ordering::Release);
                }
            })
        };
        let guard = shared.readers.pin(0);
        let found = &shared.pieces[shared.found.load(Ordering::Acquire) as usize];
        let (first, second) = (found[0].load(Ordering::Relaxed), found[1].load(Ordering::Relaxed));
        assert_eq!(first, second, "memory was reused while a reader was pinned");
        drop(guard);
        assert!(writer.join().is_ok());
    });
}

/// A reader must not see the pressure of one report with the time of another.
#[test]
fn pressure_and_time_are_of_the_same_report() {
    loom::model(|| {
        let pressure = Arc::new(PressureCell::<AtomicU64>::default());
        pressure.set(Some(TimedPressure { pressure: 0.25, at_us: 1 }));
        let writer = {
            let pressure = Arc::clone(&pressure);
            thread::spawn(move || {
                pressure.set(Some(TimedPressure { pressure: 0.5, at_us: 2 }));
                pressure.set(None);
                pressure.set(Some(TimedPressure { pressure: 0.75, at_us: 3 }));
            })
        };
        let seen = pressure.read();
        let states = [
            PressureReading::Reported(TimedPressure { pressure: 0.25, at_us: 1 }),
            PressureReading::Reported(TimedPressure { pressure: 0.5, at_us: 2 }),
            PressureReading::None,
            PressureReading::Reported(TimedPressure { pressure: 0.75, at_us: 3 }),
        ];
        assert!(states.contains(&seen) || seen == PressureReading::Changing, "{seen:?}");
        assert!(writer.join().is_ok());
    });
}
