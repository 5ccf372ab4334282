//! The trait that each kind of engine implements.

use crate::description::{Description, TooManyRanks};
use crate::metrics::Metrics;
use crate::models::ServedModel;
use crate::pages::Pages;
use crate::profile::Profile;
use crate::settings::Settings;
use crate::usage::Usage;
use serde_json::Value;

/// The behavior of one kind of engine. The defaults describe a server that only has OpenAI's API.
pub trait Dialect: Sync {
    /// Name in registrations and messages.
    fn name(&self) -> &'static str;

    /// The constant properties of this kind.
    fn profile(&self) -> &'static Profile;

    /// True if a value of `owned_by` in `/v1/models` identifies this kind.
    fn is_owner(&self, owner: &str) -> bool {
        owner.eq_ignore_ascii_case(self.name())
    }

    /// True if the pages identify this kind. They are only requested if the owner of the models identifies no kind.
    fn has_signature(&self, _pages: &Pages) -> bool {
        false
    }

    /// The page for [`Dialect::is_paused`], given whether the health page has succeeded; `None` if that rules out
    /// a pause.
    fn pause_page(&self, _is_ready: bool) -> Option<&'static str> {
        None
    }

    /// True if the response shows that the engine was paused on purpose, and keeps its requests.
    fn is_paused(&self, _status: u16, _body: &[u8]) -> bool {
        false
    }

    /// Parses the engine's load; `None` if the pages don't contain it.
    fn load(&self, _pages: &Pages) -> Option<Metrics> {
        None
    }

    /// Adds the version, the event sockets and advice to the description of the engine at `host`.
    ///
    /// # Errors
    /// The engine reports too many ranks.
    fn describe(&self, _engine: &mut Description, _pages: &Pages, _host: &str) -> Result<(), TooManyRanks> {
        Ok(())
    }

    /// The engine's settings, as far as the pages have them.
    fn settings(&self, _pages: &Pages) -> Settings {
        Settings::default()
    }

    /// True if cancelling a request for a path also aborts other requests whose ids equal its id, or begin with it.
    /// The id is the `request_id` in the Responses API, and otherwise the header `x-request-id`.
    fn aborts_by_id(&self, _path: &str) -> bool {
        false
    }

    /// The field of the body that selects a data-parallel rank, if a path ignores the usual header.
    fn rank_field(&self, _path: &str) -> Option<&'static str> {
        None
    }

    /// The listed model or adapter that serves a request with this model name.
    fn resolve<'m>(&self, name: &str, models: &'m [ServedModel]) -> Option<&'m ServedModel> {
        models.iter().find(|model| model.id == name || model.aliases.iter().any(|alias| alias == name))
    }

    /// True if [`Dialect::resolve`] may find a model for a name that is neither its id nor an alias.
    fn may_respell(&self, _name: &str) -> bool {
        false
    }

    /// Whether the base model serves a name for which [`Dialect::resolve`] finds nothing; `None` if that is unknown.
    fn accepts_unlisted(&self, _name: &str) -> Option<bool> {
        None
    }

    /// The usage of a response, from the end of its body and from the `standard` field `usage`.
    fn usage(&self, _tail: &[u8], standard: Usage) -> Usage {
        standard
    }

    /// Path and body of the POST request for a command; `None` if this kind has no such command.
    fn command(&self, _command: Command<'_>) -> Option<(&'static str, Value)> {
        None
    }
}

/// An administrative command.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Command<'a> {
    /// Free the GPU memory.
    Sleep,
    /// Undo [`Command::Sleep`].
    Wake,
    /// Clear the prefix cache.
    ResetCache,
    /// Empties the prefix cache and its copies in host memory.
    ResetCacheAndHostTier,
    /// Load a LoRA adapter.
    LoadAdapter {
        /// Name of the adapter.
        name: &'a str,
        /// Location of its files.
        path: &'a str,
    },
    /// Unload the LoRA adapter with this name.
    UnloadAdapter(&'a str),
}
