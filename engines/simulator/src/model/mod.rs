//! The model of an engine that all simulations share: vLLM's scheduler and KV cache, with the speed and the limits of
//! a [`Profile`]. It has no clock and does no IO. benches/gpus compares it with measurements on GPUs.

mod kv_cache;
mod profile;
mod scheduler;

pub use kv_cache::{CacheChange, StoredBlocks};
pub use profile::{LLAMA_8B, LLAMA_70B, Profile, RACE, Step};
pub use scheduler::{Scheduler, Sequence, Source, StepResult, Totals, Transfer};
