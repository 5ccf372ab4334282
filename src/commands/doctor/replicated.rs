//! Looks up a prefix that the index already contains on every node. The check writes nothing, and no metric counts
//! its lookups.
//!
//! The nodes in `--server` answer on their gRPC ports, as they answer a gateway. All members answer on their node
//! ports, because the list of members has no other address.

use super::report::{Outcome, Problem};
use super::setup::{Domain, Setup};
use crate::commands::ctl::node_port::NodePort;
use futures::future::join_all;
use prefixd_client::Client;
use prefixd_index::Gate;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{Entry, ExplainRouteRequest, ExplainRouteResponse, ListEntriesRequest};
use prefixd_proto::call_failure::{ServerPort, describe_error};
use prefixd_proto::inferencecache::LookupRouteRequest;
use prefixd_server::advice::lookup::advice;
use std::cmp::Reverse;
use std::time::{Duration, Instant};
use tonic::transport::Channel;

/// Entries that are read to find long prefixes.
const SAMPLED_ENTRIES: usize = 1_000;
/// Longest wait for these entries. A listing scans the whole index for a small tenant.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest prefixes of the sample, which are tried until one gets a PREFIX_MATCH.
const CANDIDATES: usize = 16;
/// Timeout of the calls to a member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time in which all nodes must agree. An entry may be new, or may be evicted during the check.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

// Reason codes of a lookup.
const PREFIX_MATCH: &str = "PREFIX_MATCH";
const TIMEOUT: &str = "TIMEOUT";

/// A port that answers lookups.
enum Port {
    Grpc(Client),
    Node(Box<AdminClient<Channel>>),
}

/// Returns one result for each domain, or one for the whole index if no domain is known.
pub(super) async fn check(setup: &Setup) -> Vec<Result<Outcome, Problem>> {
    let mut members = Vec::new();
    let mut unreachable = Vec::new();
    for (name, connected) in connect_members(setup).await {
        match connected {
            Some(admin) => members.push((name, admin)),
            None => unreachable.push(name),
        }
    }
    let mut results = Vec::new();
    for domain in &setup.domains {
        results.push(check_domain(setup, &members, Some(domain)).await);
    }
    if results.is_empty() {
        results.push(check_domain(setup, &members, None).await);
    }
    if !unreachable.is_empty() {
        results.push(Ok(Outcome::Warning(Problem::new(
            format!(
                "no lookup was tried on the node port of {}, which this machine can't reach",
                unreachable.join(", ")
            ),
            "If a node is running, add its gRPC address to --server. Otherwise start it.",
        ))));
    }
    results
}

/// Connects to the node port of each member.
pub(super) async fn connect_members(setup: &Setup) -> Vec<(String, Option<AdminClient<Channel>>)> {
    let connections = setup.members.iter().map(|member| async move {
        if setup.admin_name.as_ref() == Some(&member.name) {
            return (member.name.clone(), setup.admin.clone());
        }
        let port = NodePort::at(&member.node_addr, setup.args.admin_tls.files());
        let port = NodePort { cluster: setup.cluster.clone(), ..port };
        (member.name.clone(), port.connect(MEMBER_TIMEOUT).await.ok())
    });
    join_all(connections).await
}

async fn check_domain(
    setup: &Setup,
    members: &[(String, AdminClient<Channel>)],
    domain: Option<&Domain>,
) -> Result<Outcome, Problem> {
    let sampled = match domain {
        Some(domain) => choose_request(setup, domain).await,
        None => None,
    };
    let is_sampled = sampled.is_some();
    let request = sampled.unwrap_or_else(|| unknown_prefix(setup, domain));
    let mut ports: Vec<(&str, Port)> = Vec::new();
    if setup.may_look_up(&request.tenant_id).await {
        ports.extend(setup.nodes.iter().map(|(address, client)| (address.as_str(), Port::Grpc(client.clone()))));
    }
    ports.extend(members.iter().map(|(name, admin)| (name.as_str(), Port::Node(Box::new(admin.clone())))));

    let began = Instant::now();
    loop {
        let expected = setup.explain(&request).await;
        let expects_match = expected.as_ref().is_some_and(|expected| expected.reason_code == PREFIX_MATCH);
        let answers =
            join_all(ports.iter().map(|(name, port)| wrong_answer(name, port, &request, expects_match))).await;
        let wrong: Vec<String> = answers.into_iter().flatten().collect();
        if wrong.is_empty() {
            let nodes = describe_ports(&ports);
            return Ok(match expected.filter(|_| is_sampled) {
                Some(expected) => judge(&request, &expected, &nodes),
                None => Outcome::Ok(format!("answered {nodes}; {}", why_not_sampled(setup, domain))),
            });
        }
        if began.elapsed() > AGREEMENT_TIMEOUT {
            let problem = Problem::new(
                format!("a lookup for the tenant {:?} went wrong: {}", request.tenant_id, wrong.join("; ")),
                "`prefixd ctl status --cluster` shows whether a node is behind. TIMEOUT means that the node is \
                 overloaded, or that the tenant's lookup timeout is too short.",
            );
            // Clients avoid a bad node, as long as there is a good one.
            let has_good_node = wrong.len() < ports.len();
            return if has_good_node { Ok(Outcome::Warning(problem)) } else { Err(problem) };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Sends a lookup to a port. Describes the answer if it is an error, or differs from the expected match or miss.
async fn wrong_answer(name: &str, port: &Port, request: &LookupRouteRequest, expects_match: bool) -> Option<String> {
    let reason = match port {
        Port::Grpc(client) => match client.lookup(request.clone()).await {
            Ok(response) => response.message.reason_code,
            Err(error) => return Some(error.to_string()),
        },
        Port::Node(admin) => {
            let request = ExplainRouteRequest { lookup: Some(request.clone()) };
            match admin.clone().explain_route(request).await {
                Ok(response) => response.into_inner().reason_code,
                Err(status) => return Some(format!("{name} {}", describe_error(&status, ServerPort::Node))),
            }
        }
    };
    if reason == TIMEOUT || (reason == PREFIX_MATCH) != expects_match {
        return Some(format!("{name} returns {reason}"));
    }
    None
}

/// Lists where the lookups were sent, as in "by n0, n1 and over gRPC at host0:9090".
fn describe_ports(ports: &[(&str, Port)]) -> String {
    let mut members = Vec::new();
    let mut addresses = Vec::new();
    for (name, port) in ports {
        match port {
            Port::Node(_) => members.push(*name),
            Port::Grpc(_) => addresses.push(*name),
        }
    }
    let mut parts = Vec::new();
    if !members.is_empty() {
        parts.push(format!("by {}", members.join(", ")));
    }
    if !addresses.is_empty() {
        parts.push(format!("over gRPC at {}", addresses.join(", ")));
    }
    parts.join(" and ")
}

fn why_not_sampled(setup: &Setup, domain: Option<&Domain>) -> String {
    match domain {
        _ if setup.admin.is_none() => "finding a cached prefix to look up needs a node port".to_owned(),
        Some(Domain { tenant, model, .. }) => {
            format!("no cached prefix of {tenant:?} and {model:?} was found to look up")
        }
        None => "there is no cached prefix to look up".to_owned(),
    }
}

/// Judges the answer on which all nodes agree.
fn judge(request: &LookupRouteRequest, explained: &ExplainRouteResponse, nodes: &str) -> Outcome {
    let LookupRouteRequest { tenant_id, model_id, prefix_token_count, .. } = request;
    let prefix = format!("tenant {tenant_id:?}, model {model_id:?}: a cached prefix of {prefix_token_count} tokens");
    if explained.reason_code == PREFIX_MATCH {
        return Outcome::Ok(format!("{prefix} is found {nodes}"));
    }
    if super::lookups::is_equal_match(Some(explained)) {
        return Outcome::Ok(format!("{prefix} is on all replicas, so none is preferred {nodes}"));
    }
    // The entry has expired or was evicted since the sample, or a hybrid model can't resume at its block.
    if explained.gate == Gate::NoMatch.as_str() {
        return Outcome::Ok(format!(
            "answered {nodes}; no sampled prefix of {tenant_id:?} and {model_id:?} is usable now"
        ));
    }
    let what = format!("{prefix}, the longest of a sample, gets {} (gate: {})", explained.reason_code, explained.gate);
    Outcome::Warning(Problem::new(what, advice(request, explained)))
}

/// Returns a lookup for a sampled entry that gets a PREFIX_MATCH, or else for the longest sampled entry.
async fn choose_request(setup: &Setup, domain: &Domain) -> Option<LookupRouteRequest> {
    let mut entries = sample(setup.admin.clone()?, domain).await;
    entries.retain(|entry| setup.args.hash_scheme.as_ref().is_none_or(|scheme| *scheme == entry.hash_scheme));
    entries.sort_by_key(|entry| Reverse(entry.tokens));
    let mut longest = None;
    for entry in entries.into_iter().take(CANDIDATES) {
        let request = LookupRouteRequest {
            tenant_id: entry.tenant,
            model_id: entry.model,
            hash_scheme: entry.hash_scheme,
            adapter_id: entry.adapter,
            ..request_for(entry.hash, entry.tokens)
        };
        if setup.explain(&request).await?.reason_code == PREFIX_MATCH {
            return Some(request);
        }
        longest.get_or_insert(request);
    }
    longest
}

/// Reads some entries of a domain, in no particular order.
async fn sample(mut admin: AdminClient<Channel>, domain: &Domain) -> Vec<Entry> {
    let mut entries = Vec::new();
    if domain.prefixes == 0 {
        return entries;
    }
    let request =
        ListEntriesRequest { tenant: domain.tenant.clone(), model: domain.model.clone(), replica: String::new() };
    let Ok(response) = admin.list_entries(request).await else { return entries };
    let mut stream = response.into_inner();
    let deadline = tokio::time::Instant::now() + SAMPLE_TIMEOUT;
    while entries.len() < SAMPLED_ENTRIES {
        let Ok(Ok(Some(entry))) = tokio::time::timeout_at(deadline, stream.message()).await else { break };
        entries.push(entry);
    }
    entries
}

/// Returns a lookup that no entry matches.
fn unknown_prefix(setup: &Setup, domain: Option<&Domain>) -> LookupRouteRequest {
    let names = setup.lookup_request();
    LookupRouteRequest {
        tenant_id: domain.map_or(names.tenant_id, |domain| domain.tenant.clone()),
        model_id: domain.map_or(names.model_id, |domain| domain.model.clone()),
        hash_scheme: names.hash_scheme,
        ..request_for(rand::random::<[u8; 16]>().to_vec(), 1)
    }
}

/// Returns a lookup without names for one hash. It has the hash both as a chain and alone, so that it suits every
/// strategy of a policy.
pub(super) fn request_for(hash: Vec<u8>, tokens: i32) -> LookupRouteRequest {
    LookupRouteRequest {
        block_hashes: vec![hash.clone().into()],
        block_token_counts: vec![tokens],
        prefix_hash: hash.into(),
        prefix_token_count: tokens,
        ..LookupRouteRequest::default()
    }
}
