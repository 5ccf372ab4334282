//! The Helm chart in deploy/statefulset gives the objects that Kustomize gives, and its values change them.

use super::{at, commands, documents, folder, items, kind_and_name, of_kind, schema, text};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};

/// Runs helm with the chart: that of `.ci/install helm`, or the one in the PATH.
fn helm(command: &[&str], values: &Value) -> Output {
    let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/ci-tools/bin/helm");
    let program = if installed.exists() { installed } else { "helm".into() };
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), values.to_string()).expect("a file is written");
    let output = Command::new(program).args(command).arg(folder()).arg("--values").arg(file.path()).output();
    output.expect("helm runs; .ci/install helm installs it")
}

/// Renders the chart. Each object must match its schema.
fn render(values: &Value) -> Vec<Value> {
    let output = helm(&["template", "prefixd", "--namespace=prefixd"], values);
    assert!(output.status.success(), "{values}: {}", String::from_utf8_lossy(&output.stderr));
    let documents = documents(&String::from_utf8(output.stdout).expect("UTF-8"));
    let schemas = schema::Schemas::vendored();
    let problems: Vec<_> = documents.iter().flat_map(|document| schemas.problems(document)).collect();
    assert!(problems.is_empty(), "{values}: {problems:#?}");
    documents
}

/// The objects without what Helm and Kustomize do differently.
fn comparable(documents: Vec<Value>) -> BTreeMap<String, Value> {
    let settings = at(of_kind(&documents, "ConfigMap")[0], "metadata/name").as_str().expect("a name").to_owned();
    let mut objects = BTreeMap::new();
    for document in documents.iter().filter(|document| document["kind"] != "Namespace") {
        // Kustomize adds a digest to the name.
        let mut object: Value =
            document.to_string().replace(&settings, "prefixd-settings").parse().expect("the text is JSON");
        let metadata = object["metadata"].as_object_mut().expect("metadata");
        metadata.remove("namespace");
        if document["kind"] == "PersistentVolumeClaim" {
            metadata.remove("annotations");
        }
        if let Some(annotations) = object.pointer_mut("/spec/template/metadata/annotations") {
            annotations.as_object_mut().expect("annotations").remove("checksum/settings");
        }
        objects.insert(kind_and_name(&object), object);
    }
    objects
}

#[test]
#[ignore = "needs helm: .ci/install helm"]
fn the_chart_gives_the_objects_of_kustomize() {
    let image = "registry.example.com/prefixd:0.1.0";
    // As in overlays/controller.
    let controller = json!({
        "kind": "NetworkPolicy",
        "metadata": {"name": "prefixd-controller-port"},
        "spec": {"ingress": [{
            "ports": [{"port": 8081, "protocol": "TCP"}],
            "from": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "inference-system"}}}],
        }]},
    });
    let cases = [
        ("base", json!({})),
        ("dev", json!({"overlay": "dev"})),
        ("production", json!({"overlay": "production", "image": image})),
        ("gateway", json!({"overlay": "gateway", "image": image})),
        ("tls", json!({"overlay": "tls", "image": image})),
        (
            "controller",
            json!({"overlay": "tls", "image": image, "components": ["controller"], "patches": [controller]}),
        ),
    ];
    for (name, values) in cases {
        let rendered = render(&values);
        let expected = comparable(documents(&text(&format!("deploy/statefulset/rendered/{name}.yaml"))));
        let rendered = comparable(rendered);
        assert_eq!(rendered.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>(), "{name}");
        for (object, expected) in &expected {
            assert_eq!(&rendered[object], expected, "{name}: {object}");
        }
    }
}

#[test]
#[ignore = "needs helm: .ci/install helm"]
fn values_change_the_objects() {
    let values = json!({
        "image": "registry.example.com/prefixd@sha256:0123",
        "components": ["cert-manager", "backup"],
        "replicas": 1,
        "settings": {"PREFIXD_MAX_INDEX_ENTRIES": 20_000_000, "PREFIXD_LOG_FORMAT": "text"},
        "resources": {"limits": {"memory": "9Gi"}},
        "storage": {"size": "50Gi", "class": "fast"},
        "nodeTlsSecret": "mine",
        "patches": [
            {"kind": "ServiceAccount", "metadata": {"name": "prefixd"}, "imagePullSecrets": [{"name": "registry"}]},
            {"kind": "PodDisruptionBudget", "metadata": {"name": "prefixd"}, "$patch": "delete"},
            {"kind": "StatefulSet", "metadata": {"name": "prefixd"}, "spec": {"template": {"spec": {
                "nodeSelector": {"disk": "fast"},
                "topologySpreadConstraints": [{"$patch": "replace"}],
                "containers": [{"name": "prefixd", "startupProbe": null, "env": [{"name": "TZ", "value": "UTC"}]}],
            }}}},
        ],
    });
    let rendered = render(&values);
    let set = of_kind(&rendered, "StatefulSet")[0];
    let pod = at(set, "spec/template/spec");
    let container = &pod["containers"][0];
    let volume = at(set, "spec/volumeClaimTemplates/0/spec");
    for (value, path, expected) in [
        (set, "spec/replicas", json!(1)),
        (container, "image", values["image"].clone()),
        (container, "resources/limits", json!({"memory": "9Gi", "ephemeral-storage": "256Mi"})),
        (container, "startupProbe", Value::Null),
        (container, "env/0", json!({"name": "TZ", "value": "UTC"})),
        (container, "env/1/name", json!("POD_NAME")),
        (pod, "nodeSelector", json!({"disk": "fast"})),
        (pod, "topologySpreadConstraints", json!([])),
        (pod, "volumes/0/secret/secretName", json!("mine")),
        (volume, "resources/requests/storage", json!("50Gi")),
        (volume, "storageClassName", json!("fast")),
        (of_kind(&rendered, "ServiceAccount")[0], "imagePullSecrets", json!([{"name": "registry"}])),
        (
            of_kind(&rendered, "PersistentVolumeClaim")[0],
            "metadata/annotations",
            json!({"helm.sh/resource-policy": "keep"}),
        ),
    ] {
        assert_eq!(*at(value, path), expected, "{path}");
    }
    assert!(of_kind(&rendered, "PodDisruptionBudget").is_empty());
    let certificates = of_kind(&rendered, "Certificate");
    assert!(certificates.iter().any(|certificate| at(certificate, "spec/secretName") == "mine"));
    let backup = at(of_kind(&rendered, "CronJob")[0], "spec/jobTemplate/spec/template/spec/initContainers");
    assert!(items(backup).iter().all(|container| container["image"] == values["image"]), "{backup}");
    let settings = commands::checked_settings(&rendered);
    assert_eq!(settings["max_index_entries"], "20000000");
    assert_eq!(settings["log_format"], "text");
    let peers = at(of_kind(&rendered, "ConfigMap")[0], "data/PREFIXD_PEERS");
    assert_eq!(peers, "prefixd-0=prefixd-0.prefixd-nodes:9091");
}

#[test]
#[ignore = "needs helm: .ci/install helm"]
fn changed_settings_restart_the_pods() {
    let digest = |values: Value| {
        let rendered = render(&values);
        let annotations = at(of_kind(&rendered, "StatefulSet")[0], "spec/template/metadata/annotations");
        annotations["checksum/settings"].as_str().expect("a digest").to_owned()
    };
    let first = digest(json!({}));
    assert_eq!(digest(json!({"storage": {"size": "50Gi"}})), first);
    assert_ne!(digest(json!({"settings": {"PREFIXD_LOG_LEVEL": "debug"}})), first);
}

#[test]
#[ignore = "needs helm: .ci/install helm"]
fn wrong_values_are_refused() {
    for (values, expected) in [
        (json!({"replica": 5}), "replica"),
        (json!({"overlay": "prod"}), "overlay"),
        (json!({"settings": {"log-level": "debug"}}), "log-level"),
        (json!({"patches": [{"kind": "Service", "metadata": {"name": "api"}}]}), "Service api, which isn't installed"),
    ] {
        let output = helm(&["template", "prefixd"], &values);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(expected), "{values}: {error}");
    }
}

#[test]
fn the_chart_has_the_version_of_the_workspace() {
    let manifest: toml::Table = text("Cargo.toml").parse().expect("a manifest");
    let version = manifest["workspace"]["package"]["version"].as_str().expect("a version");
    let chart = &documents(&text("deploy/statefulset/Chart.yaml"))[0];
    assert_eq!((&chart["version"], &chart["appVersion"]), (&json!(version), &json!(version)));
}
