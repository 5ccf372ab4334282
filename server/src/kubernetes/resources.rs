//! The custom resources, and their conversion to policies. `deploy/statefulset/definitions` has the schemas of the
//! contract's resources. Objects are watched without a type, so that a malformed object doesn't hide the others.

use crate::config::parse::parse_duration;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use prefixd_index::limits::{MAX_ID_BYTES, RESERVED_TENANT};
use prefixd_index::policy::{PolicySet, TenantPolicy};
use prefixd_proto::policy;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

/// Version of the policy documents that specifications are converted to.
const DOCUMENT_VERSION: u32 = 7;

/// A kind of the contract.
pub(super) fn of_contract(kind: &str, plural: &str) -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk("inferencecache.io", "v1alpha1", kind), plural)
}

/// Parses the specification of an object.
///
/// # Errors
/// The specification doesn't have the shape of `T`.
pub fn spec<T: DeserializeOwned>(object: &DynamicObject) -> Result<T, String> {
    T::deserialize(object.data.get("spec").unwrap_or(&json!({}))).map_err(|error| error.to_string())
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

/// What became of a CachePolicy or a CacheTenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It applies to this tenant.
    Applied(String),
    /// It is invalid, for this reason.
    Invalid(String),
    /// An older one for the same tenant applies, which has this name.
    Duplicate(String),
}

/// Objects, each with its outcome.
pub(super) type Outcomes = Vec<(Arc<DynamicObject>, Outcome)>;

/// The policy set of all CachePolicy and CacheTenant objects, and their outcomes.
pub(super) fn policy_set(
    policies: &[Arc<DynamicObject>],
    tenants: &[Arc<DynamicObject>],
) -> (PolicySet, [Outcomes; 2]) {
    let ((policies, of_policies), (quotas, of_tenants)) =
        (by_tenant(policies, tenant_policy), by_tenant(tenants, quota));
    let quotas = quotas.into_iter().filter_map(|(tenant, quota)| Some((tenant, quota?))).collect();
    (PolicySet { policies, quotas }, [of_policies, of_tenants])
}

/// For each tenant, the value of its oldest valid object.
fn by_tenant<T>(
    objects: &[Arc<DynamicObject>],
    convert: fn(&DynamicObject) -> Result<(String, T), String>,
) -> (BTreeMap<String, T>, Outcomes) {
    let name = |object: &DynamicObject| {
        let metadata = &object.metadata;
        [&metadata.namespace, &metadata.name].map(|part| part.as_deref().unwrap_or_default()).join("/")
    };
    let mut objects: Vec<_> = objects.iter().filter(|one| one.metadata.deletion_timestamp.is_none()).cloned().collect();
    objects.sort_by_cached_key(|object| (object.metadata.creation_timestamp.clone(), name(object)));
    let mut applied = BTreeMap::new();
    let outcome = |object: Arc<DynamicObject>| {
        let outcome = match convert(&object) {
            Err(reason) => Outcome::Invalid(reason),
            Ok((tenant, value)) => match applied.entry(tenant.clone()) {
                Entry::Vacant(entry) => {
                    entry.insert((name(&object), value));
                    Outcome::Applied(tenant)
                }
                Entry::Occupied(older) => Outcome::Duplicate(older.get().0.clone()),
            },
        };
        (object, outcome)
    };
    let outcomes = objects.into_iter().map(outcome).collect();
    (applied.into_iter().map(|(tenant, (_, value))| (tenant, value)).collect(), outcomes)
}

/// Converts a CachePolicy through a policy document, so that both have the same rules.
fn tenant_policy(object: &DynamicObject) -> Result<(String, TenantPolicy), String> {
    let spec: PolicySpec = spec(object)?;
    let ttl_ns = spec.eviction_ttl.map(|text| {
        let ns = parse_duration(&text).and_then(|ttl| i64::try_from(ttl.as_nanos()).ok());
        ns.ok_or_else(|| format!("evictionTTL {text:.64} is not a duration from 0 to 292 years, such as 30m or 1h30m"))
    });
    let floor = spec.routing_floor_score.as_deref().unwrap_or("0.1").parse::<f64>().ok().filter(|n| n.is_finite());
    let policy = json!({
        "namespace": object.metadata.namespace,
        "eviction": spec.eviction.map(|name| name.to_lowercase()),
        "evictionTTL": ttl_ns.transpose()?,
        "minimumPrefixTokens": spec.minimum_prefix_tokens,
        "minimumMatchedTokens": spec.minimum_matched_tokens.unwrap_or(64),
        "routingFloorScore": floor.ok_or("routingFloorScore is not a decimal number")?,
        "lookupTimeoutMs": spec.lookup_timeout_ms,
        "affinityRouting": spec.affinity_routing.as_deref() != Some("Disabled"),
        "strategy": spec.strategy,
    });
    let document = json!({"version": DOCUMENT_VERSION, "policies": [policy]});
    policy::decode(document.to_string().as_bytes())?.policies.pop_first().ok_or_else(|| "it has no namespace".into())
}

fn quota(object: &DynamicObject) -> Result<(String, Option<u64>), String> {
    let TenantSpec { tenant_id, quota } = spec(object)?;
    match tenant_id.len() {
        _ if tenant_id == RESERVED_TENANT => Err("this tenant is reserved for the self-test of the server".into()),
        1..=MAX_ID_BYTES => Ok((tenant_id, quota.and_then(|quota| quota.max_index_entries))),
        _ => Err(format!("tenantID must have 1 to {MAX_ID_BYTES} bytes")),
    }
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
        let outcomes: Vec<_> = outcomes.iter().flatten().map(|(_, outcome)| format!("{outcome:?}")).collect();
        let expected = ["evictionTTL soon", "Applied", r#"Duplicate("a/n2")"#, "requireChain", "t", "u", "reserved"];
        assert!(outcomes.iter().zip(expected).all(|(outcome, part)| outcome.contains(part)), "{outcomes:?}");
    }
}
