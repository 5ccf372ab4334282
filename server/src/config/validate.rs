//! Rules between settings, and defaults that depend on other settings. Looks at values only, never at the machine.

use crate::config::Problem;
use crate::config::settings::Settings;
use prefixd_net::BaseUrl;
use prefixd_proto::finding::{Finding, Severity};
use prefixd_proto::policy::PolicySource;
use prefixd_raft::{BootstrapMode, MEMBERS_MAX};
use prefixd_routing::finding_codes::NO_FRONTEND;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// Settings whose default depends on other settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// Start of a node with an empty data directory.
    pub bootstrap: BootstrapMode,
    /// The name of this node.
    pub node_name: String,
}

/// Checks the settings against each other and resolves those that are unset.
///
/// # Errors
/// All violated rules.
pub fn validate(settings: &Settings, host_name: Option<&str>) -> Result<Resolved, Vec<Problem>> {
    let mut problems = Vec::new();
    check_timing(settings, &mut problems);
    check_sizes(settings, &mut problems);
    check_addresses(settings, &mut problems);
    check_certificates(settings, &mut problems);
    check_tokens(settings, &mut problems);
    check_exposure(settings, &mut problems);
    check_gateways(settings, &mut problems);
    if settings.policy_source.is_some_and(|source| (source == PolicySource::File) != settings.policy_file.is_some()) {
        problems.push(Problem::new("policy_source", "must be file if and only if --policy-file is set"));
    }
    let node_name = resolve_node_name(settings, host_name, &mut problems);
    let bootstrap = resolve_bootstrap(settings, &mut problems);
    match (node_name, bootstrap) {
        (Some(node_name), Some(bootstrap)) if problems.is_empty() => Ok(Resolved { bootstrap, node_name }),
        _ => Err(problems),
    }
}

fn check_timing(settings: &Settings, problems: &mut Vec<Problem>) {
    if settings.election_min < settings.heartbeat * 2 {
        problems.push(Problem::new("election_min", "must be at least twice --heartbeat"));
    }
    if settings.election_max <= settings.election_min {
        problems.push(Problem::new("election_max", "must be longer than --election-min"));
    }
}

fn check_sizes(settings: &Settings, problems: &mut Vec<Problem>) {
    if settings.max_call_bytes.is_some_and(|bytes| bytes / 2 < settings.max_message_bytes) {
        problems.push(Problem::new("max_call_bytes", "must be at least twice --max-message-bytes"));
    }
}

fn check_addresses(settings: &Settings, problems: &mut Vec<Problem>) {
    let addrs = [
        ("grpc_addr", settings.grpc_addr),
        ("http_addr", settings.http_addr),
        ("internal_addr", settings.internal_addr),
        ("node_addr", settings.node_addr),
    ];
    let mut seen = BTreeSet::new();
    for (key, addr) in addrs.into_iter().chain(gateway_addrs(settings)).filter(|(_, addr)| addr.port() != 0) {
        if !seen.insert(addr) {
            problems.push(Problem::new(key, &format!("{addr} is already used by another port of this node")));
        }
        let is_here = |url: &BaseUrl| match url.ip() {
            Some(ip) if !addr.ip().is_unspecified() => ip == addr.ip(),
            _ => url.is_loopback() && (addr.ip().is_loopback() || addr.ip().is_unspecified()),
        };
        if let Some(url) = settings.engines.urls().find(|url| url.port() == addr.port() && is_here(url)) {
            problems.push(Problem::new(key, &format!("is the address of the engine {url}: use another port")));
        }
    }
}

/// A finding if engines are listed, but no port routes requests to them.
pub fn missing_frontend(settings: &Settings) -> Option<Finding> {
    let is_missing = !settings.engines.is_empty() && gateway_addrs(settings).next().is_none();
    let problem = "no port accepts requests for --engines, so only gRPC lookups use them";
    is_missing.then(|| Finding::new(Severity::Degraded, NO_FRONTEND, problem, "set --proxy-addr"))
}

/// Addresses for gateways that are turned on.
fn gateway_addrs(settings: &Settings) -> impl Iterator<Item = (&'static str, SocketAddr)> {
    let addrs = [
        ("endpoint_picker_addr", settings.endpoint_picker_addr),
        ("endpoint_picker_health_addr", settings.endpoint_picker_health_addr),
        ("route_addr", settings.route_addr),
        ("proxy_addr", settings.proxy_addr),
    ];
    let of_pools = settings.pool_picker_addrs.iter().map(|(_, addr)| ("pool_picker_addrs", *addr));
    addrs.into_iter().filter_map(|(key, addr)| Some((key, addr?))).chain(of_pools)
}

/// Rejects ports for gateways that other machines could use without a token, unless --insecure-anonymous-clients allows it.
fn check_gateways(settings: &Settings, problems: &mut Vec<Problem>) {
    for (pool, _) in settings.pool_picker_addrs.iter().filter(|(pool, _)| !settings.engines.contains(pool)) {
        problems.push(Problem::new("pool_picker_addrs", &format!("--engines has no pool {pool:?}")));
    }
    for pool in settings.routing.keys().filter(|name| *name != "*" && !settings.engines.contains(name)) {
        problems.push(Problem::new("routing", &format!("--engines has no pool {pool:?}")));
    }
    if settings.insecure_anonymous_clients || settings.tenant_token_file.is_some() {
        return;
    }
    for (key, addr) in gateway_addrs(settings).filter(|(key, addr)| !key.contains("health") && !addr.ip().is_loopback())
    {
        let risk = match key {
            "endpoint_picker_addr" | "pool_picker_addrs" if settings.insecure_endpoint_picker => continue,
            "proxy_addr" => "can send prompts to the engines",
            _ => "learns which engine has a prompt cached",
        };
        let reason = format!(
            "{addr} is not a loopback address and needs no token: set --tenant-token-file, or bind 127.0.0.1, or accept \
             with --insecure-anonymous-clients that everyone who can connect {risk}"
        );
        problems.push(Problem::new(key, &reason));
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
    let node = [
        ("node_tls_cert_file", &settings.node_tls_cert_file),
        ("node_tls_key_file", &settings.node_tls_key_file),
        ("node_tls_ca_file", &settings.node_tls_ca_file),
    ];
    if node.iter().any(|(_, path)| path.is_some()) {
        for (key, _) in node.iter().filter(|(_, path)| path.is_none()) {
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

fn first_repeated<'a>(mut texts: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut seen = BTreeSet::new();
    texts.find(|text| !seen.insert(*text))
}

fn resolve_node_name(settings: &Settings, host_name: Option<&str>, problems: &mut Vec<Problem>) -> Option<String> {
    let names: BTreeSet<_> = settings.peers.iter().map(|p| p.name.as_str()).collect();
    if let Some(name) = first_repeated(settings.peers.iter().map(|p| p.name.as_str())) {
        problems.push(Problem::new("peers", &format!("has the name {name} twice")));
    }
    if let Some(addr) = first_repeated(settings.peers.iter().map(|p| p.addr.as_str())) {
        problems.push(Problem::new("peers", &format!("has the address {addr} twice")));
    }
    if settings.peers.len() > MEMBERS_MAX {
        problems.push(Problem::new("peers", &format!("has more than {MEMBERS_MAX} members")));
    }
    let name = match (&settings.node_name, host_name) {
        (Some(name), _) => name.as_str(),
        (None, Some(host)) if !names.is_empty() => host,
        (None, _) => "prefixd",
    };
    // A node that isn't in --peers joins the cluster of those that are.
    Some(name.to_owned())
}

fn resolve_bootstrap(settings: &Settings, problems: &mut Vec<Problem>) -> Option<BootstrapMode> {
    let has_no_peers = settings.peers.is_empty();
    let problem = match settings.bootstrap {
        Some(BootstrapMode::Solo) if settings.peers.len() > 1 => "solo contradicts --peers with more than one member",
        Some(BootstrapMode::Peers) if has_no_peers => "peers needs --peers",
        Some(BootstrapMode::Never) if has_no_peers => "never needs --peers, the members to ask for joining",
        Some(mode) => return Some(mode),
        None if !has_no_peers => return Some(BootstrapMode::Peers),
        None if settings.node_addr.ip().is_loopback() => return Some(BootstrapMode::Solo),
        None => {
            "is required without --peers when --node-addr is not a loopback address; solo creates a one-node cluster"
        }
    };
    problems.push(Problem::new("bootstrap", problem));
    None
}
