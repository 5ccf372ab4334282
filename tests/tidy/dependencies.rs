//! Rules for dependencies: which crate of the workspace may use which crates, and what `deny.toml` allows of others.
//! Read from `cargo metadata`.

use super::root;
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;

/// Crates of the workspace, and which of them each may use, without the prefix `prefixd-`.
const WORKSPACE: [(&str, &[&str]); 13] = [
    ("index", &[]),
    ("storage", &[]),
    ("net", &[]),
    ("proto", &["index"]),
    ("raft", &["index", "storage", "proto", "net"]),
    ("client", &["index", "proto", "net"]),
    ("routing", &["index", "proto", "net"]),
    ("sidecar", &["client", "index", "proto", "net"]),
    ("server", &["raft", "routing", "index", "storage", "proto", "net"]),
    ("simulator", &["client", "routing", "index", "proto"]),
    ("prefixd", &["server", "simulator", "sidecar", "routing", "client", "raft", "proto", "net", "storage", "index"]),
    ("test-support", &[]),
    ("harness", &["server", "client", "proto", "storage"]),
];

/// External crates that only some crates of the workspace may use.
const RESTRICTED: [(&[&str], &[&str]); 9] = [
    (&["openraft"], &["raft"]),
    (&["redb", "sled", "bincode", "zstd"], &["storage"]),
    (&["reqwest"], &["net"]),
    (&["minijinja", "minijinja-contrib", "tokenizers"], &["routing"]),
    (&["rmp", "zeromq"], &["sidecar", "simulator"]),
    (&["figment", "opentelemetry"], &["server"]),
    (&["prometheus-client"], &["routing", "sidecar", "server"]),
    (&["clap"], &["client", "server", "prefixd"]),
    (&["anyhow"], &["prefixd"]),
];

/// Crates of the workspace that do no network IO and draw no random numbers.
const SYNCHRONOUS: [&str; 2] = ["index", "storage"];
/// External crates that those may not use.
const ASYNCHRONOUS: [&str; 7] = ["tokio", "futures", "rand", "tonic", "prost", "axum", "rustls"];

const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text<'v>(value: &'v Value, key: &str) -> &'v str {
    value[key].as_str().unwrap_or_default()
}

fn cargo_metadata(arguments: &[&str]) -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--offline", "--format-version", "1"])
        .args(arguments)
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("cargo metadata is JSON")
}

#[test]
fn crates_use_only_what_they_may() {
    let metadata = cargo_metadata(&["--no-deps"]);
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

/// True if an SPDX expression can be met with the allowed licenses. A slash means OR, as in old manifests.
fn is_license_allowed(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
    let words: Vec<&str> = spaced.split_whitespace().collect();
    let mut at = 0;
    let is_allowed = any_of(&words, &mut at, allowed);
    assert_eq!(at, words.len(), "{expression:?} is no SPDX expression");
    is_allowed
}

fn any_of(words: &[&str], at: &mut usize, allowed: &BTreeSet<String>) -> bool {
    let mut result = all_of(words, at, allowed);
    while words.get(*at) == Some(&"OR") {
        *at += 1;
        result |= all_of(words, at, allowed);
    }
    result
}

fn all_of(words: &[&str], at: &mut usize, allowed: &BTreeSet<String>) -> bool {
    let mut result = one_license(words, at, allowed);
    while words.get(*at) == Some(&"AND") {
        *at += 1;
        result &= one_license(words, at, allowed);
    }
    result
}

fn one_license(words: &[&str], at: &mut usize, allowed: &BTreeSet<String>) -> bool {
    let Some(&word) = words.get(*at) else { return false };
    *at += 1;
    if word == "(" {
        let result = any_of(words, at, allowed);
        *at += 1;
        return result;
    }
    if words.get(*at) == Some(&"WITH") {
        *at += 2;
        return allowed.contains(&words[*at - 3..*at].join(" "));
    }
    allowed.contains(word)
}

#[test]
fn dependencies_meet_deny_toml() {
    let rules = std::fs::read_to_string(root().join("deny.toml")).expect("deny.toml");
    let rules: toml::Table = rules.parse().expect("TOML");
    let list = |table: &str, key: &str| rules[table][key].as_array().expect("a list").clone();
    let allowed: BTreeSet<String> =
        list("licenses", "allow").iter().filter_map(|license| license.as_str().map(str::to_owned)).collect();
    let banned = list("bans", "deny");
    let banned: Vec<&str> = banned.iter().filter_map(|entry| entry["crate"].as_str()).collect();
    let mut wrong = BTreeSet::new();
    for target in list("graph", "targets") {
        let metadata = cargo_metadata(&["--locked", "--filter-platform", target.as_str().expect("a target")]);
        let packages = items(&metadata["packages"]);
        assert!(packages.len() > 200, "only {} packages", packages.len());
        for package in packages {
            let (name, license) = (text(package, "name"), text(package, "license"));
            if banned.contains(&name) {
                wrong.insert(format!("{name} is banned"));
            }
            if !is_license_allowed(license, &allowed) {
                wrong.insert(format!("{name} has the license {license:?}"));
            }
            // Crates of the workspace have no source.
            match package["source"].as_str() {
                Some(CRATES_IO) => {}
                Some(source) => _ = wrong.insert(format!("{name} comes from {source}")),
                None => {
                    let wildcards =
                        items(&package["dependencies"]).iter().filter(|d| d["req"] == "*" && d["path"].is_null());
                    wrong.extend(wildcards.map(|d| format!("{name} uses any version of {}", text(d, "name"))));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn license_expressions_are_evaluated() {
    let allowed = BTreeSet::from(["MIT", "ISC", "Apache-2.0 WITH LLVM-exception"].map(str::to_owned));
    let cases = [
        ("MIT", true),
        ("GPL-3.0", false),
        ("", false),
        ("GPL-3.0 OR MIT", true),
        ("GPL-3.0/MIT", true),
        ("GPL-3.0 AND MIT", false),
        ("MIT AND (GPL-3.0 OR ISC)", true),
        ("(MIT OR ISC) AND GPL-3.0", false),
        ("Apache-2.0 WITH LLVM-exception", true),
        ("Apache-2.0", false),
        ("GPL-3.0 OR Apache-2.0 WITH LLVM-exception AND ISC", true),
    ];
    for (expression, expected) in cases {
        assert_eq!(is_license_allowed(expression, &allowed), expected, "{expression}");
    }
}
