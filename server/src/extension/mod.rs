//! The interface between the index service and another part that runs in the same node. The binary plugs the router
//! in here, so this crate doesn't depend on the router.
//!
//! An extension declares its settings in [`crate::config::extension`], is started with a
//! [`Host`](crate::startup::host::Host), and is then called through [`Extension`]. Without any of its settings, only
//! its [`Chooser`] runs. Every call of the contract also works without an extension.

mod chooser;

pub(crate) use chooser::read_activity;
pub use chooser::{Choice, ChoiceLookup, Chooser};

use crate::config::Config;
use futures::future::BoxFuture;
use prefixd_net::BoxError;
use prefixd_proto::inferencecache::{LookupPdRouteRequest, LookupPdRouteResponse, LookupRouteRequest};
use prefixd_raft::AdminExtension;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The parts of a started extension.
pub struct Started {
    /// Answers Choose.
    pub chooser: Arc<dyn Chooser>,
    /// `None` if none of the extension's settings is given.
    pub extension: Option<Arc<dyn Extension>>,
}

/// A running extension that has settings.
pub trait Extension: AdminExtension {
    /// Answers LookupPDRoute in place of the index, which knows only the load that engines report.
    fn pd_route(&self, request: &LookupPdRouteRequest) -> LookupPdRouteResponse;

    /// Checks the address in a tenant's registration of an engine.
    ///
    /// # Errors
    /// Why the extension must not connect to this address.
    fn check_engine_address(&self, tenant: &str, address: &str) -> Result<(), BoxError>;

    /// Returns the token ids of a lookup's `prompt_text`; `None` if the text can't be tokenized.
    fn token_ids<'a>(&'a self, lookup: &'a LookupRouteRequest, kind: PromptKind) -> BoxFuture<'a, Option<Vec<u32>>>;

    /// Returns what the old and the new process of an upgrade must know of the extension.
    fn upgrade_status(&self) -> UpgradeStatus;

    /// Waits until the upgrade status may have changed since the previous call. Only one task may wait.
    fn upgrade_status_changed(&self) -> BoxFuture<'_, ()>;

    /// Runs the steps of a reload that can fail, without changing the settings in use.
    ///
    /// # Errors
    /// Why the settings of `new` can't replace those of `old`.
    fn prepare_reload<'a>(&'a self, old: &'a Config, new: &'a Config) -> BoxFuture<'a, anyhow::Result<()>>;

    /// Applies settings that [`Self::prepare_reload`] has accepted.
    fn apply_reload<'a>(&'a self, old: &'a Config, new: &'a Config) -> BoxFuture<'a, ()>;
}

/// How the text of a lookup becomes a prompt.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum PromptKind {
    /// The text is the whole prompt.
    Completion,
    /// The text is a user's message, to which the model's chat template is applied.
    ChatMessage,
}

/// The state of an extension that matters to an upgrade in place. The default describes a node without an extension.
#[derive(Debug, Default)]
pub struct UpgradeStatus {
    /// The models that this process serves. Its successor must serve them before it takes over.
    pub models: BTreeSet<String>,
    /// The message with which a successor is refused, while the extension can't be handed over.
    pub refusal: Option<&'static str>,
    /// True while responses to clients are in flight.
    pub is_busy: bool,
}
