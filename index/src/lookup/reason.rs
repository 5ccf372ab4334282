//! Reason codes of answers, and the gates: the conditions that a lookup must meet to be answered with PREFIX_MATCH.

use strum::{IntoStaticStr, VariantArray};

/// Reason code of an answer.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum Reason {
    /// The replicas hold the beginning of the prompt.
    PrefixMatch,
    /// Nothing matched; the replicas have a good cache hit rate in this scope.
    TenantHot,
    /// Nothing matched; the replica is always the same for this prompt.
    AffinityHint,
    /// There is no recommendation.
    NoHint,
    /// The tenant's policy requires a valid chain of block hashes, and the request has none.
    PolicyRequiresChain,
    /// The lookup took longer than the tenant's timeout.
    Timeout,
    /// The index has no entries of this tenant.
    UnknownTenant,
    /// The index has no entries of this model for the tenant.
    UnknownModel,
    /// The index has no entries of this hash scheme for the model.
    UnknownHashScheme,
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().expect("the lengths are equal");

    /// Name on the wire (reason_code).
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The first condition for PREFIX_MATCH that a lookup didn't meet.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Gate {
    /// The tenant is reserved for the self-test.
    ReservedTenant,
    /// The deadline had passed, or the node was overloaded.
    Timeout,
    /// The tenant's policy requires a valid chain of block hashes.
    ChainRequired,
    /// The numbers of block hashes and of block token counts differ.
    ChainLengths,
    /// The request has only a chain of block hashes, and chain matching is turned off.
    ChainMatchingOff,
    /// The request has only text or too many token ids.
    Untokenized,
    /// The media exceed a limit, or lie outside the tokens.
    InvalidMedia,
    /// The tokens don't fill a block.
    NoFullBlock,
    /// The request has no tenant.
    EmptyTenant,
    /// The request has no model.
    EmptyModel,
    /// The request has no hash scheme.
    EmptyHashScheme,
    /// The index is empty.
    EmptyIndex,
    /// The index has no entries of the tenant.
    UnknownTenant,
    /// The index has no entries of the model for the tenant.
    UnknownModel,
    /// The index has no entries of the hash scheme for the model.
    UnknownHashScheme,
    /// The request covers fewer tokens than the minimum of the tenant.
    MinimumPrefixTokens,
    /// The request has no hash, no tokens and no text.
    NoInput,
    /// The index has no entries of the adapter in this scope.
    UnknownAdapter,
    /// No replica holds the first block, or the hash.
    NoMatch,
    /// Replicas hold the first blocks, but the request says that these have no tokens.
    ZeroTokenCounts,
    /// The replicas that hold the first blocks are silent or stopping.
    InactiveReplica,
    /// No replica holds enough tokens.
    MinimumMatchedTokens,
    /// The best score is too low.
    RoutingFloor,
}

impl Gate {
    /// All gates.
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().expect("the lengths are equal");

    /// Name in metrics and explanations.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Reason code of the answer, unless there is a fallback. The API has codes for only a few gates.
    pub fn reason(self) -> Reason {
        match self {
            Gate::Timeout => Reason::Timeout,
            Gate::ChainRequired => Reason::PolicyRequiresChain,
            Gate::UnknownTenant => Reason::UnknownTenant,
            Gate::UnknownModel => Reason::UnknownModel,
            Gate::UnknownHashScheme => Reason::UnknownHashScheme,
            _ => Reason::NoHint,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_gates_are_listed_in_order() {
        for (at, gate) in Gate::ALL.into_iter().enumerate() {
            assert_eq!(gate as usize, at, "{gate:?}");
        }
    }
}
