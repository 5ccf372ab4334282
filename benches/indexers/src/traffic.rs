//! Imitated engines with the traffic of `benches/scale/fleet.py`. Each tick of 100 ms has the engines' own events, which
//! the other indexers take, and the reports into which a sidecar turns them.

use std::collections::VecDeque;
use std::ops::Range;

pub const ENGINES: usize = 100;
pub const ENGINE_BLOCKS: u64 = 100_000;
pub const START_US: u64 = 1_800_000_000_000_000;
const TICK_US: u64 = 100_000;
const SYSTEM_BLOCKS: u32 = 128;
const SYSTEM_PROMPT: Run = Run { prompt: 1, depths: 0..SYSTEM_BLOCKS };
/// A request decodes 40 tokens a second.
const TICKS_PER_BLOCK: u32 = 4;

pub const PREFILLS: Traffic = Traffic { question_blocks: 136, answer_blocks: 20, turns: 8, running: 64 };
pub const DECODING: Traffic = Traffic { question_blocks: 8, answer_blocks: 64, turns: 3, running: 512 };

/// The means of the conversations, and their number on each engine.
#[derive(Copy, Clone)]
pub struct Traffic {
    question_blocks: u32,
    answer_blocks: u32,
    turns: u32,
    running: usize,
}

/// Scatters the bits of a number, as SplitMix64 does.
pub fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    bits ^ (bits >> 31)
}

/// Consecutive blocks of a prompt. All prompts begin with the system prompt.
pub struct Run {
    prompt: u64,
    pub depths: Range<u32>,
}

impl Run {
    fn hash(&self, depth: u32) -> u64 {
        let prompt = if depth < SYSTEM_BLOCKS { SYSTEM_PROMPT.prompt } else { self.prompt };
        mix(prompt << 20 | u64::from(depth))
    }

    pub fn parent(&self) -> Option<u64> {
        self.depths.start.checked_sub(1).map(|depth| self.hash(depth))
    }

    pub fn hashes(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.depths.clone().map(|depth| self.hash(depth))
    }
}

/// What one engine does in a tick.
#[derive(Default)]
pub struct Changes {
    pub stored: Vec<Run>,
    /// The deepest block first.
    pub removed: Vec<u64>,
    /// The sidecar's form of `stored`: with the parents, and with the ancestors that each period needs again.
    pub reported: Vec<Run>,
}

pub struct Tick {
    pub time_us: u64,
    pub period_us: u64,
    pub engines: Vec<Changes>,
}

struct Conversation {
    prompt: u64,
    end: u32,
    turns_left: u32,
    ticks_left: u32,
    /// The period of its latest report.
    period_us: u64,
}

#[derive(Default)]
struct Engine {
    running: Vec<Conversation>,
    finished: VecDeque<Conversation>,
    blocks: u64,
    period_us: u64,
}

pub struct Fleet {
    traffic: Traffic,
    engines: Vec<Engine>,
    counter: u64,
    time_us: u64,
    max_entries: u64,
    period_us: u64,
    stored_before_period: u64,
    /// Blocks that all engines have stored so far.
    pub stored: u64,
}

impl Fleet {
    pub fn new(traffic: Traffic, max_entries: u64) -> Self {
        let engines = (0..ENGINES).map(|_| Engine::default()).collect();
        Self {
            traffic,
            engines,
            counter: 1,
            time_us: START_US,
            max_entries,
            period_us: 1,
            stored_before_period: 0,
            stored: 0,
        }
    }

    /// Stored blocks after which the index begins another period.
    pub fn period_blocks(&self) -> u64 {
        self.max_entries / 4
    }

    /// Returns a prompt that each engine holds in full.
    pub fn samples(&self) -> Vec<Run> {
        let conversations = self.engines.iter().map(|engine| &engine.running[0]);
        conversations.map(|conversation| Run { prompt: conversation.prompt, depths: 0..conversation.end }).collect()
    }

    pub fn tick(&mut self) -> Tick {
        self.time_us += TICK_US;
        if self.stored >= self.stored_before_period + self.period_blocks() {
            self.period_us = self.time_us;
            self.stored_before_period = self.stored;
        }
        let mut engines = std::mem::take(&mut self.engines);
        let changes = engines.iter_mut().map(|engine| self.step(engine)).collect();
        self.engines = engines;
        Tick { time_us: self.time_us, period_us: self.period_us, engines: changes }
    }

    /// Returns a random positive number with this mean.
    fn around(&mut self, mean: u32) -> u32 {
        self.counter += 1;
        1 + (mix(self.counter) % u64::from(2 * mean - 1)) as u32
    }

    fn conversation(&mut self) -> Conversation {
        let turns_left = self.around(self.traffic.turns);
        Conversation { prompt: self.counter, end: SYSTEM_BLOCKS, turns_left, ticks_left: 0, period_us: self.period_us }
    }

    fn step(&mut self, engine: &mut Engine) -> Changes {
        let mut changes = Changes::default();
        if engine.running.is_empty() {
            engine.running = (0..self.traffic.running).map(|_| self.conversation()).collect();
            engine.blocks = SYSTEM_BLOCKS.into();
            changes.stored.push(SYSTEM_PROMPT);
        }
        if std::mem::replace(&mut engine.period_us, self.period_us) != self.period_us {
            changes.reported.push(SYSTEM_PROMPT);
        }
        for conversation in &mut engine.running {
            let mut blocks = u32::from(conversation.ticks_left % TICKS_PER_BLOCK == 1);
            conversation.ticks_left = conversation.ticks_left.saturating_sub(1);
            if conversation.ticks_left == 0 {
                if conversation.turns_left == 0 {
                    engine.finished.push_back(std::mem::replace(conversation, self.conversation()));
                }
                conversation.turns_left -= 1;
                conversation.ticks_left = self.around(self.traffic.answer_blocks * TICKS_PER_BLOCK);
                blocks += self.around(self.traffic.question_blocks);
            }
            if blocks > 0 {
                let Conversation { prompt, end, period_us, .. } = *conversation;
                let first_reported = if period_us == self.period_us { end - 1 } else { SYSTEM_BLOCKS };
                changes.stored.push(Run { prompt, depths: end..end + blocks });
                changes.reported.push(Run { prompt, depths: first_reported..end + blocks });
                conversation.end += blocks;
                conversation.period_us = self.period_us;
                engine.blocks += u64::from(blocks);
                self.stored += u64::from(blocks);
            }
        }
        changes.removed = engine.evict();
        changes
    }
}

impl Engine {
    /// Evicts finished conversations from their ends.
    fn evict(&mut self) -> Vec<u64> {
        let mut removed = Vec::new();
        while self.blocks > ENGINE_BLOCKS
            && let Some(oldest) = self.finished.front_mut()
        {
            let blocks = (oldest.end - SYSTEM_BLOCKS).min((self.blocks - ENGINE_BLOCKS) as u32);
            removed.extend(Run { prompt: oldest.prompt, depths: oldest.end - blocks..oldest.end }.hashes().rev());
            oldest.end -= blocks;
            self.blocks -= u64::from(blocks);
            if oldest.end == SYSTEM_BLOCKS {
                self.finished.pop_front();
            }
        }
        removed
    }
}
