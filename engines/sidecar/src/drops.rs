//! Reasons why parts of an engine's events are dropped, and their counts.

/// Reason why blocks of an event are not reported. A dropped block is never recommended.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum DropReason {
    /// The event or message can't be decoded.
    Malformed,
    /// The event is of an unknown type.
    UnknownEvent,
    /// The tokens are not 32-bit unsigned integers.
    UnsupportedTokens,
    /// The blocks belong to a group of layers that isn't tracked.
    OtherGroup,
    /// The event doesn't have the tokens of each block.
    SkippedBlocks,
    /// The size differs from that of the engine's other blocks.
    OtherBlockSize,
    /// The previous block is unknown, so the hash of the prefix can't be computed.
    UnknownParent,
    /// The event names a block without its tokens, and no earlier event had them.
    UnknownBlock,
    /// The blocks depend on something besides their tokens and images, such as embeddings in the prompt.
    UnknownKey,
    /// The blocks belong to an adapter (LoRA) whose name the engine doesn't send.
    UnnamedAdapter,
    /// The engine uses one name for blocks of different prompts.
    AmbiguousName,
    /// The storage is of an unknown kind.
    UnknownMedium,
    /// The blocks exceed the engine's memory, or another limit.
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
