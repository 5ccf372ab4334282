//! Reasons why parts of an engine's events are dropped, and their counts.

/// Reason why blocks of an event are not reported. A dropped block is never recommended.
///
/// `just generate-references` copies the comments of the variants into docs/sidecar-metrics.md, so their links are
/// relative to that page.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum DropReason {
    /// The event or its message can't be decoded, or exceeds a limit.
    Malformed,
    /// The event has an unknown type.
    UnknownEvent,
    /// A token id exceeds 32 bits.
    UnsupportedTokens,
    /// The block belongs to a group of layers that doesn't affect the prediction.
    OtherGroup,
    /// The event lacks the tokens of some of its blocks.
    SkippedBlocks,
    /// The block isn't full: its size differs from that of the engine's other blocks.
    OtherBlockSize,
    /// The preceding block was dropped, or stored before the subscription began. Lookups can
    /// [recover](connect-engines.md#start-beside-a-warm-engine) these blocks.
    UnknownParent,
    /// Neither this event nor an earlier event contained the block's tokens.
    UnknownBlock,
    /// The block depends on input other than tokens and images, such as prompt embeddings.
    UnknownKey,
    /// The event lacks the adapter's name, as in vLLM 0.11.2 and earlier.
    UnnamedAdapter,
    /// The engine used one hash for different prompts, as older SGLang versions do with adapters.
    AmbiguousName,
    /// The storage medium is unknown.
    UnknownMedium,
    /// The [memory for blocks](limits.md#engines) is nearly full, so cold blocks were forgotten, or the blocks exceed
    /// another limit.
    OverLimit,
}

impl DropReason {
    /// All reasons.
    pub const ALL: [Self; 13] = [
        Self::Malformed,
        Self::UnknownEvent,
        Self::UnsupportedTokens,
        Self::OtherGroup,
        Self::SkippedBlocks,
        Self::OtherBlockSize,
        Self::UnknownParent,
        Self::UnknownBlock,
        Self::UnknownKey,
        Self::UnnamedAdapter,
        Self::AmbiguousName,
        Self::UnknownMedium,
        Self::OverLimit,
    ];

    /// Returns the name of the reason in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::UnknownEvent => "unknown_event",
            Self::UnsupportedTokens => "unsupported_tokens",
            Self::OtherGroup => "other_group",
            Self::SkippedBlocks => "skipped_blocks",
            Self::OtherBlockSize => "other_block_size",
            Self::UnknownParent => "unknown_parent",
            Self::UnknownBlock => "unknown_block",
            Self::UnknownKey => "unknown_key",
            Self::UnnamedAdapter => "unnamed_adapter",
            Self::AmbiguousName => "ambiguous_name",
            Self::UnknownMedium => "unknown_medium",
            Self::OverLimit => "over_limit",
        }
    }
}

/// Number of dropped blocks for each reason. An event that can't be read counts as one.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct DropCounts([u64; DropReason::ALL.len()]);

impl DropCounts {
    /// Counts dropped blocks.
    pub fn add(&mut self, reason: DropReason, blocks: usize) {
        self.0[reason as usize] += blocks as u64;
    }

    /// Adds other counts.
    pub fn merge(&mut self, other: &Self) {
        for (count, other) in self.0.iter_mut().zip(other.0) {
            *count += other;
        }
    }

    /// Returns the count of a reason.
    pub fn get(&self, reason: DropReason) -> u64 {
        self.0[reason as usize]
    }

    /// Returns the reasons that occurred, and their counts.
    pub fn iter(&self) -> impl Iterator<Item = (DropReason, u64)> + '_ {
        DropReason::ALL.into_iter().map(|reason| (reason, self.get(reason))).filter(|(_, count)| *count > 0)
    }
}
