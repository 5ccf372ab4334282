//! The custom resources of the group `inferencecache.io`, and their conversion to policies. Their schemas are in
//! `deploy/statefulset/definitions`. Objects are watched untyped, so that a malformed object doesn't hide the others.

use kube::ResourceExt;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use prefixd_index::limits::{MAX_ID_BYTES, RESERVED_TENANT};
use prefixd_index::policy::{PolicySet, TenantPolicy};
use prefixd_net::duration::parse_duration;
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
    /// The schema allows only "LRU" and "LFU". A policy document spells them in lower case.
    eviction: Option<String>,
    #[serde(rename = "evictionTTL")]
    eviction_ttl: Option<String>,
    minimum_prefix_tokens: Option<u32>,
    minimum_matched_tokens: Option<u32>,
    routing_floor_score: Option<String>,
    lookup_timeout_ms: Option<u32>,
    /// The schema allows only "Enabled", the default, and "Disabled".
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

/// An object and its outcome.
#[derive(Clone)]
pub(super) struct ObjectOutcome {
    pub(super) object: Arc<DynamicObject>,
    pub(super) outcome: Outcome,
}

/// The value that an object sets for a tenant.
struct TenantValue<T> {
    tenant: String,
    value: T,
}

/// The outcomes of all CachePolicy and CacheTenant objects.
#[derive(Clone, Default)]
pub(super) struct Outcomes {
    pub(super) policies: Vec<ObjectOutcome>,
    pub(super) tenants: Vec<ObjectOutcome>,
}

/// Converts all CachePolicy and CacheTenant objects to a policy set.
pub(super) fn policy_set(
    policy_objects: &[Arc<DynamicObject>],
    tenant_objects: &[Arc<DynamicObject>],
) -> (PolicySet, Outcomes) {
    let (policies, policy_outcomes) = oldest_by_tenant(policy_objects, tenant_policy);
    let (optional_quotas, tenant_outcomes) = oldest_by_tenant(tenant_objects, tenant_quota);
    let quotas = optional_quotas.into_iter().filter_map(|(tenant, quota)| Some((tenant, quota?))).collect();
    (PolicySet { policies, quotas }, Outcomes { policies: policy_outcomes, tenants: tenant_outcomes })
}

/// Returns the value of each tenant's oldest valid object, and the outcomes of all objects, the oldest first.
/// Objects that are being deleted are ignored.
fn oldest_by_tenant<T>(
    objects: &[Arc<DynamicObject>],
    convert: fn(&DynamicObject) -> Result<TenantValue<T>, SpecError>,
) -> (BTreeMap<String, T>, Vec<ObjectOutcome>) {
    let mut objects = objects.to_vec();
    objects.retain(|object| object.metadata.deletion_timestamp.is_none());
    objects.sort_by_cached_key(|object| (object.creation_timestamp(), qualified_name(object)));
    let mut values = BTreeMap::new();
    let mut applied_names: BTreeMap<String, String> = BTreeMap::new();
    let mut outcomes = Vec::new();
    for object in objects {
        let outcome = match convert(&object) {
            Err(error) => Outcome::Invalid { message: error.to_string() },
            Ok(TenantValue { tenant, value }) => match applied_names.get(&tenant) {
                Some(older) => Outcome::Duplicate { older: older.clone() },
                None => {
                    applied_names.insert(tenant.clone(), qualified_name(&object));
                    values.insert(tenant.clone(), value);
                    Outcome::Applied { tenant }
                }
            },
        };
        outcomes.push(ObjectOutcome { object, outcome });
    }
    (values, outcomes)
}

fn qualified_name(object: &DynamicObject) -> String {
    format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any())
}

/// Converts a CachePolicy through a policy document, so that both are validated by the same rules.
fn tenant_policy(object: &DynamicObject) -> Result<TenantValue<TenantPolicy>, SpecError> {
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
    let (tenant, value) = set.policies.pop_first().ok_or(SpecError::NoNamespace)?;
    Ok(TenantValue { tenant, value })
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
fn tenant_quota(object: &DynamicObject) -> Result<TenantValue<Option<u64>>, SpecError> {
    let TenantSpec { tenant_id, quota } = spec(object)?;
    if tenant_id == RESERVED_TENANT {
        return Err(SpecError::ReservedTenant);
    }
    if tenant_id.is_empty() || tenant_id.len() > MAX_ID_BYTES {
        return Err(SpecError::TenantIdLength);
    }
    Ok(TenantValue { tenant: tenant_id, value: quota.and_then(|quota| quota.max_index_entries) })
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

    fn applied(tenant: &str) -> Outcome {
        Outcome::Applied { tenant: tenant.into() }
    }

    fn invalid(message: &str) -> Outcome {
        Outcome::Invalid { message: message.into() }
    }

    fn outcome_of(outcomes: &[ObjectOutcome], name: &str) -> Outcome {
        outcomes.iter().find(|entry| qualified_name(&entry.object) == name).unwrap().outcome.clone()
    }

    #[test]
    fn the_oldest_valid_object_of_each_tenant_applies() {
        let policy_objects = [
            object("a", 3, &json!({"minimumMatchedTokens": 5})),
            object("a", 2, &json!({"eviction": "LFU", "evictionTTL": "1h0m0s", "affinityRouting": "Disabled"})),
            object("a", 1, &json!({"evictionTTL": "soon"})),
            object("b", 4, &json!({"strategy": {"requireChain": true, "enableChainMatching": false}})),
        ];
        let tenant_objects = [
            object("a", 1, &json!({"tenantID": "t", "quota": {"maxIndexEntries": 0}})),
            object("a", 2, &json!({"tenantID": "u"})),
            object("a", 3, &json!({"tenantID": RESERVED_TENANT})),
        ];
        let (set, Outcomes { policies, tenants }) = policy_set(&policy_objects, &tenant_objects);

        let bad_ttl = "evictionTTL soon is not a duration from 0 to 292 years, such as 30m or 1h30m";
        let contradiction = r#"namespace "b": requireChain contradicts enableChainMatching=false"#;
        assert_eq!(policies.len(), 4);
        assert!(policies.is_sorted_by_key(|entry| entry.object.creation_timestamp()));
        assert_eq!(outcome_of(&policies, "a/n3"), Outcome::Duplicate { older: "a/n2".into() });
        assert_eq!(outcome_of(&policies, "a/n2"), applied("a"));
        assert_eq!(outcome_of(&policies, "a/n1"), invalid(bad_ttl));
        assert_eq!(outcome_of(&policies, "b/n4"), invalid(contradiction));

        assert_eq!(tenants.len(), 3);
        assert!(tenants.is_sorted_by_key(|entry| entry.object.creation_timestamp()));
        assert_eq!(outcome_of(&tenants, "a/n1"), applied("t"));
        assert_eq!(outcome_of(&tenants, "a/n2"), applied("u"));
        assert_eq!(outcome_of(&tenants, "a/n3"), invalid("this tenant is reserved for the self-test of the server"));

        assert_eq!(set.policies.len(), 1);
        let policy = &set.policies["a"];
        assert_eq!(policy.eviction, EvictionPolicy::Lfu);
        assert_eq!(policy.ttl_us, Some(3_600_000_000));
        assert_eq!(policy.minimum_matched_tokens, Some(64));
        assert_eq!(policy.affinity_routing, Some(false));
        assert_eq!(set.quotas, [("t".to_owned(), 0)].into());
    }
}
