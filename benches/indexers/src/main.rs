//! Prints the CPU time in which one thread stores a block and removes another, for prefixd's index and for the published
//! indexers of Dynamo and SMG. They take turns on the same traffic, so a busy machine slows them alike.
//!
//! The arguments are the limits of prefixd's index, as multiples of the ten million blocks that the engines hold. The
//! lower a limit is, the more often the sidecars repeat the prompts in use.

mod ours;
mod peers;
mod traffic;

use cpu_time::ThreadTime;
use std::error::Error;
use std::time::Duration;
use traffic::{DECODING, ENGINE_BLOCKS, ENGINES, Fleet, PREFILLS, Run, Tick, Traffic};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Ticks that an indexer plays before the next one takes over.
const TURN_TICKS: usize = 10;
const DEFAULT_ROOMS: [f64; 2] = [1.25, 8.0];
/// Blocks that are stored before the measurement, as a multiple of the engines' blocks. The engines fill their caches,
/// and replace them once.
const WARM_UP: f64 = 2.0;
/// The same for the blocks that are measured.
const MEASURED: f64 = 2.0;

trait Indexer {
    /// Applies the changes of all engines, and returns the CPU time without that for preparing the input.
    fn play(&mut self, tick: &Tick) -> Duration;

    /// Returns the leading blocks of a prompt that a lookup finds on an engine.
    fn depth(&self, engine: usize, prompt: &Run) -> u32;
}

fn timed(work: impl FnOnce()) -> Duration {
    let started = ThreadTime::now();
    work();
    started.elapsed()
}

/// Prints the row of one kind of traffic.
fn measure(name: &str, traffic: Traffic, room: f64) {
    let capacity = (ENGINES as u64 * ENGINE_BLOCKS) as f64;
    let max_entries = (room * capacity) as u64;
    let mut fleet = Fleet::new(traffic, max_entries);
    let mut indexers: [Box<dyn Indexer>; 3] =
        [Box::new(ours::Ours::new(max_entries)), Box::new(peers::Dynamo::new()), Box::new(peers::Smg::new())];
    let mut times = [Duration::ZERO; 3];
    let (mut stored, mut reported) = (0, 0);
    // Whole periods are measured, because the repetitions come at the beginning of each.
    while stored < ((MEASURED * capacity) as u64).next_multiple_of(fleet.period_blocks()) {
        let stored_before = fleet.stored;
        let is_measured = stored_before as f64 >= WARM_UP * capacity;
        let ticks: Vec<Tick> = (0..TURN_TICKS).map(|_| fleet.tick()).collect();
        for (indexer, total) in indexers.iter_mut().zip(&mut times) {
            let time: Duration = ticks.iter().map(|tick| indexer.play(tick)).sum();
            if is_measured {
                *total += time;
            }
        }
        if is_measured {
            stored += fleet.stored - stored_before;
            let runs = ticks.iter().flat_map(|tick| &tick.engines).flat_map(|changes| &changes.reported);
            reported += runs.map(|run| run.depths.len()).sum::<usize>();
        }
    }
    for (engine, prompt) in fleet.samples().iter().enumerate() {
        assert!(
            indexers.iter().all(|indexer| indexer.depth(engine, prompt) == prompt.depths.end),
            "a prompt is missing"
        );
    }
    let [ours, dynamo, smg] = times.map(|time| time.as_nanos() / u128::from(stored));
    println!("| {name} | {room} | {:.1} | {ours} | {dynamo} | {smg} |", reported as f64 / stored as f64);
}

fn main() -> Result<(), Box<dyn Error>> {
    // The allocator disables huge pages for the process, and a node allows them again.
    rustix::thread::disable_transparent_huge_pages(false)?;
    let mut rooms = std::env::args().skip(1).map(|text| text.parse()).collect::<Result<Vec<f64>, _>>()?;
    if rooms.is_empty() {
        rooms.extend(DEFAULT_ROOMS);
    }
    println!("| time for a block, ns | limit | reports of each block | prefixd | Dynamo | SMG |");
    println!("|---|---|---|---|---|---|");
    for (name, traffic) in [("long prefills", PREFILLS), ("512 answers decoded at once", DECODING)] {
        for &room in &rooms {
            measure(name, traffic, room);
        }
    }
    Ok(())
}
