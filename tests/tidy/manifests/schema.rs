//! Validates the manifests against the vendored schemas, as strictly as `kubectl apply --validate=strict`.

use super::{documents, files, folder, kind_and_name};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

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

    /// Describes what is wrong with the documents.
    pub(super) fn problems(&self, documents: &[Value]) -> Vec<String> {
        let mut problems = Vec::new();
        let mut cases = Vec::new();
        for document in documents {
            let word = |key: &str| document[key].as_str().unwrap_or_default();
            if CHECKED_BY_A_CLUSTER.contains(&word("kind")) || UNCHECKED.contains(&word("kind")) {
                continue;
            }
            let kind = format!("{}/{}", word("apiVersion"), word("kind"));
            match self.kinds.get(&kind) {
                Some(name) => cases.push(json!({"name": kind_and_name(document), "schema": name, "value": document})),
                None => problems.push(format!("deploy/schemas has no schema of {kind}")),
            }
        }
        problems.extend(validate(&json!({"definitions": self.definitions, "cases": cases})));
        problems
    }
}

/// Runs `validate.py` with Debian's Python, and returns the lines that it prints.
fn validate(input: &Value) -> Vec<String> {
    let mut command = Command::new("/usr/bin/python3");
    command.args(["-c", include_str!("validate.py")]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = command.spawn().expect("Python runs");
    python.stdin.take().expect("a pipe").write_all(input.to_string().as_bytes()).expect("Python reads its input");
    let output = python.wait_with_output().expect("Python ends");
    assert!(output.status.success(), "the validator has failed");
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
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
#[ignore = "needs a validator: .ci/install python3-jsonschema"]
fn the_rendered_file_matches_its_schemas() {
    let schemas = Schemas::vendored();
    let wrong = schemas.problems(&super::rendered());
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
#[ignore = "needs a validator: .ci/install python3-jsonschema"]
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
        (service("{ports: [{name: a}]}"), Some("'port' is a required")),
        (service("{ports: {port: 80}}"), Some("ports: {'port': 80} is not of type")),
        (service("{ports: [{port: \"80\"}]}"), Some("'80' is not of type 'integer'")),
        (service("{ports: [{port: 80, targetPort: true}]}"), Some("targetPort: True is not")),
        (workload("{containers: [{name: c, imagePullPolicy: Always}]}"), None),
        (workload("{containers: [{image: c}]}"), Some("'name' is a required")),
        (
            workload("{containers: [{name: c, securityContext: {runAsNonRoot: yes-please}}]}"),
            Some("'yes-please' is not of type"),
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
            Some("'expr' is a required"),
        ),
    ];
    for (yaml, expected) in cases {
        let problems = schemas.problems(&documents(&yaml));
        match expected {
            None => assert!(problems.is_empty(), "{yaml}: {problems:?}"),
            Some(expected) => {
                assert!(problems.iter().any(|f| f.contains(expected)), "{yaml}: {problems:?}, not {expected:?}")
            }
        }
    }
}
