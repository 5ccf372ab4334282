//! Security settings, stop times, ports, probes and names of the pods and of what belongs to them.

use super::{at, commands, documents, items, kind_and_name, of_kind, text};
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The pod template of a document, if it has one.
pub(super) fn pod(document: &Value) -> Option<&Value> {
    let paths = ["spec/template/spec", "spec/jobTemplate/spec/template/spec"];
    paths.into_iter().map(|path| at(document, path)).find(|pod| pod.is_object())
}

fn rendered(name: &str) -> Vec<Value> {
    documents(&text(&format!("deploy/statefulset/rendered/{name}.yaml")))
}

#[test]
fn pods_have_no_unneeded_privileges() {
    let mut wrong = Vec::new();
    for name in super::rendered::NAMES {
        for document in &rendered(name) {
            let Some(pod) = pod(document) else { continue };
            let mut expect = |value: &Value, path: &str, expected: Value| {
                if *at(value, path) != expected {
                    wrong.push(format!(
                        "{name}, {}: {path} is {}, not {expected}",
                        kind_and_name(document),
                        at(value, path)
                    ));
                }
            };
            expect(pod, "automountServiceAccountToken", false.into());
            expect(pod, "enableServiceLinks", false.into());
            expect(pod, "serviceAccountName", "prefixd".into());
            expect(pod, "securityContext/runAsNonRoot", true.into());
            expect(pod, "securityContext/seccompProfile/type", "RuntimeDefault".into());
            for key in ["hostNetwork", "hostPID", "hostIPC"] {
                expect(pod, key, Value::Null);
            }
            for container in ["initContainers", "containers"].into_iter().flat_map(|list| items(&pod[list])) {
                expect(container, "securityContext/allowPrivilegeEscalation", false.into());
                expect(container, "securityContext/readOnlyRootFilesystem", true.into());
                expect(container, "securityContext/capabilities", serde_json::json!({"drop": ["ALL"]}));
                expect(container, "securityContext/privileged", Value::Null);
                let has_limits = at(container, "resources/limits/memory").is_string()
                    && at(container, "resources/requests/cpu").is_string();
                expect(&serde_json::json!({"limits": has_limits}), "limits", true.into());
            }
            for volume in items(&pod["volumes"]) {
                expect(volume, "hostPath", Value::Null);
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn pods_have_enough_time_to_stop() {
    for overlay in ["dev", "production", "tls", "controller"] {
        let documents = rendered(overlay);
        let pod = at(of_kind(&documents, "StatefulSet")[0], "spec/template/spec");
        let pause = at(pod, "containers/0/lifecycle/preStop/sleep/seconds").as_u64().expect("a pause before SIGTERM");
        let stop = commands::checked_settings(&documents)["stop_timeout"].clone();
        let stop: u64 = stop.strip_suffix('s').and_then(|seconds| seconds.parse().ok()).expect("whole seconds");
        // After the node, connections and traces get this time each.
        let close = 2 * prefixd_server::startup::run::CLOSE_TIMEOUT.as_secs();
        let grace = pod["terminationGracePeriodSeconds"].as_u64().expect("a grace period");
        assert!(
            grace >= pause + stop + close + 5,
            "{overlay}: {grace} s for {pause} + {stop} + {close} s and 5 s of \
                                                    reserve"
        );
    }
}

#[test]
fn services_peers_certificates_and_policies_match_the_pods() {
    for overlay in ["dev", "production", "tls", "controller"] {
        let documents = rendered(overlay);
        let set = of_kind(&documents, "StatefulSet")[0];
        let labels = at(set, "spec/template/metadata/labels").as_object().expect("labels");
        let selects = |selector: &Value| {
            selector.as_object().is_some_and(|selector| selector.iter().all(|(k, v)| labels.get(k) == Some(v)))
        };
        assert!(selects(at(set, "spec/selector/matchLabels")));
        assert!(selects(at(of_kind(&documents, "PodDisruptionBudget")[0], "spec/selector/matchLabels")));
        let ports: Vec<_> = items(at(set, "spec/template/spec/containers/0/ports")).iter().collect();
        let services = of_kind(&documents, "Service");
        for service in &services {
            assert!(selects(at(service, "spec/selector")), "{}", kind_and_name(service));
            for port in items(at(service, "spec/ports")) {
                let target = ports.iter().find(|p| p["name"] == port["targetPort"]).expect("a port of the pod");
                assert_eq!(target["containerPort"], port["port"], "{}", kind_and_name(service));
            }
        }
        let headless = at(set, "spec/serviceName").as_str().expect("a service");
        let nodes = services.iter().find(|s| at(s, "metadata/name") == headless).expect("the headless service");
        assert_eq!(*at(nodes, "spec/clusterIP"), Value::from("None"));
        assert_eq!(*at(nodes, "spec/publishNotReadyAddresses"), Value::from(true));
        // The network policies admit exactly the declared ports.
        let admitted: BTreeSet<u64> = of_kind(&documents, "NetworkPolicy")
            .iter()
            .flat_map(|policy| items(at(policy, "spec/ingress")))
            .flat_map(|rule| {
                assert!(!items(&rule["from"]).is_empty(), "{overlay}: {rule} admits all clients");
                items(&rule["ports"]).iter().filter_map(|port| port["port"].as_u64())
            })
            .collect();
        let declared: BTreeSet<u64> = ports.iter().filter_map(|port| port["containerPort"].as_u64()).collect();
        assert_eq!(admitted, declared, "{overlay}");
        assert_peers_are_the_pods(overlay, &documents, set, headless);
    }
}

#[test]
fn the_internal_port_is_open_to_one_namespace_and_needs_a_token() {
    let before = rendered("tls");
    let documents = rendered("controller");
    let names = |documents: &[Value]| documents.iter().map(kind_and_name).collect::<BTreeSet<_>>();
    // The name of the settings contains a digest of them.
    let settings = |name: &String| !name.contains("prefixd-settings");
    let added: Vec<String> = names(&documents).difference(&names(&before)).filter(|n| settings(n)).cloned().collect();
    assert_eq!(added.len(), 1, "{added:?}");
    let policy = documents.iter().find(|document| kind_and_name(document) == added[0]).expect("the added document");
    assert_eq!(
        (&policy["kind"], at(policy, "spec/ingress").as_array().map(Vec::len)),
        (&"NetworkPolicy".into(), Some(1))
    );
    let from = items(at(policy, "spec/ingress/0/from"));
    let chosen = serde_json::json!({"kubernetes.io/metadata.name": "inference-system"});
    assert_eq!((from.len(), at(&from[0], "namespaceSelector/matchLabels")), (1, &chosen));
    assert_eq!(*at(policy, "spec/ingress/0/ports"), serde_json::json!([{"port": 8081, "protocol": "TCP"}]));
    for documents in [&before, &documents] {
        for port in of_kind(documents, "Service").into_iter().flat_map(|service| items(at(service, "spec/ports"))) {
            assert_ne!(port["port"], 8081, "a Service exposes the internal port");
        }
    }
    let settings = commands::checked_settings(&documents);
    for key in ["internal_tls_cert_file", "internal_tls_key_file", "policy_token_file", "controller_token_file"] {
        assert!(settings.contains_key(key), "{key} is unset: {settings:?}");
    }
    assert_eq!(settings["insecure_disable_auth"], "false");
}

/// Asserts that the peer list has the DNS name of each replica, and that the certificate covers it.
fn assert_peers_are_the_pods(overlay: &str, documents: &[Value], set: &Value, headless: &str) {
    let peers = at(of_kind(documents, "ConfigMap")[0], "data/PREFIXD_PEERS").as_str().expect("peers").to_owned();
    let replicas = at(set, "spec/replicas").as_u64().expect("replicas");
    let pods = (0..replicas).map(|n| format!("prefixd-{n}=prefixd-{n}.{headless}:9091"));
    assert_eq!(peers, pods.collect::<Vec<_>>().join(","), "{overlay}");
    let certificates = of_kind(documents, "Certificate");
    for node in certificates.iter().filter(|c| at(c, "spec/secretName") == "prefixd-node-tls") {
        let names: Vec<_> = items(at(node, "spec/dnsNames")).iter().filter_map(Value::as_str).collect();
        for pod in 0..replicas {
            assert!(names.contains(&format!("prefixd-{pod}.{headless}").as_str()), "{overlay}: {names:?}");
        }
        let usages = at(node, "spec/usages");
        assert!(items(usages).contains(&"server auth".into()) && items(usages).contains(&"client auth".into()));
    }
    assert_eq!(certificates.is_empty(), !["tls", "controller"].contains(&overlay));
}

#[test]
fn the_image_is_built_from_all_crates_of_the_workspace() {
    let (dockerfile, ignored) = (text("deploy/Dockerfile"), text(".dockerignore"));
    let manifest: toml::Table = text("Cargo.toml").parse().expect("a manifest");
    let members = manifest["workspace"]["members"].as_array().expect("members").clone();
    assert!(dockerfile.contains("\nCOPY . .\n"), "the Dockerfile doesn't copy all that .dockerignore lets through");
    for member in members.iter().filter_map(toml::Value::as_str) {
        let folder = if member == "." { "src" } else { member };
        assert!(ignored.contains(&format!("\n!{folder}\n")), ".dockerignore excludes {folder}");
    }
    let version = manifest["workspace"]["package"]["rust-version"].as_str().expect("a version");
    assert!(dockerfile.contains(&format!("/rust:{version}.")), "the Dockerfile doesn't use Rust {version}");
    assert!(dockerfile.contains("\nUSER 65532:65532\n"));
}

/// A node process, killed at the end of the test.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_node_answers_the_probes_and_scrapes() {
    let folder = tempfile::tempdir().expect("a folder");
    let addresses = folder.path().join("addresses");
    let mut command = Command::new(env!("CARGO_BIN_EXE_prefixd"));
    command.args(["serve", "--bootstrap=solo", "--data-dir"]).arg(folder.path().join("data"));
    command.arg("--addr-file").arg(&addresses).stdout(Stdio::null());
    for port in ["--grpc-addr", "--http-addr", "--internal-addr", "--node-addr"] {
        command.args([port, "127.0.0.1:0"]);
    }
    let _node = Node(command.spawn().expect("a node starts"));
    let until = Instant::now() + Duration::from_secs(60);
    let documents = rendered("production");
    let container = at(of_kind(&documents, "StatefulSet")[0], "spec/template/spec/containers/0");
    let probes = ["startupProbe", "livenessProbe", "readinessProbe"].map(|probe| &container[probe]["httpGet"]);
    let scraped = at(of_kind(&documents, "ServiceMonitor")[0], "spec/endpoints/0");
    for asked in probes.into_iter().chain([scraped]) {
        assert_eq!(asked["port"], "http");
        let path = asked["path"].as_str().expect("a path");
        loop {
            let read = || -> Option<u16> {
                let addresses: Value = serde_json::from_str(&std::fs::read_to_string(&addresses).ok()?).ok()?;
                let url = format!("http://{}{path}", addresses["http"].as_str()?);
                Some(ureq::get(&url).call().ok()?.status().as_u16())
            };
            if read() == Some(200) {
                break;
            }
            assert!(Instant::now() < until, "no answer 200 from {path} within a minute");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
