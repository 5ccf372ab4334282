//! Rules between settings, and defaults that depend on other settings. Looks at values only, never at the machine.

use crate::config::Problem;
use crate::config::args::all_specs;
use crate::config::extension::{ExtensionSettings, Requirements};
use crate::config::raw::RawSettings;
use crate::config::settings::{PortSetting, Settings};
use prefixd_proto::policy::PolicySource;
use prefixd_raft::{BootstrapMode, MAX_MEMBERS};
use std::collections::BTreeSet;
use std::time::Duration;

/// The heartbeats of sidecars and client libraries are up to 1.1 s apart, and the leader decides after 90% of the
/// timeout. One lost heartbeat therefore requires 2.45 s, and the remainder allows for delays.
const MIN_REPLICA_TIMEOUT: Duration = Duration::from_secs(3);

/// Settings that are valid as a whole, with the defaults that depend on other settings.
pub(super) struct ValidSettings {
    pub(super) settings: Settings,
    pub(super) extension: Option<Requirements>,
    /// How a node with an empty data directory becomes a member.
    pub(super) bootstrap: BootstrapMode,
    /// The name of this node.
    pub(super) node_name: String,
}

/// Parses the settings of the index service and of the `extension` that is to run, checks them against each other, and
/// resolves those that are unset. The error has all invalid values, or else all violated rules.
pub(super) fn validate(
    raw: &RawSettings,
    extension: Option<&'static ExtensionSettings>,
    host_name: Option<&str>,
) -> Result<ValidSettings, Vec<Problem>> {
    let settings = parse_all(raw, extension)?;
    let mut problems = Vec::new();
    let mut requirements = None;
    if let Some(extension) = extension {
        match (extension.validate)(raw, &settings) {
            Ok(required) => requirements = Some(required),
            Err(violations) => problems.extend(violations),
        }
    }
    check_timing(&settings, &mut problems);
    check_sizes(&settings, &mut problems);
    check_addresses(&settings, requirements.as_ref(), &mut problems);
    check_certificates(&settings, &mut problems);
    check_tokens(&settings, &mut problems);
    check_exposure(&settings, &mut problems);
    check_policy_source(&settings, &mut problems);
    check_peers(&settings, &mut problems);
    let node_name = resolve_node_name(&settings, host_name);
    let bootstrap = match resolve_bootstrap(&settings) {
        Ok(bootstrap) => bootstrap,
        Err(problem) => {
            problems.push(problem);
            return Err(problems);
        }
    };
    if !problems.is_empty() {
        return Err(problems);
    }
    Ok(ValidSettings { settings, extension: requirements, bootstrap, node_name })
}

/// Parses the settings of the index service. Unlike [`Settings::parse`], reports all invalid values of both tables.
fn parse_all(raw: &RawSettings, extension: Option<&'static ExtensionSettings>) -> Result<Settings, Vec<Problem>> {
    let problems: Vec<_> = all_specs(extension).iter().filter_map(|spec| (spec.check)(raw).err()).collect();
    if problems.is_empty() { Settings::parse(raw).map_err(|problem| vec![problem]) } else { Err(problems) }
}

fn check_timing(settings: &Settings, problems: &mut Vec<Problem>) {
    if settings.election_min < settings.heartbeat * 2 {
        problems.push(Problem::new("election_min", "must be at least twice --heartbeat"));
    }
    if settings.election_max <= settings.election_min {
        problems.push(Problem::new("election_max", "must be longer than --election-min"));
    }
    let timeout = if settings.replica_timeout.is_zero() { settings.default_ttl } else { settings.replica_timeout };
    if timeout < MIN_REPLICA_TIMEOUT {
        let reason = "must be at least 3s, or 0 with a --default-ttl of at least 3s: sidecars send about one heartbeat \
                      per second, so healthy engines would time out";
        problems.push(Problem::new("replica_timeout", reason));
    }
}

fn check_sizes(settings: &Settings, problems: &mut Vec<Problem>) {
    if settings.max_call_bytes.is_some_and(|bytes| bytes / 2 < settings.max_message_bytes) {
        problems.push(Problem::new("max_call_bytes", "must be at least twice --max-message-bytes"));
    }
}

fn check_addresses(settings: &Settings, extension: Option<&Requirements>, problems: &mut Vec<Problem>) {
    let extension_ports = extension.into_iter().flat_map(|extension| extension.ports.iter().copied());
    let mut seen = BTreeSet::new();
    for PortSetting { key, addr } in settings.ports().into_iter().chain(extension_ports) {
        // Port 0 never conflicts, because the system chooses a free port.
        if addr.port() != 0 && !seen.insert(addr) {
            problems.push(Problem::new(key, &format!("{addr} is already used by another port of this node")));
        }
    }
}

fn check_certificates(settings: &Settings, problems: &mut Vec<Problem>) {
    let mut problem = |key: &str, reason: &str| problems.push(Problem::new(key, reason));
    match (&settings.tls_cert_file, &settings.tls_key_file, &settings.tls_client_ca_file) {
        (Some(_), None, _) => problem("tls_cert_file", "needs --tls-key-file"),
        (None, Some(_), _) => problem("tls_key_file", "needs --tls-cert-file"),
        (None, None, Some(_)) => problem("tls_client_ca_file", "needs --tls-cert-file and --tls-key-file"),
        _ => {}
    }
    match (&settings.internal_tls_cert_file, &settings.internal_tls_key_file) {
        (Some(_), None) => problem("internal_tls_cert_file", "needs --internal-tls-key-file"),
        (None, Some(_)) => problem("internal_tls_key_file", "needs --internal-tls-cert-file"),
        _ => {}
    }
    let node_tls_files = [
        ("node_tls_cert_file", &settings.node_tls_cert_file),
        ("node_tls_key_file", &settings.node_tls_key_file),
        ("node_tls_ca_file", &settings.node_tls_ca_file),
    ];
    if node_tls_files.iter().any(|(_, path)| path.is_some()) {
        for (key, _) in node_tls_files.iter().filter(|(_, path)| path.is_none()) {
            problem(
                key,
                "is missing: mutual TLS needs --node-tls-cert-file, --node-tls-key-file and --node-tls-ca-file",
            );
        }
    }
}

fn check_tokens(settings: &Settings, problems: &mut Vec<Problem>) {
    let mut problem = |key: &str, reason: &str| problems.push(Problem::new(key, reason));
    let Some(url) = &settings.token_review_url else {
        match (&settings.policy_token_file, &settings.controller_token_file) {
            (Some(_), None) => problem("policy_token_file", "needs --controller-token-file or --token-review-url"),
            (None, Some(_)) => problem("controller_token_file", "needs --policy-token-file or --token-review-url"),
            _ => {}
        }
        return;
    };
    if !url.is_https() && !url.is_loopback() {
        problem("token_review_url", "would send tokens unencrypted: use https, or http on a loopback address");
    }
    if url.is_https() && settings.token_review_ca_file.is_none() {
        problem("token_review_ca_file", "is required for an https --token-review-url");
    }
    if settings.token_review_users.is_empty() {
        let reason = "is required with --token-review-url: any pod can get a token for any audience";
        problem("token_review_users", reason);
    }
}

/// Rejects ports that other machines could use without authentication, unless --insecure-disable-auth allows it.
fn check_exposure(settings: &Settings, problems: &mut Vec<Problem>) {
    if settings.insecure_disable_auth {
        return;
    }
    // One file stands for all files of a port, because `check_tokens` and `check_certificates` reject incomplete sets.
    let needs_no_token = settings.policy_token_file.is_none() && settings.token_review_url.is_none();
    if needs_no_token && !settings.internal_addr.ip().is_loopback() {
        let reason = format!(
            "{} is not a loopback address and needs no token: set --policy-token-file and --controller-token-file, or \
             --token-review-url, or bind 127.0.0.1, or accept the risk with --insecure-disable-auth",
            settings.internal_addr
        );
        problems.push(Problem::new("internal_addr", &reason));
    }
    if settings.node_tls_ca_file.is_none() && !settings.node_addr.ip().is_loopback() {
        let reason = format!(
            "{} is not a loopback address and anyone who can connect could change all data: set --node-tls-cert-file, \
             --node-tls-key-file and --node-tls-ca-file, or bind 127.0.0.1, or accept the risk with \
             --insecure-disable-auth",
            settings.node_addr
        );
        problems.push(Problem::new("node_addr", &reason));
    }
}

fn check_policy_source(settings: &Settings, problems: &mut Vec<Problem>) {
    let Some(source) = settings.policy_source else { return };
    let needs_file = source == PolicySource::File;
    if needs_file != settings.policy_file.is_some() {
        problems.push(Problem::new("policy_source", "must be file if and only if --policy-file is set"));
    }
}

fn first_repeated<'a>(mut texts: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut seen = BTreeSet::new();
    texts.find(|text| !seen.insert(*text))
}

/// Rejects duplicate peers or members, and too many peers. The peers needn't include this node, which then joins
/// their cluster.
fn check_peers(settings: &Settings, problems: &mut Vec<Problem>) {
    for (setting, nodes) in [("peers", &settings.peers), ("members", &settings.members)] {
        if let Some(name) = first_repeated(nodes.iter().map(|node| node.name.as_str())) {
            problems.push(Problem::new(setting, &format!("has the name {name} twice")));
        }
        if let Some(addr) = first_repeated(nodes.iter().map(|node| node.addr.as_str())) {
            problems.push(Problem::new(setting, &format!("has the address {addr} twice")));
        }
    }
    if settings.peers.len() > MAX_MEMBERS {
        problems.push(Problem::new("peers", &format!("has more than {MAX_MEMBERS} members")));
    }
}

fn resolve_node_name(settings: &Settings, host_name: Option<&str>) -> String {
    match (&settings.node_name, host_name) {
        (Some(name), _) => name.clone(),
        (None, Some(host)) if !settings.peers.is_empty() => host.to_owned(),
        (None, _) => "prefixd".to_owned(),
    }
}

fn resolve_bootstrap(settings: &Settings) -> Result<BootstrapMode, Problem> {
    let has_peers = !settings.peers.is_empty();
    let reject = |reason| Err(Problem::new("bootstrap", reason));
    match settings.bootstrap {
        Some(BootstrapMode::Solo) if settings.peers.len() > 1 => {
            reject("solo contradicts --peers with more than one member")
        }
        Some(BootstrapMode::Peers) if !has_peers => reject("peers needs --peers"),
        Some(BootstrapMode::Never) if !has_peers => reject("never needs --peers, the members to ask for joining"),
        Some(mode) => Ok(mode),
        None if has_peers => Ok(BootstrapMode::Peers),
        None if settings.node_addr.ip().is_loopback() => Ok(BootstrapMode::Solo),
        None => reject(
            "is required without --peers when --node-addr is not a loopback address; solo creates a one-node cluster",
        ),
    }
}
