//! Checks of the nodes: connections, tokens, quorum and clocks.

use super::findings;
use super::node_metrics::MetricsPage;
use super::report::{Outcome, Problem};
use super::setup::Setup;
use crate::commands::ctl::node_port::NodePort;
use crate::commands::ports::{Ports, single_client};
use crate::error::UsageError;
use prefixd_client::Error;
use prefixd_net::tls;
use prefixd_net::{ALPN_GRPC, error_chain, unverified_client_config};
use prefixd_proto::admin::{ListMembersRequest, ListMembersResponse, StatusRequest, StatusResponse};
use prefixd_proto::call_failure::{CallFailure, ServerPort};
use prefixd_proto::finding::Severity;
use prefixd_proto::inferencecache::GetCacheStateRequest;
use prefixd_proto::json::hex;
use prefixd_server::advice::findings::describe_quorum;
use prefixd_server::advice::summary::StatusSummary;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::{Code, Status};

/// Timeout of calls to the node port, which may ask other nodes.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);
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
    let Ok(config) = unverified_client_config(ALPN_GRPC) else { return false };
    let handshake = tls::dial(without_scheme(address), None, config);
    tokio::time::timeout(ADMIN_TIMEOUT, handshake).await.is_ok_and(|connected| connected.is_ok())
}

fn without_scheme(address: &str) -> &str {
    address.split_once("://").map_or(address, |(_, rest)| rest)
}

/// Asks a node port whether the cluster has a quorum, or else reads the metrics of the nodes.
pub(super) async fn check_quorum(setup: &mut Setup) -> Result<Outcome, Problem> {
    let pages = match setup.args.http.as_slice() {
        [] => setup.ports.iter().filter_map(|ports| ports.http.clone()).collect(),
        given => given.to_vec(),
    };
    for address in pages {
        setup.pages.extend(MetricsPage::read(&address).await.ok());
    }
    // The status has more details, and replaces these if a node port answers.
    setup.findings = findings::from_metrics(&setup.pages);
    let first_node = setup.ports.iter().find_map(|ports| ports.node.clone());
    let Some(address) = setup.args.admin.clone().or(first_node) else {
        return quorum_by_metrics(&setup.pages, "the node ports are only reachable from the nodes' own hosts");
    };
    let port = NodePort::at(&address, setup.args.admin_tls.files());
    let mut admin = match port.connect(ADMIN_TIMEOUT).await {
        Ok(admin) => admin,
        Err(error) if error.is::<UsageError>() => {
            return Err(Problem::new(error_chain(&*error), "Correct the flags for the node port."));
        }
        Err(error) => return quorum_by_metrics(&setup.pages, &error_chain(&*error)),
    };
    let answer = async {
        let status = admin.status(StatusRequest {}).await?.into_inner();
        Ok::<_, Status>((status, admin.list_members(ListMembersRequest::default()).await?.into_inner()))
    };
    let (status, list) = match answer.await {
        Ok(answer) => answer,
        Err(status) => return quorum_by_metrics(&setup.pages, &port.describe_error(&status)),
    };
    setup.cluster = (!status.cluster_id.is_empty()).then(|| hex(&status.cluster_id));
    if let Some(node) = setup.ports.iter().find(|node| node.cluster.is_some() && node.cluster != setup.cluster) {
        return Err(Problem::new(
            format!("the node port {address} belongs to another cluster than {}", node.server),
            "Pass the node port of a node in --server with --admin, and its HTTP port with --http.",
        ));
    }
    setup.admin = Some(admin);
    quorum_by_status(setup, &status, &list)
}

/// Judges by the answers of a node port, and keeps them for the later checks.
fn quorum_by_status(
    setup: &mut Setup,
    status: &StatusResponse,
    list: &ListMembersResponse,
) -> Result<Outcome, Problem> {
    setup.admin_name = Some(status.node_name.clone());
    setup.members.clone_from(&list.members);
    // Only the router has its own way to connect an engine.
    setup.admin_has_router = status.engines.as_ref().is_some_and(|engines| !engines.how_to_connect.is_empty());
    let verdict = StatusSummary::of(status, list);
    let of_cluster = StatusSummary::of_cluster(status, list);
    let reported = of_cluster.findings().first();
    let further = verdict.findings().iter().filter(|finding| Some(*finding) != reported);
    setup.findings = further.map(findings::from_status).collect();
    setup.verdict = Some(verdict);
    let details = "`prefixd ctl status --cluster` shows all nodes.";
    match of_cluster.severity() {
        None => Ok(Outcome::Ok(describe_quorum(list))),
        Some(Severity::Degraded) => Ok(Outcome::Warning(Problem::new(of_cluster.to_string(), details))),
        Some(_) => {
            let cure = format!("Without a quorum the nodes accept no reports, so the index is not updated. {details}");
            Err(Problem::new(of_cluster.to_string(), cure))
        }
    }
}

/// Judges by the nodes' metrics. `error` tells why the node port didn't answer.
fn quorum_by_metrics(pages: &[MetricsPage], error: &str) -> Result<Outcome, Problem> {
    let is_set = |page: &&MetricsPage, name: &str| page.series(name).any(|sample| sample.value > 0.0);
    // The second line is advice for `prefixd ctl`.
    let reason = error.lines().next().unwrap_or_default();
    if pages.is_empty() {
        return Ok(Outcome::Skipped(format!("{reason}; pass a node port with --admin, or HTTP ports with --http")));
    }
    match pages.iter().filter(|page| is_set(page, "prefixd_raft_leader_known")).count() {
        0 => Err(Problem::new(
            "no node has a leader",
            "Start the other nodes: without a quorum they accept no reports, so the index is not updated.",
        )),
        count => Ok(Outcome::Ok(format!(
            "{count} of {} checked nodes have a leader; no node port is used: {reason}",
            pages.len()
        ))),
    }
}

/// Compares the clocks of the nodes with the clock of this machine.
pub(super) async fn check_clocks(setup: &Setup) -> Result<Outcome, Problem> {
    let mut differences = Vec::new();
    for page in &setup.pages {
        let before = seconds_since_epoch();
        // The page of the earlier check is too old.
        let Ok(page) = MetricsPage::read(&page.address).await else { continue };
        let value = |name| page.series(name).next().map(|sample| sample.value);
        let Some((time, skew)) = value("prefixd_cluster_timestamp_seconds").zip(value("prefixd_clock_skew_seconds"))
        else {
            continue;
        };
        // Before the first log entry there is no cluster time.
        if time == 0.0 {
            continue;
        }
        let clock = time + skew;
        // Zero if the node read its clock while this command waited for the page.
        let difference = clock - clock.max(before).min(seconds_since_epoch());
        differences.push((difference, format!("the clocks of {} and this machine", page.address)));
    }
    let largest = differences.into_iter().max_by(|(a, _), (b, _)| a.abs().total_cmp(&b.abs()));
    Ok(match largest {
        None => Outcome::Skipped("no node's HTTP port is reachable; pass the addresses with --http".to_owned()),
        Some((difference, which)) if difference.abs() > CLOCK_TOLERANCE_S => Outcome::Warning(Problem::new(
            format!("{which} differ by {difference:.0} s"),
            "Synchronize the clocks with NTP: certificates and the age of reports depend on the correct time.",
        )),
        Some((difference, _)) => Outcome::Ok(format!("all within {:.0} s", difference.abs().ceil().max(1.0))),
    })
}

fn seconds_since_epoch() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |time| time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_node_port_the_metrics_tell_whether_there_is_a_leader() {
        let page = |text: &str| MetricsPage { text: text.into(), ..MetricsPage::default() };
        let (with, without) = (page("prefixd_raft_leader_known 1\n"), page("prefixd_raft_leader_known 0\n"));
        assert!(matches!(quorum_by_metrics(&[], "refused"), Ok(Outcome::Skipped(_))));
        assert!(quorum_by_metrics(std::slice::from_ref(&without), "refused").is_err());
        assert_eq!(
            quorum_by_metrics(&[with, without], "refused\nadvice"),
            Ok(Outcome::Ok("1 of 2 checked nodes have a leader; no node port is used: refused".into()))
        );
    }
}
