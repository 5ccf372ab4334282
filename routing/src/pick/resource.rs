//! The resources of a replica.

/// What limits a replica.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Resource {
    /// The time to compute prompts.
    #[default]
    Prefill,
    /// The time to generate answers.
    Decode,
    /// The limit of running requests.
    Slots,
    /// The KV cache, for running requests.
    Memory,
    /// The KV cache, for conversations between their turns.
    Cache,
}

impl Resource {
    /// The name for operators.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Prefill => "prefill time",
            Self::Decode => "decode time",
            Self::Slots => "slots",
            Self::Memory => "KV memory for running requests",
            Self::Cache => "KV cache for live conversations",
        }
    }
}
