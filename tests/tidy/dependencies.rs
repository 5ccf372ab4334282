//! Which crate of the workspace may use which crates, read from `cargo metadata`. `cargo deny` checks the licenses and
//! sources of dependencies against `deny.toml`.

use super::root;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// Crates of the workspace, and which of them each may use, without the prefix `prefixd-`.
const WORKSPACE: &[(&str, &[&str])] = &[
    ("allocator", &[]),
    ("fingerprint", &[]),
    ("index", &["fingerprint"]),
    ("storage", &[]),
    ("net", &[]),
    ("tokenizer", &["net"]),
    ("kinds", &["api", "fingerprint", "net"]),
    ("api", &[]),
    ("proto", &["api", "index"]),
    ("raft", &["index", "storage", "proto", "net"]),
    ("client", &["api", "fingerprint", "net"]),
    ("routing-protocols", &["proto", "net"]),
    ("routing", &["routing-protocols", "kinds", "tokenizer", "index", "proto", "net"]),
    ("sidecar", &["kinds", "client", "index", "storage", "proto", "net"]),
    ("server", &["raft", "tokenizer", "index", "storage", "proto", "net"]),
    (
        "routing-service",
        &[
            "server",
            "routing",
            "routing-protocols",
            "sidecar",
            "kinds",
            "raft",
            "index",
            "storage",
            "tokenizer",
            "proto",
            "net",
        ],
    ),
    ("simulator", &["index", "net"]),
    ("replay", &["simulator", "routing", "client", "proto"]),
    (
        "prefixd",
        &[
            "allocator",
            "kinds",
            "server",
            "simulator",
            "replay",
            "sidecar",
            "routing",
            "routing-protocols",
            "routing-service",
            "client",
            "raft",
            "tokenizer",
            "proto",
            "net",
            "storage",
            "index",
        ],
    ),
    ("test-seeds", &[]),
    ("test-simulation", &["simulator", "routing", "tokenizer", "index", "proto", "net"]),
    ("test-support", &[]),
    ("harness", &["server", "proto", "storage", "net", "test-seeds", "test-support"]),
];

/// External crates that only some crates of the workspace may use.
const RESTRICTED: [(&[&str], &[&str]); 10] = [
    (&["openraft"], &["raft"]),
    (&["sled", "redb", "bincode", "zstd"], &["storage"]),
    (&["hyper-rustls"], &["net"]),
    (&["minijinja", "minijinja-contrib", "tokenizers"], &["tokenizer"]),
    (&["rmp", "zeromq"], &["sidecar", "simulator"]),
    (&["opentelemetry"], &["server"]),
    (&["k8s-openapi", "kube"], &["server", "routing-service"]),
    (&["prometheus-client"], &["routing", "routing-service", "sidecar", "server"]),
    (&["clap"], &["client", "server", "prefixd"]),
    (&["anyhow"], &["server", "routing-service", "prefixd"]),
];

/// Crates of the workspace that do no network IO and draw no random numbers.
const SYNCHRONOUS: [&str; 3] = ["fingerprint", "index", "storage"];
/// External crates that those may not use.
const ASYNCHRONOUS: [&str; 7] = ["tokio", "futures", "rand", "tonic", "prost", "axum", "rustls"];

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text<'v>(value: &'v Value, key: &str) -> &'v str {
    value[key].as_str().unwrap_or_default()
}

fn cargo_metadata() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--offline", "--no-deps", "--format-version", "1"])
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("cargo metadata is JSON")
}

#[test]
fn crates_use_only_what_they_may() {
    let metadata = cargo_metadata();
    let packages = items(&metadata["packages"]);
    let mut wrong = Vec::new();
    for package in packages {
        let name = text(package, "name").trim_start_matches("prefixd-");
        let Some((_, allowed)) = WORKSPACE.iter().find(|(known, _)| *known == name) else {
            wrong.push(format!("{name} is not in the table of crates"));
            continue;
        };
        let dependencies = items(&package["dependencies"]).iter().filter(|dependency| dependency["kind"] != "dev");
        for dependency in dependencies.map(|dependency| text(dependency, "name")).collect::<BTreeSet<_>>() {
            let is_refused = dependency.starts_with("prefixd")
                && !allowed.contains(&dependency.trim_start_matches("prefixd-"))
                || SYNCHRONOUS.contains(&name) && ASYNCHRONOUS.contains(&dependency);
            let users = RESTRICTED.iter().find(|(crates, _)| crates.contains(&dependency)).map(|(_, users)| users);
            if is_refused || users.is_some_and(|users| !users.contains(&name)) {
                wrong.push(format!("{name} must not use {dependency}"));
            }
        }
    }
    assert_eq!(packages.len(), WORKSPACE.len(), "number of crates in the workspace");
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Also checks the dependencies of tests, and those that are reached through other crates.
#[test]
fn the_engines_use_no_crate_of_the_router() {
    let metadata = cargo_metadata();
    let packages = items(&metadata["packages"]);
    let is_in = |package: &Value, folder| Path::new(text(package, "manifest_path")).starts_with(root().join(folder));
    let mut pending: Vec<&Value> = packages.iter().filter(|package| is_in(package, "engines")).collect();
    let mut reached = BTreeSet::new();
    while let Some(package) = pending.pop() {
        let name = text(package, "name");
        assert!(!is_in(package, "routing"), "a crate in engines/ depends on {name}");
        if !reached.insert(name) {
            continue;
        }
        for dependency in items(&package["dependencies"]) {
            pending.extend(packages.iter().find(|other| other["name"] == dependency["name"]));
        }
    }
    assert!(reached.contains("prefixd-client"), "{reached:?}");
}

/// Follows the dependencies of the server, including those of its tests and of their helpers.
#[test]
fn the_index_service_uses_no_crate_of_the_router_or_the_engines() {
    let metadata = cargo_metadata();
    let packages = items(&metadata["packages"]);
    let mut reached = BTreeSet::new();
    let mut pending = vec!["prefixd-server"];
    while let Some(name) = pending.pop() {
        let Some(package) = packages.iter().find(|package| text(package, "name") == name) else { continue };
        if !reached.insert(name) {
            continue;
        }
        let manifest = Path::new(text(package, "manifest_path")).strip_prefix(root()).expect("a path in the workspace");
        assert!(!manifest.starts_with("routing") && !manifest.starts_with("engines"), "the server depends on {name}");
        pending.extend(items(&package["dependencies"]).iter().map(|dependency| text(dependency, "name")));
    }
    assert!(reached.contains("prefixd-raft"), "{reached:?}");
}

/// Returns the name and version of each crate that a build of `package` compiles, as in `tokio v1.0.0`.
fn compiled_crates(package: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--all-features", "--edges=no-dev", "--prefix=none", "--package", package])
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let without_notes = |line: &str| line.split(" (").next().unwrap_or(line).to_owned();
    String::from_utf8_lossy(&output.stdout).lines().map(without_notes).collect()
}

#[test]
fn the_rust_client_does_not_compile_the_state_machine() {
    let crates = compiled_crates("prefixd-client");
    let own: Vec<&str> = crates.iter().filter_map(|line| line.strip_prefix("prefixd-")?.split(' ').next()).collect();
    assert_eq!(own, ["api", "client", "fingerprint", "net"]);
}

#[test]
fn the_server_depends_on_no_prerelease() {
    let crates = compiled_crates("prefixd-server");
    assert!(crates.iter().any(|line| line.starts_with("rustls v")), "{crates:?}");
    for line in &crates {
        let (_, version) = line.split_once(" v").expect("a name and a version");
        let without_build_metadata = version.split('+').next().unwrap_or(version);
        assert!(!without_build_metadata.contains('-'), "the server depends on {line}");
    }
}
