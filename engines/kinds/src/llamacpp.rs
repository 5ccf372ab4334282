//! The server of llama.cpp, as of build 9222. It runs one request in each of a few slots, and has no events.

mod paths;

use crate::description::{Advice, Description, TooManyRanks, shortened};
use crate::dialect::Dialect;
use crate::metrics::{Exposition, Metrics, RankMetrics, requests};
use crate::pages::Pages;
use crate::profile::Profile;
use crate::usage::{Usage, last_number};
use prefixd_net::bounded_json::{FirstElements, Lenient};
use prefixd_net::metrics_text::Sample;
use serde::Deserialize;

/// It exists only with `--metrics`.
const METRICS: &str = "/metrics";
const SLOTS: &str = "/slots";
const PROPS: &str = "/props";
const EXPOSITION: Exposition = Exposition { prefix: "llamacpp:", rank_label: "", add: add_sample };
const MAX_SLOTS: usize = 1_024;
/// Slots of an engine that doesn't list them: the default of `--parallel`.
const DEFAULT_SLOTS: u32 = 4;

const PROFILE: Profile = Profile {
    key_page: Some(PROPS),
    signature_pages: &[PROPS],
    load_pages: &[METRICS, SLOTS],
    description_pages: &[PROPS],
    // Both pages restart the timer of `--sleep-idle-seconds`.
    load_pages_prevent_sleep: true,
    // Each connection holds one of a few threads. A new connection can then wait for 5 s, until an idle one times out.
    allows_keep_alive: false,
    often_runs_on_cpus: true,
    native_paths: paths::NATIVE,
    admin_paths: paths::ADMIN,
    ..Profile::PLAIN
};

pub(crate) struct LlamaCpp;

#[derive(Deserialize)]
struct Props {
    build_info: String,
}

#[derive(Deserialize)]
struct Slot {
    is_processing: bool,
    n_ctx: Lenient<u32>,
    next_token: Lenient<FirstElements<NextToken, 1>>,
}

#[derive(Deserialize)]
struct NextToken {
    n_decoded: u32,
}

impl Slot {
    /// Tokens that the slot has generated for its latest request.
    fn decoded(&self) -> Option<f64> {
        Some(self.next_token.0.as_ref()?.0.first()?.n_decoded.into())
    }
}

impl Dialect for LlamaCpp {
    fn name(&self) -> &'static str {
        "llama.cpp"
    }

    fn profile(&self) -> &'static Profile {
        &PROFILE
    }

    fn is_owner(&self, owner: &str) -> bool {
        owner == "llamacpp"
    }

    fn has_signature(&self, pages: &Pages) -> bool {
        pages.json::<Props>(PROPS).is_some()
    }

    fn load(&self, pages: &Pages) -> Option<Metrics> {
        let mut metrics = pages.get(METRICS).and_then(|page| EXPOSITION.parse(page)).unwrap_or_default();
        let rank = metrics.ranks.entry(0).or_default();
        rank.slots = Some(DEFAULT_SLOTS);
        if let Some(FirstElements(slots)) = pages.json::<FirstElements<Slot, MAX_SLOTS>>(SLOTS) {
            rank.slots = Some(slots.len() as u32);
            // No page shows `--kv-unified`, which is on unless `--parallel` is given.
            if rank.slots == Some(DEFAULT_SLOTS) {
                rank.shared_context_tokens = slots.first().and_then(|slot| slot.n_ctx.0);
            }
            rank.running = Some(slots.iter().filter(|slot| slot.is_processing).count() as f64);
            rank.work_marker = Some(slots.iter().filter_map(Slot::decoded).sum());
        }
        Some(metrics)
    }

    fn describe(&self, engine: &mut Description, pages: &Pages, _host: &str) -> Result<(), TooManyRanks> {
        engine.version = pages.json(PROPS).map(|props: Props| shortened(&props.build_info)).unwrap_or_default();
        if pages.get(SLOTS).is_none() {
            let (problem, remedy) = match pages.get(PROPS) {
                Some(_) => (
                    "the engine's slots can't be read, so four slots are assumed",
                    "Run one server for each model, without --no-slots.",
                ),
                None => (
                    "the engine seems to require an API key, so requests without that key fail, and its load is unknown",
                    "Put the engine's current API key into --engine-key-file.",
                ),
            };
            engine.advice.push(Advice { problem, remedy, prevents_hits: false });
        }
        Ok(())
    }

    fn accepts_unlisted(&self, _name: &str) -> Option<bool> {
        Some(true)
    }

    /// `timings` is also in `/completion`, and in streams without usage. Its `prompt_n` counts only computed tokens.
    fn usage(&self, tail: &[u8], standard: Usage) -> Usage {
        let Some(cached) = last_number(tail, "cache_n") else { return standard };
        standard.or(Usage {
            prompt_tokens: last_number(tail, "prompt_n").map(|computed| computed.saturating_add(cached)),
            cached_tokens: Some(cached),
            output_tokens: last_number(tail, "predicted_n"),
        })
    }
}

fn add_sample(rank: &mut RankMetrics, name: &str, sample: &Sample<'_>) -> bool {
    match name {
        "requests_processing" => rank.running = requests(sample.value),
        "requests_deferred" => rank.waiting = requests(sample.value),
        "n_decode_total" => rank.work_counter = Some(sample.value),
        _ => return false,
    }
    true
}
