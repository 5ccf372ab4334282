//! Checks of the nodes: connections, tokens, findings and clocks.

use super::findings;
use super::node_metrics::MetricsPage;
use super::replicated::connect_members;
use super::report::{Outcome, Problem};
use super::setup::Setup;
use crate::commands::ctl::node_port::NodePort;
use crate::commands::ports::{Ports, single_client};
use crate::error::UsageError;
use prefixd_client::Error;
use prefixd_net::tls;
use prefixd_net::{ALPN_GRPC, error_chain, unverified_client_config};
use prefixd_proto::admin::{ListMembersRequest, StatusRequest};
use prefixd_proto::call_failure::{CallFailure, ServerPort};
use prefixd_proto::inferencecache::GetCacheStateRequest;
use prefixd_proto::json::hex;
use prefixd_server::advice::findings::describe_quorum;
use prefixd_server::advice::summary::StatusSummary;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::{Code, Status};

/// Timeout of calls to the node port, which may ask other nodes.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Difference between clocks that is worth a warning.
const CLOCK_TOLERANCE_S: f64 = 10.0;

/// Connects to each node, and calls it with the token and the tenant.
pub(super) async fn check_access(setup: &mut Setup) -> Result<Outcome, Problem> {
    let tenant = setup.tenant.clone();
    let mut problems = Vec::new();
    for address in setup.config.endpoints.clone() {
        let Ok(client) = single_client(&setup.config, &address) else { continue };
        let request = GetCacheStateRequest { tenant_id: tenant.clone(), model_id: String::new() };
        let answer = client.cache_state(request).await;
        let ports = Ports::of_answer(&address, &answer);
        match answer {
            Err(error) if !is_for_another_tenant(setup, &error) => {
                problems.push(access_problem(setup, &address, &error).await);
            }
            _ => {
                setup.ports.extend(ports);
                setup.nodes.push((address, client));
            }
        }
    }
    check_one_cluster(&setup.ports)?;
    if let Some(problem) = problems.into_iter().next() {
        return if setup.nodes.is_empty() { Err(problem) } else { Ok(Outcome::Warning(problem)) };
    }
    let addresses: Vec<&str> = setup.nodes.iter().map(|(address, _)| address.as_str()).collect();
    let mut text = format!("{} can be used", addresses.join(", "));
    if let Some(tenant) = &setup.args.tenant {
        text += &format!(" for the tenant {tenant:?}");
    }
    Ok(Outcome::Ok(text))
}

/// True if the token is valid, but not for the tenant that this command has guessed.
fn is_for_another_tenant(setup: &Setup, error: &Error) -> bool {
    setup.args.tenant.is_none() && error.status().is_some_and(|status| status.code() == Code::PermissionDenied)
}

/// Fails if the addresses in `--server` lead to different clusters.
fn check_one_cluster(nodes: &[Ports]) -> Result<(), Problem> {
    let mut assigned = nodes.iter().filter(|node| node.cluster.is_some());
    let Some(first) = assigned.next() else { return Ok(()) };
    match assigned.find(|node| node.cluster != first.cluster) {
        Some(other) => Err(Problem::new(
            format!("{} and {} belong to different clusters", first.server, other.server),
            "List only the nodes of one cluster in --server, and in the gateways and producers.",
        )),
        None => Ok(()),
    }
}

async fn access_problem(setup: &Setup, address: &str, error: &Error) -> Problem {
    let Some(failure) = error.status().map(CallFailure::from_status) else {
        return Problem::new(error.to_string(), "Correct --server.");
    };
    let what = format!("{address} {}", failure.describe(ServerPort::Grpc));
    let has_tls = setup.config.tls.is_some();
    let cure = match &failure {
        CallFailure::Answered { code: Code::Unauthenticated, .. } => match setup.config.authorization {
            Some(_) => "The nodes don't recognize this token: use another --token-file, or add it to their \
                 --tenant-token-file.".to_owned(),
            None => "Pass the tenant's token with --token-file. Gateways and sidecars need it too.".to_owned(),
        },
        CallFailure::Answered { code: Code::PermissionDenied, .. } => format!(
            "Use the token of the tenant {:?}, or add the tenant to the line of this token in the nodes' --tenant-token-file.",
            setup.tenant
        ),
        CallFailure::Unreachable(why) | CallFailure::Broken(why) => match certificate_cure(why) {
            Some(cure) => cure.to_owned(),
            None if !has_tls && speaks_tls(address).await => {
                return Problem::new(
                    format!("{address} uses TLS, but this command doesn't"),
                    "Pass the CA of the node's certificate with --tls-ca. Gateways and sidecars need it too.",
                );
            }
            None => "Start the node with `prefixd serve`, or correct --server: it needs the port of --grpc-addr, which is 9090 by default."
                .to_owned(),
        },
        CallFailure::Deadline => "Check that the node is running and that no firewall blocks the connection.".to_owned(),
        _ => "Correct --server: it needs the port of --grpc-addr, which is 9090 by default.".to_owned(),
    };
    Problem::new(what, cure)
}

/// Returns the cure for an error of TLS.
fn certificate_cure(why: &str) -> Option<&'static str> {
    let cures = [
        ("UnknownIssuer", "Pass the CA that has signed the node's certificate with --tls-ca."),
        // Another CA with the same name.
        ("BadSignature", "Pass the CA that has signed the node's certificate with --tls-ca."),
        (
            "not valid for",
            "Use a name in --server that is in the node's certificate, or issue a certificate for this name.",
        ),
        ("expired", "Renew the certificate in the node's --tls-cert-file. The node reloads the file automatically."),
        ("not valid yet", "Correct the clock on this machine or on the machine that issued the certificate."),
        ("CertificateRequired", "Pass a client certificate with --tls-cert and --tls-key."),
        (
            "corrupt message",
            "The node doesn't use TLS on this port. Omit --tls-ca, or start the node with --tls-cert-file and \
             --tls-key-file.",
        ),
    ];
    cures.into_iter().find(|(part, _)| why.contains(part)).map(|(_, cure)| cure)
}

/// True if a server accepts a TLS connection.
async fn speaks_tls(address: &str) -> bool {
    let config = unverified_client_config(ALPN_GRPC);
    let handshake = tls::dial(without_scheme(address), None, config);
    tokio::time::timeout(ADMIN_TIMEOUT, handshake).await.is_ok_and(|connected| connected.is_ok())
}

fn without_scheme(address: &str) -> &str {
    address.split_once("://").map_or(address, |(_, rest)| rest)
}

/// Reads the metrics of the nodes whose HTTP ports answer.
pub(super) async fn read_metrics(setup: &mut Setup) {
    let addresses = match setup.args.http.as_slice() {
        [] => setup.ports.iter().filter_map(|ports| ports.http.clone()).collect(),
        given => given.to_vec(),
    };
    for address in addresses {
        setup.pages.extend(MetricsPage::read(&address).await.ok());
    }
}

/// Returns one result for each finding of the members. Without findings, the only result describes the quorum, or says
/// why the findings are unknown.
pub(super) async fn read_status(setup: &mut Setup) -> Vec<Result<Outcome, Problem>> {
    let answer = ask_node_port(setup).await;
    match setup.verdict.as_ref().map(StatusSummary::findings) {
        None | Some([]) => vec![answer],
        Some(all) => all.iter().map(findings::to_result).collect(),
    }
}

/// Asks a node port for its status and its members, and keeps them for the later checks.
async fn ask_node_port(setup: &mut Setup) -> Result<Outcome, Problem> {
    let first_node = setup.ports.iter().find_map(|ports| ports.node.clone());
    let Some(address) = setup.args.admin.clone().or(first_node) else {
        return Err(without_node_port("the node ports are only reachable from the nodes' own hosts"));
    };
    let port = NodePort::at(&address, setup.args.admin_tls.files());
    let mut admin = match port.connect(ADMIN_TIMEOUT).await {
        Ok(admin) => admin,
        Err(error) if error.is::<UsageError>() => {
            return Err(Problem::new(error_chain(&*error), "Correct the flags for the node port."));
        }
        Err(error) => return Err(without_node_port(&error_chain(&*error))),
    };
    let answer = async {
        let status = admin.status(StatusRequest {}).await?.into_inner();
        Ok::<_, Status>((status, admin.list_members(ListMembersRequest::default()).await?.into_inner()))
    };
    let (status, list) = match answer.await {
        Ok(answer) => answer,
        Err(status) => return Err(without_node_port(&port.describe_error(&status))),
    };
    setup.cluster = (!status.cluster_id.is_empty()).then(|| hex(&status.cluster_id));
    if let Some(node) = setup.ports.iter().find(|node| node.cluster.is_some() && node.cluster != setup.cluster)
        && setup.cluster.is_some()
    {
        return Err(Problem::new(
            format!("the node port {address} belongs to another cluster than {}", node.server),
            "Pass the node port of a node in --server with --admin, and its HTTP port with --http.",
        ));
    }
    setup.admin = Some(admin);
    setup.admin_name = Some(status.node_name.clone());
    setup.members.clone_from(&list.members);
    // Only the router has its own way to connect an engine.
    setup.admin_has_router = status.engines.as_ref().is_some_and(|engines| !engines.how_to_connect.is_empty());
    setup.verdict = Some(StatusSummary::of(&status, &list));
    Ok(Outcome::Ok(describe_quorum(&list)))
}

fn without_node_port(error: &str) -> Problem {
    // The second line is advice for `prefixd ctl`.
    let reason = error.lines().next().unwrap_or_default();
    Problem::new(
        format!("the findings are unknown, because no node port is used: {reason}"),
        "Pass a node port with --admin, or run `prefixd ctl status` on a node.",
    )
}

/// Compares the clocks of the members with the clock of this machine.
pub(super) async fn check_clocks(setup: &Setup) -> Outcome {
    let mut differences = Vec::new();
    for (name, admin) in connect_members(setup).await {
        let Some(mut admin) = admin else { continue };
        let before = seconds_since_epoch();
        let Ok(status) = admin.status(StatusRequest {}).await else { continue };
        let clock = Duration::from_micros(status.get_ref().wall_us).as_secs_f64();
        // Zero if the node read its clock while this command waited for the status.
        let difference = clock - clock.max(before).min(seconds_since_epoch());
        differences.push((difference.abs(), name));
    }
    match differences.into_iter().max_by(|(a, _), (b, _)| a.total_cmp(b)) {
        None => Outcome::Skipped("no node port answers".to_owned()),
        Some((difference, name)) if difference > CLOCK_TOLERANCE_S => Outcome::Warning(Problem::new(
            format!("the clocks of {name} and this machine differ by {difference:.0} s"),
            "Synchronize the clocks with NTP: certificates and the age of reports depend on the correct time.",
        )),
        Some((difference, _)) => Outcome::Ok(format!("all within {:.0} s", difference.ceil().max(1.0))),
    }
}

fn seconds_since_epoch() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |time| time.as_secs_f64())
}
