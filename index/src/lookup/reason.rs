//! Reason codes of answers, and the gates: the conditions that a lookup must meet to be answered with PREFIX_MATCH.

/// Reason code of an answer.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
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
    pub const ALL: [Reason; 9] = [
        Reason::PrefixMatch,
        Reason::TenantHot,
        Reason::AffinityHint,
        Reason::NoHint,
        Reason::PolicyRequiresChain,
        Reason::Timeout,
        Reason::UnknownTenant,
        Reason::UnknownModel,
        Reason::UnknownHashScheme,
    ];

    /// Name on the wire (reason_code).
    pub fn as_str(self) -> &'static str {
        match self {
            Reason::PrefixMatch => "PREFIX_MATCH",
            Reason::TenantHot => "TENANT_HOT",
            Reason::AffinityHint => "AFFINITY_HINT",
            Reason::NoHint => "NO_HINT",
            Reason::PolicyRequiresChain => "POLICY_REQUIRES_CHAIN",
            Reason::Timeout => "TIMEOUT",
            Reason::UnknownTenant => "UNKNOWN_TENANT",
            Reason::UnknownModel => "UNKNOWN_MODEL",
            Reason::UnknownHashScheme => "UNKNOWN_HASH_SCHEME",
        }
    }
}

/// The first condition for PREFIX_MATCH that a lookup didn't meet.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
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
    pub const ALL: [Gate; 22] = [
        Gate::ReservedTenant,
        Gate::Timeout,
        Gate::ChainRequired,
        Gate::ChainLengths,
        Gate::ChainMatchingOff,
        Gate::Untokenized,
        Gate::NoFullBlock,
        Gate::EmptyTenant,
        Gate::EmptyModel,
        Gate::EmptyHashScheme,
        Gate::EmptyIndex,
        Gate::UnknownTenant,
        Gate::UnknownModel,
        Gate::UnknownHashScheme,
        Gate::MinimumPrefixTokens,
        Gate::NoInput,
        Gate::UnknownAdapter,
        Gate::NoMatch,
        Gate::ZeroTokenCounts,
        Gate::InactiveReplica,
        Gate::MinimumMatchedTokens,
        Gate::RoutingFloor,
    ];

    /// Name in metrics and explanations.
    pub fn as_str(self) -> &'static str {
        match self {
            Gate::ReservedTenant => "reserved_tenant",
            Gate::Timeout => "timeout",
            Gate::ChainRequired => "chain_required",
            Gate::ChainLengths => "chain_lengths",
            Gate::ChainMatchingOff => "chain_matching_off",
            Gate::Untokenized => "untokenized",
            Gate::NoFullBlock => "no_full_block",
            Gate::EmptyTenant => "empty_tenant",
            Gate::EmptyModel => "empty_model",
            Gate::EmptyHashScheme => "empty_hash_scheme",
            Gate::EmptyIndex => "empty_index",
            Gate::UnknownTenant => "unknown_tenant",
            Gate::UnknownModel => "unknown_model",
            Gate::UnknownHashScheme => "unknown_hash_scheme",
            Gate::MinimumPrefixTokens => "minimum_prefix_tokens",
            Gate::NoInput => "no_input",
            Gate::UnknownAdapter => "unknown_adapter",
            Gate::NoMatch => "no_match",
            Gate::ZeroTokenCounts => "zero_token_counts",
            Gate::InactiveReplica => "inactive_replica",
            Gate::MinimumMatchedTokens => "minimum_matched_tokens",
            Gate::RoutingFloor => "routing_floor",
        }
    }

    /// Reason code of the answer, unless there is a fallback.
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
