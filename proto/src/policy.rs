//! Policy documents of the API contract (versions 3 to 7), and their conversion to the policy set of the index.
//!
//! Unknown fields, wrong types, numbers that overflow and trailing text are errors. Missing and null fields have the
//! default of the document's version. docs/set-policies.md describes the fields. A policy's *namespace* is
//! the tenant to which it applies.

use crate::json::shortest_f64;
use crate::strict_object::StrictObject;
use prefixd_index::policy::{EvictionPolicy, PolicySet, Strategy, TenantPolicy};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;

/// Largest document in bytes.
pub const MAX_BYTES: usize = 1 << 20;

const VERSIONS: std::ops::RangeInclusive<u64> = 3..=7;
/// First version in which a missing or zero `minimumMatchedTokens` means "no minimum".
const FIRST_VERSION_WITH_ZERO_MINIMUM: u64 = 4;
/// Longest time to live that is a whole number of microseconds.
const MAX_TTL_NS: i64 = i64::MAX / 1_000 * 1_000;

/// The first problem of an invalid policy document.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PolicyError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("version {0} is not one of {first} to {last}", first = VERSIONS.start(), last = VERSIONS.end())]
    UnsupportedVersion(u64),
    #[error("namespace {namespace:?}: routingFloorScore is out of range")]
    FloorOutOfRange { namespace: String },
    #[error("namespace {namespace:?}: requireChain contradicts enableChainMatching=false")]
    ContradictoryStrategy { namespace: String },
    #[error("item {number} of {list} {problem}")]
    Ambiguous { list: &'static str, number: usize, problem: String },
}

/// A document can't be pushed, because the policies come from another source.
#[derive(Debug, thiserror::Error)]
#[error("the node has --policy-source={0}: change the policies there, or use push")]
pub struct PushDisabled(PolicySource);

/// Who sets the policies of a cluster.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum PolicySource {
    /// A controller or an operator, through the API.
    #[default]
    Push,
    /// The leader, from its policy file.
    File,
    /// The leader, from the CachePolicy and CacheTenant resources.
    Kubernetes,
}

impl PolicySource {
    /// All sources.
    pub const ALL: [Self; 3] = [Self::Push, Self::File, Self::Kubernetes];

    /// Checks that a document may be pushed.
    ///
    /// # Errors
    /// The policies have another source, from which the leader would replace the document at once.
    pub fn check_push(self) -> Result<(), PushDisabled> {
        match self {
            Self::Push => Ok(()),
            Self::File | Self::Kubernetes => Err(PushDisabled(self)),
        }
    }
}

/// A policy document that was parsed from JSON or YAML. `Ttl` is the type of `evictionTTL`, which converts to
/// nanoseconds.
#[derive(Deserialize)]
#[serde(transparent)]
pub struct PolicyDocument<Ttl>(StrictObject<DocumentFields<Ttl>>);

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct DocumentFields<Ttl> {
    version: u64,
    policies: Option<Vec<StrictObject<PolicyFields<Ttl>>>>,
    tenants: Option<Vec<StrictObject<TenantFields>>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PolicyFields<Ttl> {
    namespace: Option<String>,
    #[serde(rename = "evictionTTL", skip_serializing_if = "Option::is_none")]
    eviction_ttl: Option<Ttl>,
    #[serde(skip_serializing_if = "Option::is_none")]
    minimum_prefix_tokens: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    minimum_matched_tokens: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    routing_floor_score: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lookup_timeout_ms: Option<i32>,
    /// Any text other than `lfu` selects LRU.
    eviction: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    affinity_routing: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    strategy: Option<StrictObject<StrategyFields>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StrategyFields {
    enable_chain_matching: Option<bool>,
    require_chain: Option<bool>,
    enable_tenant_hot: Option<bool>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct TenantFields {
    #[serde(rename = "tenantID")]
    tenant_id: Option<String>,
    max_index_entries: Option<i64>,
    /// Accepted with any text, and ignored.
    #[serde(rename = "isolationMode", skip_serializing_if = "Option::is_none")]
    _isolation_mode: Option<String>,
}

/// Parses and validates a JSON document of the contract, whose TTLs are in nanoseconds.
///
/// # Errors
/// The document is invalid. The error describes the first problem.
pub fn decode(text: &[u8]) -> Result<PolicySet, PolicyError> {
    let document: PolicyDocument<i64> = serde_json::from_slice(text)?;
    document.into_set()
}

impl<Ttl: Into<i64>> PolicyDocument<Ttl> {
    /// Like [`Self::into_set`], for a document that a person has written. What the contract ignores or replaces is an
    /// error, and the letter case of `eviction` doesn't matter.
    ///
    /// # Errors
    /// The document is invalid. The error describes the first problem.
    pub fn into_set_strictly(mut self) -> Result<PolicySet, PolicyError> {
        let Self(StrictObject(DocumentFields { policies, tenants, .. })) = &mut self;
        let mut namespaces = HashSet::new();
        for (index, StrictObject(policy)) in policies.iter_mut().flatten().enumerate() {
            let ambiguous = |problem| PolicyError::Ambiguous { list: "policies", number: index + 1, problem };
            check_name("namespace", policy.namespace.as_deref(), &mut namespaces).map_err(ambiguous)?;
            let Some(eviction) = &mut policy.eviction else { continue };
            eviction.make_ascii_lowercase();
            if !matches!(eviction.as_str(), "" | "lru" | "lfu") {
                return Err(ambiguous(format!("has the eviction {eviction:?}: use lru or lfu")));
            }
        }
        let mut tenant_ids = HashSet::new();
        for (index, StrictObject(tenant)) in tenants.iter().flatten().enumerate() {
            let ambiguous = |problem| PolicyError::Ambiguous { list: "tenants", number: index + 1, problem };
            check_name("tenantID", tenant.tenant_id.as_deref(), &mut tenant_ids).map_err(ambiguous)?;
        }
        self.into_set()
    }

    /// Validates the document and converts it to a policy set. Items that name no tenant are validated and then
    /// ignored. A later item for the same tenant replaces the earlier item. A negative quota counts as 0.
    ///
    /// # Errors
    /// The document is invalid. The error describes the first problem.
    pub fn into_set(self) -> Result<PolicySet, PolicyError> {
        let Self(StrictObject(DocumentFields { version, policies, tenants })) = self;
        if !VERSIONS.contains(&version) {
            return Err(PolicyError::UnsupportedVersion(version));
        }
        let mut set = PolicySet::default();
        for StrictObject(fields) in policies.unwrap_or_default() {
            let namespace = fields.namespace.clone().unwrap_or_default();
            let policy = policy_from_fields(&namespace, fields, version)?;
            if !namespace.is_empty() {
                set.policies.insert(namespace, policy);
            }
        }
        for StrictObject(TenantFields { tenant_id, max_index_entries, .. }) in tenants.unwrap_or_default() {
            let Some(tenant) = tenant_id.filter(|tenant| !tenant.is_empty()) else { continue };
            match max_index_entries {
                Some(quota) => _ = set.quotas.insert(tenant, u64::try_from(quota).unwrap_or(0)),
                None => _ = set.quotas.remove(&tenant),
            }
        }
        Ok(set)
    }
}

/// Checks that an item names a tenant that isn't in `earlier`, and adds the name.
fn check_name(field: &str, name: Option<&str>, earlier: &mut HashSet<String>) -> Result<(), String> {
    match name {
        None | Some("") => Err(format!("has no {field}")),
        Some(name) if name.trim() != name => Err(format!("has white space around the {field} {name:?}")),
        Some(name) if !earlier.insert(name.to_owned()) => Err(format!("repeats the {field} {name:?}")),
        Some(_) => Ok(()),
    }
}

/// Converts a policy set to an equivalent JSON document.
pub fn encode(set: &PolicySet) -> String {
    // Only older versions can express that `minimumMatchedTokens` is unset.
    let has_unset_minimum = set.policies.values().any(|policy| policy.minimum_matched_tokens.is_none());
    let version = if has_unset_minimum { FIRST_VERSION_WITH_ZERO_MINIMUM - 1 } else { *VERSIONS.end() };
    let policies = set.policies.iter().map(|(tenant, policy)| StrictObject(policy_to_fields(tenant, policy))).collect();
    let quotas = set.quotas.iter().map(|(tenant, &quota)| {
        let max_index_entries = Some(i64::try_from(quota).unwrap_or(i64::MAX));
        StrictObject(TenantFields { tenant_id: Some(tenant.clone()), max_index_entries, ..TenantFields::default() })
    });
    let fields = DocumentFields { version, policies: Some(policies), tenants: Some(quotas.collect()) };
    serde_json::to_string(&fields).expect("strings and numbers are serializable")
}

fn policy_to_fields(tenant: &str, policy: &TenantPolicy) -> PolicyFields<i64> {
    let to_ns = |us: u64| i64::try_from(us.saturating_mul(1_000)).unwrap_or(MAX_TTL_NS);
    let eviction = match policy.eviction {
        EvictionPolicy::Lfu => "lfu",
        EvictionPolicy::Lru => "lru",
    };
    PolicyFields {
        namespace: Some(tenant.to_owned()),
        eviction_ttl: policy.ttl_us.map(to_ns),
        minimum_prefix_tokens: policy.minimum_prefix_tokens,
        minimum_matched_tokens: policy.minimum_matched_tokens,
        routing_floor_score: policy.routing_floor_score.map(shortest_f64),
        lookup_timeout_ms: policy.lookup_timeout_ms.map(|ms| i32::try_from(ms).unwrap_or(i32::MAX)),
        eviction: Some(eviction.to_owned()),
        affinity_routing: policy.affinity_routing,
        strategy: policy.strategy.map(strategy_to_fields).map(StrictObject),
    }
}

fn policy_from_fields(
    namespace: &str,
    fields: PolicyFields<impl Into<i64>>,
    version: u64,
) -> Result<TenantPolicy, PolicyError> {
    let minimum_matched_tokens = match fields.minimum_matched_tokens {
        None | Some(0) if version < FIRST_VERSION_WITH_ZERO_MINIMUM => None,
        None => Some(0),
        Some(tokens) => Some(tokens),
    };
    let routing_floor_score = fields.routing_floor_score.map(|score| score as f32);
    if routing_floor_score.is_some_and(|score| !score.is_finite()) {
        return Err(PolicyError::FloorOutOfRange { namespace: namespace.to_owned() });
    }
    let strategy = fields.strategy.map(|StrictObject(strategy)| strategy_from_fields(strategy));
    if strategy.is_some_and(|strategy| strategy.require_chain && !strategy.enable_chain_matching) {
        return Err(PolicyError::ContradictoryStrategy { namespace: namespace.to_owned() });
    }
    Ok(TenantPolicy {
        ttl_us: fields.eviction_ttl.and_then(|ttl| ttl_us(ttl.into())),
        minimum_prefix_tokens: fields.minimum_prefix_tokens,
        minimum_matched_tokens,
        routing_floor_score,
        lookup_timeout_ms: fields.lookup_timeout_ms.and_then(timeout_ms),
        eviction: if fields.eviction.as_deref() == Some("lfu") { EvictionPolicy::Lfu } else { EvictionPolicy::Lru },
        affinity_routing: fields.affinity_routing,
        strategy,
    })
}

/// Converts a lookup timeout. 0 or less counts as unset.
fn timeout_ms(ms: i32) -> Option<u32> {
    u32::try_from(ms).ok().filter(|ms| *ms > 0)
}

/// Converts a time to live. 0 or less means the default, and less than a microsecond is rounded up.
fn ttl_us(ns: i64) -> Option<u64> {
    u64::try_from(ns).ok().filter(|ns| *ns > 0).map(|ns| (ns / 1_000).max(1))
}

fn strategy_to_fields(strategy: Strategy) -> StrategyFields {
    StrategyFields {
        enable_chain_matching: Some(strategy.enable_chain_matching),
        require_chain: Some(strategy.require_chain),
        enable_tenant_hot: Some(strategy.enable_tenant_hot),
    }
}

fn strategy_from_fields(fields: StrategyFields) -> Strategy {
    let default = Strategy::default();
    Strategy {
        enable_chain_matching: fields.enable_chain_matching.unwrap_or(default.enable_chain_matching),
        require_chain: fields.require_chain.unwrap_or(default.require_chain),
        enable_tenant_hot: fields.enable_tenant_hot.unwrap_or(default.enable_tenant_hot),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes a policy with these fields from a document of this version.
    fn policy(version: u64, fields: &str) -> TenantPolicy {
        let comma = if fields.is_empty() { "" } else { "," };
        let text = format!(r#"{{"version":{version},"policies":[{{"namespace":"t"{comma}{fields}}}]}}"#);
        decode(text.as_bytes()).unwrap().policies.remove("t").unwrap()
    }

    #[test]
    fn decodes_a_full_document() {
        let text = br#"{"version":7,
            "policies":[{"namespace":"team-a","evictionTTL":900000000000,"minimumPrefixTokens":32,
              "minimumMatchedTokens":128,"routingFloorScore":5,"lookupTimeoutMs":25,"eviction":"lfu",
              "affinityRouting":true,
              "strategy":{"enableChainMatching":true,"requireChain":false,"enableTenantHot":true}}],
            "tenants":[{"tenantID":"team-a","maxIndexEntries":100000,"isolationMode":"Fairness"}]}"#;
        let set = decode(text).unwrap();
        let expected = TenantPolicy {
            ttl_us: Some(900_000_000),
            minimum_prefix_tokens: Some(32),
            minimum_matched_tokens: Some(128),
            routing_floor_score: Some(5.0),
            lookup_timeout_ms: Some(25),
            eviction: EvictionPolicy::Lfu,
            affinity_routing: Some(true),
            strategy: Some(Strategy::default()),
        };
        assert_eq!(set.policies.get("team-a"), Some(&expected));
        assert_eq!(set.quotas.get("team-a"), Some(&100_000));
    }

    #[test]
    fn missing_fields_have_the_default_of_the_version() {
        for (version, fields, matched) in [
            (3, "", None),
            (3, r#""minimumMatchedTokens":0"#, None),
            (3, r#""minimumMatchedTokens":9"#, Some(9)),
            (4, "", Some(0)),
            (4, r#""minimumMatchedTokens":0"#, Some(0)),
            (7, r#""minimumMatchedTokens":null"#, Some(0)),
            (7, r#""minimumMatchedTokens":64"#, Some(64)),
        ] {
            assert_eq!(policy(version, fields).minimum_matched_tokens, matched, "{version} {fields}");
        }
        let bare = policy(7, "");
        assert_eq!(bare.routing_floor_score, None);
        assert_eq!(bare.affinity_routing, None);
        assert_eq!(bare.strategy, None);
        assert_eq!(policy(3, r#""routingFloorScore":0,"affinityRouting":false"#).routing_floor_score, Some(0.0));
        let partial = policy(6, r#""strategy":{"enableTenantHot":false}"#).strategy;
        assert_eq!(partial, Some(Strategy { enable_tenant_hot: false, ..Strategy::default() }));
    }

    #[test]
    fn normalizes_policy_values() {
        for (ns, us) in [
            ("0", None),
            ("-5", None),
            ("1", Some(1)),
            ("1500", Some(1)),
            ("9223372036854775807", Some(9_223_372_036_854_775)),
        ] {
            assert_eq!(policy(7, &format!(r#""evictionTTL":{ns}"#)).ttl_us, us, "{ns}");
        }
        for (ms, timeout) in [("0", None), ("-1", None), ("5", Some(5))] {
            assert_eq!(policy(7, &format!(r#""lookupTimeoutMs":{ms}"#)).lookup_timeout_ms, timeout, "{ms}");
        }
        for (name, eviction) in
            [("lfu", EvictionPolicy::Lfu), ("lru", EvictionPolicy::Lru), ("fifo", EvictionPolicy::Lru)]
        {
            assert_eq!(policy(7, &format!(r#""eviction":"{name}""#)).eviction, eviction, "{name}");
        }
    }

    #[test]
    fn clamps_negative_quotas_and_skips_unset_and_unnamed_ones() {
        let text = br#"{"version":7,"policies":null,"tenants":[{"tenantID":"a","maxIndexEntries":-3},
            {"tenantID":"b","maxIndexEntries":1},{"tenantID":"b"},{"tenantID":"","maxIndexEntries":1},
            {"tenantID":"c"}]}"#;
        let set = decode(text).unwrap();
        assert_eq!(set.quotas.into_iter().collect::<Vec<_>>(), [("a".to_owned(), 0)]);
    }

    #[test]
    fn uses_the_last_of_duplicate_policies_and_skips_unnamed_ones() {
        let text = br#"{"version":7,"policies":[{"namespace":"t","minimumPrefixTokens":1},{"namespace":""},{},
            {"namespace":"t","minimumPrefixTokens":2}]}"#;
        let set = decode(text).unwrap();
        assert_eq!(set.policies.len(), 1);
        assert_eq!(set.policies.get("t").and_then(|p| p.minimum_prefix_tokens), Some(2));
    }

    #[test]
    fn refuses_invalid_documents() {
        for wrong in [
            "",
            "{",
            "[]",
            "{}",
            r#"{"version":2}"#,
            r#"{"version":8}"#,
            r#"{"version":-1}"#,
            r#"{"version":"7"}"#,
            r#"{"version":7.0}"#,
            r#"{"version":7,"extra":1}"#,
            r#"{"version":7} x"#,
            r#"{"version":7}{"version":7}"#,
            r#"{"version":7,"version":7}"#,
            r#"{"version":7,"policies":{}}"#,
            r#"{"version":7,"policies":[{"namespace":"t","x":1}]}"#,
            r#"{"version":7,"policies":[{"namespace":1}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","minimumPrefixTokens":"3"}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","minimumPrefixTokens":2147483648}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","minimumPrefixTokens":1.5}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","routingFloorScore":1e300}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","evictionTTL":"1h"}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","evictionTTL":9223372036854775808}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t",
                "strategy":{"requireChain":true,"enableChainMatching":false}}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","strategy":{"other":true}}]}"#,
            r#"{"version":7,"tenants":[{"tenantID":"t","maxIndexEntries":1.5}]}"#,
            r#"{"version":7,"tenants":[{"tenantID":"t","isolationMode":1}]}"#,
            r#"{"version":7,"tenants":[{"tenantID":"t","maxIndexEntries":9223372036854775808}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","routingFloorScore":NaN}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","routingFloorScore":1e999}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","routingFloorScore":"1"}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","lookupTimeoutMs":2147483648}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","affinityRouting":1}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","eviction":true}]}"#,
            r#"{"version":7,"policies":[{"namespace":"t","strategy":[true,false,true]}]}"#,
            r#"{"version":7,"policies":[["t"]]}"#,
            r#"{"version":7,"policies":[null]}"#,
            r#"{"version":7,"tenants":[["t",1,null]]}"#,
            r#"{"Version":7}"#,
            r#"{"version":18446744073709551616}"#,
            "[7,null,null]",
            "\u{feff}{\"version\":7}",
            "{\"version\":7}\0",
        ] {
            assert!(decode(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn decodes_what_it_encoded() {
        for version in 3..=7 {
            let text = format!(
                r#"{{"version":{version},"policies":[{{"namespace":"a","evictionTTL":1,"routingFloorScore":0.1,
                "eviction":"lfu","lookupTimeoutMs":2147483647,"strategy":{{"enableTenantHot":false}}}},
                {{"namespace":"b","evictionTTL":9223372036854775807,"affinityRouting":false,"minimumMatchedTokens":-3,
                "minimumPrefixTokens":9,"routingFloorScore":-16777217.3}},{{"namespace":"c","minimumMatchedTokens":0}}],
                "tenants":[{{"tenantID":"a","maxIndexEntries":9223372036854775807}},{{"tenantID":"z",
                "maxIndexEntries":-1}}]}}"#
            );
            let set = decode(text.as_bytes()).unwrap();
            let written = encode(&set);
            assert_eq!(decode(written.as_bytes()).unwrap(), set, "{written}");
            assert!(written.contains("\"routingFloorScore\":0.1,"), "{written}");
        }
        assert_eq!(decode(encode(&PolicySet::default()).as_bytes()).unwrap(), PolicySet::default());
    }

    proptest::proptest! {
        #![proptest_config(prefixd_test_seeds::proptest_config(256))]
        #[test]
        fn never_panics(text: Vec<u8>, offset in 0usize..400, byte: u8) {
            let _ = decode(&text);
            let mut mutated = br#"{"version":7,"policies":[{"namespace":"t","evictionTTL":1,"routingFloorScore":5,
                "strategy":{"requireChain":true}}],"tenants":[{"tenantID":"t","maxIndexEntries":1}]}"#.to_vec();
            let at = offset % mutated.len();
            mutated[at] = byte;
            let _ = decode(&mutated);
        }
    }
}
