//! With values-inference-cache.yaml, the chart provides what the other programs of cachebox-project/inference-cache
//! expect of its server. The names, labels and ports are those of its commit 77e7298.

use super::{at, chart, commands, documents, folder, items, kind_and_name, of_kind, pods, schema, text};
use serde_json::{Value, json};

/// Renders the chart with the values file, and with `overrides` on top of it.
fn objects(overrides: &Value) -> Vec<Value> {
    let file = format!("--values={}", folder().join("values-inference-cache.yaml").display());
    let command = ["template", "prefixd", "--namespace=inference-cache-system", "--skip-tests", file.as_str()];
    let objects = documents(&chart::render(&command, &folder(), overrides));
    let schemas = schema::Schemas::vendored();
    let problems = schemas.problems(&objects);
    assert!(problems.is_empty(), "{problems:#?}");
    objects
}

/// The Service that the programs of inference-cache call.
fn service(objects: &[Value]) -> &Value {
    objects.iter().find(|object| kind_and_name(object) == "Service inference-cache-server").expect("the Service")
}

/// True if the ServiceMonitor of inference-cache selects the Service.
fn is_selected_by_their_monitor(service: &Value) -> bool {
    let labels = at(service, "metadata/labels");
    labels["app.kubernetes.io/name"] == "inference-cache" && labels["app.kubernetes.io/component"] == "server"
}

/// The network policy's rule for a port. `direction` is `ingress` or `egress`.
fn rule<'o>(objects: &'o [Value], direction: &str, port: u16) -> &'o Value {
    let rules = items(&of_kind(objects, "NetworkPolicy")[0]["spec"][direction]);
    let rule = rules.iter().find(|rule| items(&rule["ports"]).contains(&json!({"port": port})));
    rule.expect("a rule for the port")
}

#[test]
#[ignore = "needs helm: .ci/install helm"]
fn one_service_has_all_ports_and_subscribers_connect_from_any_namespace() {
    let objects = objects(&json!({}));
    pods::assert_nodes_match_their_settings(&objects);
    let service = service(&objects);
    let ports = items(at(service, "spec/ports"));
    let ports: Value = ports.iter().map(|port| json!([port["name"], port["port"], port["targetPort"]])).collect();
    assert_eq!(ports, json!([["grpc", 9090, "grpc"], ["http", 8080, "http"], ["snapshot", 8081, "internal"]]));
    assert!(is_selected_by_their_monitor(service));
    assert!(at(service, "spec/trafficDistribution").is_null(), "a subscriber must be able to reach every node");

    let clients = rule(&objects, "ingress", 9090);
    assert_eq!(clients["ports"], json!([{"port": 9090}]));
    assert!(items(&clients["from"]).contains(&json!({"namespaceSelector": {}})));
}

#[test]
#[ignore = "needs helm: .ci/install helm"]
fn only_the_controller_is_admitted_and_its_tokens_are_reviewed() {
    let objects = objects(&json!({}));
    let settings = commands::checked_settings(&objects);
    let controller = "system:serviceaccount:inference-cache-system:inference-cache-controller-manager";
    assert_eq!(settings["token_review_users"], controller);
    assert!(!settings.contains_key("internal_tls_cert_file"));
    assert_eq!(settings["insecure_disable_auth"], "false");

    let review = json!({"apiGroups": ["authentication.k8s.io"], "resources": ["tokenreviews"], "verbs": ["create"]});
    assert_eq!(of_kind(&objects, "ClusterRole")[0]["rules"], json!([review]));
    assert_eq!(of_kind(&objects, "ClusterRoleBinding").len(), 1);
    assert!(rule(&objects, "egress", 443)["to"].is_null(), "the API server may have any address");

    let peer = json!({
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "inference-cache-system"}},
        "podSelector": {
            "matchLabels": {"app.kubernetes.io/name": "inference-cache", "app.kubernetes.io/component": "controller"},
        },
    });
    assert_eq!(rule(&objects, "ingress", 8081)["from"], json!([peer]));
}

#[test]
#[ignore = "needs helm: .ci/install helm"]
fn the_monitoring_of_the_chart_counts_each_node_and_each_entry_once() {
    let objects = objects(&json!({"monitoring": {"enabled": true}}));
    assert!(!is_selected_by_their_monitor(service(&objects)));

    let relabeling = at(of_kind(&objects, "ServiceMonitor")[0], "spec/endpoints/0/metricRelabelings/0");
    assert_eq!(relabeling["regex"], "inferencecache_index_entries");
    let renamed = relabeling["replacement"].as_str().expect("a name");
    let groups = items(at(of_kind(&objects, "PrometheusRule")[0], "spec/groups"));
    let mut rules = groups.iter().flat_map(|group| items(&group["rules"]));
    let recorded = rules.find(|rule| rule["record"] == "inferencecache_index_entries").expect("a recording rule");
    let expression = recorded["expr"].as_str().expect("an expression");
    assert!(expression.starts_with(&format!("max without (instance, pod) ({renamed}{{")), "{expression}");
}

#[test]
#[ignore = "needs helm: .ci/install helm"]
fn the_pods_have_the_annotations_and_the_memory_that_the_guide_names() {
    let objects = objects(&json!({}));
    let pod = at(of_kind(&objects, "StatefulSet")[0], "spec/template");
    let annotations = at(pod, "metadata/annotations");
    assert_eq!(annotations["prometheus.io/scrape"], "true");
    assert_eq!(annotations["prometheus.io/port"], "8080");

    let memory = at(pod, "spec/containers/0/resources/limits/memory").as_str().expect("a memory limit");
    let claim = format!("each with a limit of {}", memory.replace("Gi", " GiB"));
    assert!(text("docs/replace-inference-cache.md").contains(&claim), "the guide doesn't say {claim:?}");
}
