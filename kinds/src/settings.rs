//! The settings of an engine that change how requests are sent to it.

/// What an engine tells of its settings. The default is for an engine that tells nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// How it orders prefills.
    pub scheduler: Scheduler,
}

/// How an engine orders prefills.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Scheduler {
    /// By arrival, as far as is known.
    #[default]
    Arrival,
    /// By [`crate::Dialect::priority_header`].
    Priority,
    /// It lets short prefills pass long ones by itself.
    Own,
}
