//! Security settings, stop times, ports, probes and names of the pods and of what belongs to them.

use super::{at, commands, items, kind_and_name, of_kind, rendered, text};
use prefixd_net::duration::parse_duration;
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The specification of a pod, or of the pods that a document creates.
pub(super) fn pod(document: &Value) -> Option<&Value> {
    if document["kind"] == "Pod" {
        return Some(&document["spec"]);
    }
    let paths = ["spec/template/spec", "spec/jobTemplate/spec/template/spec"];
    paths.into_iter().map(|path| at(document, path)).find(|pod| pod.is_object())
}

/// Asserts that the pods meet the security standard `restricted`, and have limits.
pub(super) fn assert_pods_are_restricted(documents: &[Value]) {
    for (document, pod) in documents.iter().filter_map(|document| Some((document, pod(document)?))) {
        let expect = |value: &Value, path: &str, expected: Value| {
            assert_eq!(*at(value, path), expected, "{}: {path}", kind_and_name(document));
        };
        let has_no_token = if document["kind"] == "StatefulSet" { Value::Null } else { false.into() };
        expect(pod, "automountServiceAccountToken", has_no_token);
        expect(pod, "enableServiceLinks", false.into());
        expect(pod, "securityContext/runAsNonRoot", true.into());
        expect(pod, "securityContext/seccompProfile/type", "RuntimeDefault".into());
        for container in ["initContainers", "containers"].into_iter().flat_map(|list| items(&pod[list])) {
            expect(container, "securityContext/allowPrivilegeEscalation", false.into());
            expect(container, "securityContext/readOnlyRootFilesystem", true.into());
            expect(container, "securityContext/capabilities", serde_json::json!({"drop": ["ALL"]}));
            assert!(at(container, "resources/limits/memory").is_string(), "{}", kind_and_name(document));
        }
    }
}

/// Asserts that the ports of the nodes, their Services and their network policy agree, and that nodes have time to stop.
pub(super) fn assert_nodes_match_their_settings(documents: &[Value]) {
    let (settings, pod) =
        (commands::checked_settings(documents), at(of_kind(documents, "StatefulSet")[0], "spec/template/spec"));
    let ports = items(at(pod, "containers/0/ports"));
    let number = |port: &Value| match ports.iter().find(|one| one["name"] == *port) {
        Some(named) => named["containerPort"].to_string(),
        None => port.to_string(),
    };
    let declared: BTreeSet<_> = ports.iter().map(|port| number(&port["name"])).collect();
    let addresses = settings.values().flat_map(|value| value.split(',')).filter_map(|one| one.split_once("0.0.0.0:"));
    assert_eq!(addresses.map(|(_, port)| port.to_owned()).collect::<BTreeSet<_>>(), declared);
    let rules = items(at(of_kind(documents, "NetworkPolicy")[0], "spec/ingress"));
    assert!(rules.iter().all(|rule| !items(&rule["from"]).is_empty()), "a rule admits everybody");
    let admitted = rules.iter().flat_map(|rule| items(&rule["ports"])).map(|port| number(&port["port"]));
    assert_eq!(admitted.collect::<BTreeSet<_>>(), declared);
    for port in of_kind(documents, "Service").into_iter().flat_map(|service| items(at(service, "spec/ports"))) {
        assert!(declared.contains(&number(&port["targetPort"])), "{port}");
    }
    let pause = at(pod, "containers/0/lifecycle/preStop/sleep/seconds").as_u64().expect("a pause before SIGTERM");
    let stop = parse_duration(&settings["stop_timeout"]).expect("a duration").as_secs();
    // After the node, connections and traces get this time each.
    let close = 2 * prefixd_server::startup::run::CLOSE_TIMEOUT.as_secs();
    assert!(pod["terminationGracePeriodSeconds"].as_u64() > Some(pause + stop + close));
}

#[test]
fn the_pods_of_the_rendered_file_are_consistent() {
    assert_pods_are_restricted(&rendered());
    assert_nodes_match_their_settings(&rendered());
}

#[test]
fn the_image_is_built_from_the_whole_context_with_the_supported_toolchain() {
    let dockerfile = text("deploy/Dockerfile");
    let manifest: toml::Table = text("Cargo.toml").parse().expect("a manifest");
    // deploy/check-image.sh checks the context, which says nothing about a build with other files.
    assert!(dockerfile.contains("\nCOPY . .\nRUN cargo build "), "the Dockerfile doesn't build the unchanged context");
    assert_eq!(dockerfile.matches("cargo build").count(), 1);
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
fn a_node_answers_the_probes() {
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
    let documents = rendered();
    let container = at(of_kind(&documents, "StatefulSet")[0], "spec/template/spec/containers/0");
    let probes = ["startupProbe", "livenessProbe", "readinessProbe"].map(|probe| &container[probe]["httpGet"]);
    for asked in probes {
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
