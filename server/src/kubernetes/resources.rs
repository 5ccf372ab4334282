//! The custom resources of the group `inferencecache.io`, and their conversion to policies. Their schemas are in
//! `deploy/statefulset/definitions`. Objects are watched untyped, so that a malformed object doesn't hide the others.

use crate::config::parse::parse_duration;
use kube::ResourceExt;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use prefixd_index::limits::{MAX_ID_BYTES, RESERVED_TENANT};
use prefixd_index::policy::{PolicySet, TenantPolicy};
use prefixd_proto::policy::{self, PolicyError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Version of the policy documents that specifications are converted to.
const DOCUMENT_VERSION: u32 = 7;
/// Values for the fields that a CachePolicy omits.
const DEFAULT_MINIMUM_MATCHED_TOKENS: u32 = 64;
const DEFAULT_ROUTING_FLOOR_SCORE: f64 = 0.1;

/// CachePolicy, which sets the policy of the tenant that has the name of its namespace.
pub(super) fn policy_kind() -> ApiResource {
    custom_kind("CachePolicy", "cachepolicies")
}

/// CacheTenant, which sets the quota of a tenant.
pub(super) fn tenant_kind() -> ApiResource {
    custom_kind("CacheTenant", "cachetenants")
}

/// CacheIndex, whose status has the totals of the index.
pub(super) fn index_kind() -> ApiResource {
    custom_kind("CacheIndex", "cacheindices")
}

fn custom_kind(kind: &str, plural: &str) -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk("inferencecache.io", "v1alpha1", kind), plural)
}

/// Parses the specification of an object.
///
/// # Errors
/// The specification doesn't have the shape of `T`.
pub fn spec<T: DeserializeOwned>(object: &DynamicObject) -> serde_json::Result<T> {
    T::deserialize(object.data.get("spec").unwrap_or(&json!({})))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PolicySpec {
    eviction: Option<String>,
    #[serde(rename = "evictionTTL")]
    eviction_ttl: Option<String>,
    minimum_prefix_tokens: Option<u32>,
    minimum_matched_tokens: Option<u32>,
    routing_floor_score: Option<String>,
    lookup_timeout_ms: Option<u32>,
    affinity_routing: Option<String>,
    strategy: Option<Value>,
}

#[derive(Deserialize)]
struct TenantSpec {
    #[serde(rename = "tenantID")]
    tenant_id: String,
    quota: Option<Quota>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Quota {
    max_index_entries: Option<u64>,
}

/// Why the specification of an object is invalid.
#[derive(Debug, thiserror::Error)]
enum SpecError {
    #[error(transparent)]
    Shape(#[from] serde_json::Error),
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error("it has no namespace")]
    NoNamespace,
    #[error("evictionTTL {text:.64} is not a duration from 0 to 292 years, such as 30m or 1h30m")]
    Ttl { text: String },
    #[error("routingFloorScore is not a decimal number")]
    FloorScore,
    #[error("this tenant is reserved for the self-test of the server")]
    ReservedTenant,
    #[error("tenantID must have 1 to {MAX_ID_BYTES} bytes")]
    TenantIdLength,
}

/// Whether a CachePolicy or a CacheTenant is in effect. It becomes the object's `Ready` condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The object is in effect for `tenant`.
    Applied { tenant: String },
    /// The specification is invalid. `message` is the text of the condition.
    Invalid { message: String },
    /// Another object applies to the same tenant. `older` is its namespace and name.
    Duplicate { older: String },
}

/// Objects of one kind, each with its outcome.
type ObjectOutcomes = Vec<(Arc<DynamicObject>, Outcome)>;

/// The outcomes of all CachePolicy and CacheTenant objects.
#[derive(Clone, Default)]
pub(super) struct Outcomes {
    pub(super) policies: ObjectOutcomes,
    pub(super) tenants: ObjectOutcomes,
}

/// Converts all CachePolicy and CacheTenant objects to a policy set.
pub(super) fn policy_set(policies: &[Arc<DynamicObject>], tenants: &[Arc<DynamicObject>]) -> (PolicySet, Outcomes) {
    let (policies, policy_outcomes) = oldest_by_tenant(policies, tenant_policy);
    let (quotas, tenant_outcomes) = oldest_by_tenant(tenants, tenant_quota);
    let quotas = quotas.into_iter().filter_map(|(tenant, quota)| Some((tenant, quota?))).collect();
    (PolicySet { policies, quotas }, Outcomes { policies: policy_outcomes, tenants: tenant_outcomes })
}

/// Returns the value of each tenant's oldest valid object. `convert` returns the tenant and the value of an object.
/// Objects that are being deleted are ignored.
fn oldest_by_tenant<T>(
    objects: &[Arc<DynamicObject>],
    convert: fn(&DynamicObject) -> Result<(String, T), SpecError>,
) -> (BTreeMap<String, T>, ObjectOutcomes) {
    let mut objects = objects.to_vec();
    objects.retain(|object| object.metadata.deletion_timestamp.is_none());
    objects.sort_by_cached_key(|object| (object.creation_timestamp(), qualified_name(object)));
    let mut values = BTreeMap::new();
    let mut applied_names: BTreeMap<String, String> = BTreeMap::new();
    let mut outcomes = Vec::new();
    for object in objects {
        let outcome = match convert(&object) {
            Err(error) => Outcome::Invalid { message: error.to_string() },
            Ok((tenant, value)) => match applied_names.get(&tenant) {
                Some(older) => Outcome::Duplicate { older: older.clone() },
                None => {
                    applied_names.insert(tenant.clone(), qualified_name(&object));
                    values.insert(tenant.clone(), value);
                    Outcome::Applied { tenant }
                }
            },
        };
        outcomes.push((object, outcome));
    }
    (values, outcomes)
}

fn qualified_name(object: &DynamicObject) -> String {
    format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any())
}

/// Converts a CachePolicy through a policy document, so that both are validated by the same rules.
fn tenant_policy(object: &DynamicObject) -> Result<(String, TenantPolicy), SpecError> {
    let spec: PolicySpec = spec(object)?;
    let ttl_ns = spec.eviction_ttl.as_deref().map(parse_ttl_ns).transpose()?;
    let floor_score = spec.routing_floor_score.as_deref().map(parse_floor_score).transpose()?;
    let policy = json!({
        "namespace": object.metadata.namespace,
        "eviction": spec.eviction.map(|name| name.to_lowercase()),
        "evictionTTL": ttl_ns,
        "minimumPrefixTokens": spec.minimum_prefix_tokens,
        "minimumMatchedTokens": spec.minimum_matched_tokens.unwrap_or(DEFAULT_MINIMUM_MATCHED_TOKENS),
        "routingFloorScore": floor_score.unwrap_or(DEFAULT_ROUTING_FLOOR_SCORE),
        "lookupTimeoutMs": spec.lookup_timeout_ms,
        "affinityRouting": spec.affinity_routing.as_deref() != Some("Disabled"),
        "strategy": spec.strategy,
    });
    let document = json!({"version": DOCUMENT_VERSION, "policies": [policy]});
    let mut set = policy::decode(document.to_string().as_bytes())?;
    // The decoder skips a policy without a namespace.
    set.policies.pop_first().ok_or(SpecError::NoNamespace)
}

fn parse_ttl_ns(text: &str) -> Result<i64, SpecError> {
    let ns = parse_duration(text).and_then(|ttl| i64::try_from(ttl.as_nanos()).ok());
    ns.ok_or_else(|| SpecError::Ttl { text: text.to_owned() })
}

fn parse_floor_score(text: &str) -> Result<f64, SpecError> {
    match text.parse::<f64>() {
        Ok(score) if score.is_finite() => Ok(score),
        _ => Err(SpecError::FloorScore),
    }
}

/// Converts a CacheTenant to its tenant and its maximum number of entries, if it has a limit.
fn tenant_quota(object: &DynamicObject) -> Result<(String, Option<u64>), SpecError> {
    let TenantSpec { tenant_id, quota } = spec(object)?;
    if tenant_id == RESERVED_TENANT {
        return Err(SpecError::ReservedTenant);
    }
    if tenant_id.is_empty() || tenant_id.len() > MAX_ID_BYTES {
        return Err(SpecError::TenantIdLength);
    }
    Ok((tenant_id, quota.and_then(|quota| quota.max_index_entries)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::policy::EvictionPolicy;

    fn object(namespace: &str, day: u32, spec: &Value) -> Arc<DynamicObject> {
        let created = format!("2026-01-0{day}T00:00:00Z");
        let metadata = json!({"namespace": namespace, "name": format!("n{day}"), "creationTimestamp": created});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    }

    #[test]
    fn the_oldest_valid_object_of_each_tenant_applies() {
        let policies = [
            object("a", 3, &json!({"minimumMatchedTokens": 5})),
            object("a", 2, &json!({"eviction": "LFU", "evictionTTL": "1h0m0s", "affinityRouting": "Disabled"})),
            object("a", 1, &json!({"evictionTTL": "soon"})),
            object("b", 4, &json!({"strategy": {"requireChain": true, "enableChainMatching": false}})),
        ];
        let tenants = [
            object("a", 1, &json!({"tenantID": "t", "quota": {"maxIndexEntries": 0}})),
            object("a", 2, &json!({"tenantID": "u"})),
            object("a", 3, &json!({"tenantID": RESERVED_TENANT})),
        ];
        let (set, outcomes) = policy_set(&policies, &tenants);
        let policy = &set.policies["a"];
        assert_eq!((policy.eviction, policy.ttl_us), (EvictionPolicy::Lfu, Some(3_600_000_000)));
        assert_eq!((policy.minimum_matched_tokens, policy.affinity_routing), (Some(64), Some(false)));
        assert_eq!((set.policies.len(), set.quotas), (1, [("t".to_owned(), 0)].into()));
        let outcomes = outcomes.policies.iter().chain(&outcomes.tenants);
        let outcomes: Vec<_> = outcomes.map(|(_, outcome)| format!("{outcome:?}")).collect();
        let expected = [
            "evictionTTL soon",
            "Applied",
            r#"Duplicate { older: "a/n2" }"#,
            "requireChain",
            r#"tenant: "t""#,
            r#"tenant: "u""#,
            "reserved",
        ];
        assert_eq!(outcomes.len(), expected.len());
        assert!(outcomes.iter().zip(expected).all(|(outcome, part)| outcome.contains(part)), "{outcomes:?}");
    }
}
