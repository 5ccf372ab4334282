//! Validates the manifests against the vendored schemas, as strictly as `kubectl apply --validate=strict`.

use super::{documents, files, folder, kind_and_name};
use jsonschema::ValidationError;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;

/// Kinds without a vendored schema. tests/cluster gives them to an API server.
const CHECKED_BY_A_CLUSTER: [&str; 6] =
    ["ClusterRole", "CustomResourceDefinition", "InferencePool", "Pod", "Role", "RoleBinding"];

/// Kinds of Istio and GKE, which no test checks against a schema.
const UNCHECKED: [&str; 3] = ["DestinationRule", "GCPBackendPolicy", "HealthCheckPolicy"];

/// The vendored schemas.
pub(super) struct Schemas {
    kinds: BTreeMap<String, String>,
    definitions: BTreeMap<String, Value>,
}

impl Schemas {
    pub(super) fn vendored() -> Self {
        let mut all = Self { kinds: BTreeMap::new(), definitions: BTreeMap::new() };
        for path in files(&folder().join("../schemas")) {
            if path.extension().is_some_and(|extension| extension == "json") {
                let file: Value = serde_json::from_str(&fs::read_to_string(&path).expect("a file")).expect("JSON");
                for (kind, name) in file["kinds"].as_object().expect("kinds") {
                    all.kinds.insert(kind.clone(), name.as_str().expect("a name").to_owned());
                }
                all.definitions.extend(file["definitions"].as_object().expect("definitions").clone());
            }
        }
        assert!(all.definitions.len() > 100, "only {} definitions", all.definitions.len());
        all.definitions.values_mut().for_each(make_strict);
        all
    }

    /// Describes what is wrong with a document.
    pub(super) fn problems(&self, document: &Value) -> Vec<String> {
        let word = |key: &str| document[key].as_str().unwrap_or_default();
        if CHECKED_BY_A_CLUSTER.contains(&word("kind")) || UNCHECKED.contains(&word("kind")) {
            return Vec::new();
        }
        let kind = format!("{}/{}", word("apiVersion"), word("kind"));
        let Some(name) = self.kinds.get(&kind) else { return vec![format!("deploy/schemas has no schema of {kind}")] };
        let schema = json!({"$ref": format!("#/$defs/{name}"), "$defs": self.definitions});
        let validator = jsonschema::draft202012::new(&schema).expect("a valid schema");
        let describe =
            |error: ValidationError<'_>| format!("{}{}: {error}", kind_and_name(document), error.instance_path());
        validator.iter_errors(document).map(describe).collect()
    }
}

/// Adds the rules of Kubernetes that JSON Schema lacks: unknown fields are errors, and `x-kubernetes-int-or-string` is
/// a type.
fn make_strict(schema: &mut Value) {
    let Some(schema) = schema.as_object_mut() else { return };
    if schema.contains_key("properties") {
        schema.entry("additionalProperties").or_insert(false.into());
    }
    if schema.contains_key("x-kubernetes-int-or-string") {
        schema.insert("type".into(), json!(["integer", "string"]));
    }
    for (keyword, value) in schema {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => properties.values_mut().for_each(make_strict),
            ("items" | "additionalProperties", schema) => make_strict(schema),
            _ => {}
        }
    }
}

#[test]
fn the_rendered_file_matches_its_schemas() {
    let schemas = Schemas::vendored();
    let wrong: Vec<_> = super::rendered().iter().flat_map(|document| schemas.problems(document)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn finds_problems() {
    let schemas = Schemas::vendored();
    let service = |spec: &str| format!("{{apiVersion: v1, kind: Service, metadata: {{name: s}}, spec: {spec}}}");
    let workload = |pod: &str| {
        format!(
            "{{apiVersion: apps/v1, kind: StatefulSet, spec: {{selector: {{}}, serviceName: s, template: {{spec: \
             {pod}}}}}}}"
        )
    };
    let cases = [
        (service("{ports: [{port: 80}]}"), None),
        (service("{ports: [{prot: 80}]}"), Some("ports/0: Additional properties are not allowed ('prot'")),
        (service("{ports: [{name: a}]}"), Some(r#""port" is a required"#)),
        (service("{ports: {port: 80}}"), Some("ports: {\"port\":80} is not of type")),
        (service("{ports: [{port: \"80\"}]}"), Some("\"80\" is not of type \"integer\"")),
        (service("{ports: [{port: 80, targetPort: true}]}"), Some("targetPort: true is not")),
        (workload("{containers: [{name: c, imagePullPolicy: Always}]}"), None),
        (workload("{containers: [{image: c}]}"), Some(r#""name" is a required"#)),
        (
            workload("{containers: [{name: c, securityContext: {runAsNonRoot: yes-please}}]}"),
            Some(r#""yes-please" is not of type"#),
        ),
        ("{apiVersion: v1, kind: Pond}".into(), Some("no schema of v1/Pond")),
        (
            "{apiVersion: cert-manager.io/v1, kind: Certificate, spec: {secretName: s, dnsName: d, issuerRef: {name: \
             i}}}"
                .into(),
            Some("'dnsName' was unexpected"),
        ),
        (
            "{apiVersion: cert-manager.io/v1, kind: Certificate, spec: {secretName: s, usages: [fly], issuerRef: \
             {name: i}}}"
                .into(),
            Some("is not one of"),
        ),
        (
            "{apiVersion: monitoring.coreos.com/v1, kind: PrometheusRule, spec: {groups: [{name: g, rules: [{alert: \
             a}]}]}}"
                .into(),
            Some(r#""expr" is a required"#),
        ),
    ];
    for (yaml, expected) in cases {
        let problems: Vec<_> = documents(&yaml).iter().flat_map(|document| schemas.problems(document)).collect();
        match expected {
            None => assert!(problems.is_empty(), "{yaml}: {problems:?}"),
            Some(expected) => {
                assert!(problems.iter().any(|f| f.contains(expected)), "{yaml}: {problems:?}, not {expected:?}")
            }
        }
    }
}
