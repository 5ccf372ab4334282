//! Connects each kind to its dialect, and searches all kinds.

use crate::description::{Description, TooManyRanks};
use crate::dialect::Dialect;
use crate::kind::Kind;
use crate::llamacpp::LlamaCpp;
use crate::models::ServedModel;
use crate::ollama::Ollama;
use crate::pages::Pages;
use crate::profile::{NativePath, Purpose};
use crate::sglang::Sglang;
use crate::unknown::Unknown;
use crate::vllm::Vllm;
use std::ops::Deref;

impl Deref for Kind {
    type Target = dyn Dialect;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Vllm => &Vllm,
            Self::Sglang => &Sglang,
            Self::LlamaCpp => &LlamaCpp,
            Self::Ollama => &Ollama,
            Self::Unknown => &Unknown,
        }
    }
}

impl Kind {
    /// The kinds that can be recognized, in the order in which they are tried.
    pub const KNOWN: [Self; 4] = [Self::Vllm, Self::Sglang, Self::LlamaCpp, Self::Ollama];

    /// The kind that a list of models identifies, if any.
    pub fn of_models(models: &[ServedModel]) -> Option<Self> {
        let owner = &models.first()?.owned_by;
        Self::KNOWN.into_iter().find(|kind| kind.is_owner(owner))
    }

    /// The native paths of all kinds. A path may appear several times.
    pub fn all_native_paths() -> impl Iterator<Item = NativePath> {
        Self::KNOWN.into_iter().flat_map(|kind| kind.profile().native_paths).copied()
    }

    /// True if the engine has a path of [`Kind::all_native_paths`].
    pub fn has_native_path(self, path: &str) -> bool {
        self.profile().native_paths.iter().any(|(native, _)| *native == path)
    }

    /// Finds a path, which may have a query, among the native paths of all kinds.
    pub fn find_native_path(path: &str) -> Option<NativePath> {
        if !path.starts_with('/') {
            return None;
        }
        let path = path.split('?').next().unwrap_or_default();
        let path = path.strip_suffix('/').unwrap_or(path);
        Self::all_native_paths().find(|(native, _)| *native == path)
    }

    /// True if a path takes prompts, and belongs to an API without cache salts.
    pub fn is_path_without_salts(path: &str) -> bool {
        let Some((path, Purpose::Chat | Purpose::Completion)) = Self::find_native_path(path) else { return false };
        !Self::KNOWN.into_iter().any(|kind| kind.profile().supports_salts && kind.has_native_path(path))
    }

    /// Describes the engine at `host`, from its load pages and description pages.
    ///
    /// # Errors
    /// The engine reports too many ranks.
    pub fn description(self, models: Vec<ServedModel>, pages: &Pages, host: &str) -> Result<Description, TooManyRanks> {
        let metrics = self.load(pages).unwrap_or_default();
        let mut engine = Description {
            kind: self,
            block_tokens: metrics.ranks.values().map(|rank| rank.block_tokens).max().unwrap_or(0),
            context_tokens: models.iter().find_map(|model| model.max_model_len),
            started_at: metrics.started_at,
            has_told_sockets: true,
            ..Description::default()
        };
        for model in models {
            let names = if model.parent.is_some() { &mut engine.adapters } else { &mut engine.models };
            names.push(model.id);
        }
        self.describe(&mut engine, pages, host)?;
        Ok(engine)
    }
}
