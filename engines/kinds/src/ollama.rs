//! Ollama, as of version 0.24. It loads models on demand, and reports neither its load nor its cache hits.

mod paths;

use crate::description::{Advice, Description, TooManyRanks, shortened};
use crate::dialect::Dialect;
use crate::metrics::{Metrics, RankMetrics};
use crate::models::{MAX_NAME_BYTES, ServedModel};
use crate::pages::Pages;
use crate::profile::Profile;
use crate::usage::{Usage, last_number};
use prefixd_net::bounded_json::FirstElements;
use serde::Deserialize;

const VERSION: &str = "/api/version";
const LOADED: &str = "/api/ps";
const MAX_LOADED: usize = 256;
/// The default of `OLLAMA_NUM_PARALLEL`. No page has the real value.
const SLOTS: u32 = 1;

const PROFILE: Profile = Profile {
    health_page: VERSION,
    signature_pages: &[LOADED],
    load_pages: &[LOADED],
    description_pages: &[VERSION],
    often_runs_on_cpus: true,
    // A request overwrites the idle slot with the longest common prefix, even if other slots are empty.
    keeps_only_latest_prompt: true,
    loads_models_on_demand: true,
    native_paths: paths::NATIVE,
    admin_paths: paths::ADMIN,
    paths_streaming_lines: &["/api/chat", "/api/generate"],
    ..Profile::PLAIN
};

pub(crate) struct Ollama;

#[derive(Deserialize)]
struct Version {
    version: String,
}

#[derive(Deserialize)]
struct Loaded {
    models: FirstElements<LoadedModel, MAX_LOADED>,
}

#[derive(Deserialize)]
struct LoadedModel {
    name: String,
}

impl Dialect for Ollama {
    fn name(&self) -> &'static str {
        "ollama"
    }

    fn profile(&self) -> &'static Profile {
        &PROFILE
    }

    /// The owner is the namespace of the model.
    fn is_owner(&self, owner: &str) -> bool {
        owner == "library"
    }

    fn has_signature(&self, pages: &Pages) -> bool {
        pages.json::<Loaded>(LOADED).is_some()
    }

    fn load(&self, pages: &Pages) -> Option<Metrics> {
        let names = pages.json::<Loaded>(LOADED)?.models.0.into_iter().map(|model| model.name);
        Some(Metrics {
            ranks: [(0, RankMetrics { slots: Some(SLOTS), ..RankMetrics::default() })].into(),
            loaded_models: Some(names.filter(|name| name.len() <= MAX_NAME_BYTES).collect()),
            started_at: None,
        })
    }

    fn describe(&self, engine: &mut Description, pages: &Pages, _host: &str) -> Result<(), TooManyRanks> {
        engine.version = pages.json(VERSION).map(|page: Version| shortened(&page.version)).unwrap_or_default();
        if engine.models.is_empty() {
            engine.advice.push(Advice {
                problem: "it has no model",
                remedy: "Run `ollama pull` there.",
                prevents_hits: false,
            });
        }
        Ok(())
    }

    /// Names ignore case, and may omit the default registry, namespace and tag.
    fn resolve<'m>(&self, name: &str, models: &'m [ServedModel]) -> Option<&'m ServedModel> {
        let name = name.strip_prefix("registry.ollama.ai/").unwrap_or(name);
        let name = name.strip_prefix("library/").unwrap_or(name);
        models.iter().find(|model| {
            let untagged = model.id.strip_suffix(":latest").unwrap_or(&model.id);
            model.id.eq_ignore_ascii_case(name) || untagged.eq_ignore_ascii_case(name)
        })
    }

    fn may_respell(&self, _name: &str) -> bool {
        true
    }

    fn accepts_unlisted(&self, _name: &str) -> Option<bool> {
        Some(false)
    }

    /// The Responses API states 0 cached tokens, whatever was cached.
    fn usage(&self, tail: &[u8], standard: Usage) -> Usage {
        Usage {
            prompt_tokens: standard.prompt_tokens.or_else(|| last_number(tail, "prompt_eval_count")),
            cached_tokens: standard.cached_tokens.filter(|tokens| *tokens > 0),
            output_tokens: standard.output_tokens.or_else(|| last_number(tail, "eval_count")),
        }
    }
}
