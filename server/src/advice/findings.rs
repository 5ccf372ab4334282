//! Assembles the *findings*, the current problems that the status, the overview, the doctor and the metrics show.
//!
//! Each node sends some findings in its status. This module derives the others from the list of members. A voter is
//! *missing* if it doesn't answer. A *public* finding is also shown to callers without a token. `status` is always the
//! status of the queried node.

use crate::finding_codes as codes;
use prefixd_net::escape::shell_word;
use prefixd_proto::admin::{EngineCounts, ListMembersResponse, MemberStatus, StatusResponse};
use prefixd_proto::finding::{Code, Finding, Severity};
use prefixd_raft::UNKNOWN_STALE_MS;
use prefixd_raft::finding_codes::{CALLS_FAILING, LOOKUPS_FAILING, REPORTS_FAILING};
use std::cmp::Reverse;
use std::time::Duration;

/// A disk is slow if its recent log writes take at least this long.
const SLOW_WRITE: Duration = Duration::from_millis(200);
/// A disk is stalled if a log write has been pending for this long.
const STALLED_WRITE: Duration = Duration::from_secs(1);
/// A member is behind if its index is at least this stale.
pub const BEHIND_MS: u64 = 5_000;
/// The fix of a finding that has no advice beyond its problem. Protobuf and JSON both carry it as an empty string.
pub(crate) const NO_FIX: &str = "";
/// The findings that describe only an effect, whose cause may be another finding.
const SYMPTOMS: [Code; 5] = [LOOKUPS_FAILING, REPORTS_FAILING, CALLS_FAILING, codes::NAMES_UNKNOWN, codes::HITS_MISSED];

/// Returns the findings of the queried node and of `list`, the most important first: the causes of an outage, and then
/// all others by severity. Among findings of equal severity, those of the cluster come first, and symptoms last.
pub fn all(status: &StatusResponse, list: &ListMembersResponse) -> Vec<Finding> {
    let mut findings = of_cluster(status, list);
    findings.extend(of_members(status, list));
    // Any other finding may be the reason why no engine reports, and must not be outranked by its consequence.
    if findings.is_empty()
        && let Some(engines @ EngineCounts { total: 0, without_events: 0, .. }) = &status.engines
    {
        findings.push(no_engines(list, engines));
    }
    findings.sort_by_key(|finding| {
        let is_cause = !SYMPTOMS.contains(&finding.code);
        let causes_outage = is_cause && finding.severity >= Severity::NotReady;
        Reverse((causes_outage, finding.severity, is_cause))
    });
    findings
}

/// Returns the findings in the statuses of the members, each once and with the members that report it.
fn of_members(status: &StatusResponse, list: &ListMembersResponse) -> Vec<Finding> {
    if list.members.len() <= 1 {
        return status.findings.iter().cloned().map(Finding::from).collect();
    }
    let of_peers = list.members.iter().map(|member| (&member.name, &member.findings));
    let mut merged: Vec<Finding> = Vec::new();
    for (name, findings) in std::iter::once((&status.node_name, &status.findings)).chain(of_peers) {
        for finding in findings.iter().cloned().map(Finding::from) {
            match merged.iter_mut().find(|known| is_same_problem(known, &finding) && !known.nodes.contains(name)) {
                Some(known) => {
                    known.severity = known.severity.max(finding.severity);
                    known.nodes.push(name.clone());
                    known.nodes.sort();
                }
                None => merged.push(Finding { nodes: vec![name.clone()], ..finding }),
            }
        }
    }
    merged
}

/// True if two findings differ at most in their numbers, which each node measures by itself.
fn is_same_problem(a: &Finding, b: &Finding) -> bool {
    let is_text = |word: &&str| word.trim_matches(['(', ')', '%', ',', ':', ';']).parse::<f64>().is_err();
    a.code == b.code && a.problem.split(' ').filter(is_text).eq(b.problem.split(' ').filter(is_text))
}

/// Returns the findings about the quorum and the members, causes before their effects. While writes are down, the only
/// findings are the outage and the links and disks that may cause it.
pub fn of_cluster(status: &StatusResponse, list: &ListMembersResponse) -> Vec<Finding> {
    let voters = Voters::of(list);
    let mut findings = Vec::from_iter(list.members.iter().filter_map(cut_links));
    findings.extend(list.members.iter().filter_map(slow_disk));
    if let Some(outage) = outage(status, list, &voters) {
        findings.insert(0, outage);
    } else {
        findings.extend(missing_voters(&voters, list));
        findings.extend(list.members.iter().filter_map(member_behind));
        let unready = list.members.iter().filter(|member| member.ready == Some(false));
        findings.extend(unready.map(|member| unready_member(status, member)));
        findings.extend(list.members.iter().filter_map(|member| disk_problem(status, member)));
        findings.extend(unknown_findings(status, list));
    }
    findings.into_iter().map(Finding::public).collect()
}

/// Describes a cluster that has a leader: `3 of 3 voters answer, n0 leads`.
pub fn describe_quorum(list: &ListMembersResponse) -> String {
    let leader = list.members.iter().find(|member| Some(member.node_id) == list.leader);
    let leader = leader.map_or("unknown", |leader| &leader.name);
    format!("{}, {leader} leads", Voters::of(list).describe())
}

/// The voters of a cluster, by whether they answer.
struct Voters<'a> {
    answering: Vec<&'a MemberStatus>,
    missing: Vec<&'a MemberStatus>,
}

impl<'a> Voters<'a> {
    fn of(list: &'a ListMembersResponse) -> Self {
        let voters = list.members.iter().filter(|member| member.voter);
        // `ready` comes from the member itself, so it is present only if the member has answered.
        let (answering, missing) = voters.partition(|voter| voter.ready.is_some());
        Self { answering, missing }
    }

    fn total(&self) -> usize {
        self.answering.len() + self.missing.len()
    }

    fn quorum(&self) -> usize {
        self.total() / 2 + 1
    }

    fn first_wrong_disk(&self) -> Option<String> {
        self.missing.iter().copied().find_map(wrong_disk)
    }

    fn describe(&self) -> String {
        let verb = if self.answering.len() == 1 { "answers" } else { "answer" };
        format!("{} of {} voters {verb}", self.answering.len(), self.total())
    }
}

/// Returns the reason why the cluster accepts no writes.
fn outage(status: &StatusResponse, list: &ListMembersResponse, voters: &Voters<'_>) -> Option<Finding> {
    // A node lists no members if Raft has stopped because of its disk.
    if let Some(problem) = own_disk_problem(status)
        && status.members.is_empty()
        && voters.total() <= 1
    {
        return Some(Finding::new(Severity::WritesDown, codes::DISK_FAILED, problem, NO_FIX));
    }
    if voters.total() == 0 {
        let problem = format!("{} takes part in no cluster: {}", status.node_name, status.unready_reason);
        return Some(Finding::new(Severity::NotReady, codes::NO_CLUSTER, problem, NO_FIX));
    }
    if voters.answering.len() < voters.quorum() {
        return Some(no_quorum(voters, list));
    }
    let low_on_space: Vec<&MemberStatus> =
        voters.answering.iter().copied().filter(|voter| voter.low_disk_space).collect();
    if voters.answering.len() - low_on_space.len() < voters.quorum() {
        let problem = match low_on_space.as_slice() {
            [voter] => format!("the disk of {} is low on space", voter.name),
            _ => format!("the disks of {} are low on space", join_names(&low_on_space)),
        };
        let fix = "free disk space on these nodes, or enlarge their volumes";
        return Some(Finding::new(Severity::WritesDown, codes::DISKS_FULL, problem, fix));
    }
    // The leader that the node knows may have stopped just now.
    let is_leader_missing = voters.missing.iter().any(|voter| Some(voter.node_id) == list.leader);
    if list.leader.is_none() || is_leader_missing {
        let problem = format!("no leader, although {}", voters.describe());
        let fix = "if this lasts more than a few seconds, check that the nodes can reach each other's node ports";
        return Some(Finding::new(Severity::WritesDown, codes::NO_LEADER, problem, fix));
    }
    None
}

/// What is known about the process of a missing voter.
#[derive(PartialEq)]
enum ProcessState {
    Stopped,
    Running,
    Unknown,
}

fn process_state(voter: &MemberStatus, list: &ListMembersResponse) -> ProcessState {
    // `cannot_call` lists only peers that are known to run.
    if list.members.iter().any(|other| other.cannot_call.contains(&voter.name)) {
        return ProcessState::Running;
    }
    // `unreachable` means that the voter neither answers nor refuses connections.
    let refuses_connections = !voter.unreachable;
    if refuses_connections {
        return ProcessState::Stopped;
    }
    // A voter with a known staleness has answered the queried node, though not the leader.
    if voter.stale_ms.is_some() { ProcessState::Running } else { ProcessState::Unknown }
}

/// Says how to make `needed` of the missing voters answer.
fn fix_for_missing(missing: &[&MemberStatus], needed: usize, list: &ListMembersResponse) -> String {
    let voters_in = |states: &[ProcessState]| -> Vec<_> {
        missing.iter().copied().filter(|voter| states.contains(&process_state(voter, list))).collect()
    };
    let stopped = voters_in(&[ProcessState::Stopped]);
    let unknown = voters_in(&[ProcessState::Unknown]);
    let maybe_running = voters_in(&[ProcessState::Running, ProcessState::Unknown]);
    let mut steps = Vec::new();
    if !stopped.is_empty() {
        steps.push(format!("start {}", join_alternatives(&stopped, needed)));
    }
    if !unknown.is_empty() {
        let verb = if unknown.len() == 1 { "runs" } else { "run" };
        steps.push(format!("check that {} {verb}", join_names(&unknown)));
    }
    if !maybe_running.is_empty() {
        steps.push(format!("check the network from {} to {}", list.seen_by, join_names(&maybe_running)));
    }
    steps.join(", and ")
}

/// Says why the node at a member's address lacks the member's data directory, such as `n2 runs with an empty disk`.
fn wrong_disk(member: &MemberStatus) -> Option<String> {
    (!member.wrong_disk.is_empty()).then(|| format!("{} {}", member.name, member.wrong_disk))
}

fn no_quorum(voters: &Voters<'_>, list: &ListMembersResponse) -> Finding {
    let finding = |problem: String, fix: &str| Finding::new(Severity::WritesDown, codes::NO_QUORUM, problem, fix);
    let (intact, with_wrong_disk): (Vec<&MemberStatus>, Vec<_>) =
        voters.missing.iter().partition(|voter| wrong_disk(voter).is_none());
    let needed = voters.quorum() - voters.answering.len();
    if let Some(cause) = voters.first_wrong_disk()
        && intact.len() < needed
    {
        let problem = format!("{}, and {cause}", voters.describe());
        let fix = format!(
            "start {} with their original data directories; if these are lost or damaged, run \
             `prefixd ctl recover --yes` on a surviving node",
            join_names(&with_wrong_disk)
        );
        return finding(problem, &fix);
    }
    finding(voters.describe(), &fix_for_missing(&intact, needed, list))
}

fn missing_voters(voters: &Voters<'_>, list: &ListMembersResponse) -> Option<Finding> {
    if voters.missing.is_empty() {
        return None;
    }
    let has_margin = voters.answering.len() > voters.quorum();
    let consequence = if has_margin { "writes continue" } else { "writes stop if another voter fails" };
    let problem = format!("{}, {consequence}", voters.describe());
    let fix = match voters.first_wrong_disk() {
        Some(cause) => format!("{cause}: its log says whether it can join"),
        None => fix_for_missing(&voters.missing, voters.missing.len(), list),
    };
    Some(Finding::new(Severity::Degraded, codes::VOTER_MISSING, problem, fix))
}

fn unknown_findings(status: &StatusResponse, list: &ListMembersResponse) -> Option<Finding> {
    // A missing voter has its own finding.
    let is_unknown = |member: &&MemberStatus| member.findings_unknown || (!member.voter && member.ready.is_none());
    let unknown: Vec<&MemberStatus> = list.members.iter().filter(is_unknown).collect();
    let fix = format!(
        "run `prefixd ctl --admin {} status`; start or remove a node that is down",
        shell_word(&unknown.first()?.node_addr)
    );
    let problem = format!("{} can't read the findings of {}", status.node_name, join_names(&unknown));
    Some(Finding::new(Severity::Degraded, codes::FINDINGS_UNKNOWN, problem, fix))
}

fn cut_links(member: &MemberStatus) -> Option<Finding> {
    if member.cannot_call.is_empty() {
        return None;
    }
    let name = &member.name;
    let peers = member.cannot_call.join(" or ");
    let verb = if member.cannot_call.len() == 1 { "is" } else { "are" };
    let problem = format!("{name} can't call {peers}, which {verb} running");
    let fix = format!("check the firewall, the network policy and the address with which {name} reaches {peers}");
    Some(Finding::new(Severity::Degraded, codes::LINK_CUT, problem, fix))
}

fn is_disk_stalled(member: &MemberStatus) -> bool {
    Duration::from_micros(member.write_pending_us) >= STALLED_WRITE
}

fn slow_disk(member: &MemberStatus) -> Option<Finding> {
    let name = &member.name;
    let write_time = Duration::from_micros(member.write_time_us);
    let problem = if is_disk_stalled(member) {
        let seconds = Duration::from_micros(member.write_pending_us).as_secs_f64();
        format!("the disk of {name} is stalled: a write of the log has taken {seconds:.1} s so far")
    } else if write_time >= SLOW_WRITE {
        format!("the disk of {name} is slow: a write of the log takes {} ms", write_time.as_millis())
    } else {
        return None;
    };
    let fix = "check the volume and what else uses it, or move the node to a faster disk";
    Some(Finding::new(Severity::Degraded, codes::SLOW_DISK, problem, fix))
}

fn member_behind(member: &MemberStatus) -> Option<Finding> {
    let name = &member.name;
    let problem = match member.stale_ms? {
        ..BEHIND_MS => return None,
        UNKNOWN_STALE_MS.. => format!("{name} has not caught up with the leader since it started"),
        stale_ms => format!("{name} is up to {} s behind the leader", stale_ms / 1_000),
    };
    let fix = "if it doesn't catch up, check its CPU, its disk and its link to the leader";
    Some(Finding::new(Severity::Degraded, codes::NODE_BEHIND, problem, fix))
}

fn unready_member(status: &StatusResponse, member: &MemberStatus) -> Finding {
    let finding = |problem: String, fix: &str| Finding::new(Severity::Degraded, codes::NODE_NOT_READY, problem, fix);
    let name = &member.name;
    if member.node_id == status.node_id {
        let problem = format!("{name} is not ready: {}", status.unready_reason);
        return finding(problem, NO_FIX);
    }
    let fix = format!("run `prefixd ctl --admin {} status` for the reason", shell_word(&member.node_addr));
    finding(format!("{name} is not ready"), &fix)
}

fn disk_problem(status: &StatusResponse, member: &MemberStatus) -> Option<Finding> {
    let finding = |problem: String, fix: &str| Finding::new(Severity::Degraded, codes::DISK_PROBLEM, problem, fix);
    // A stall has its own finding.
    if member.node_id == status.node_id
        && !is_disk_stalled(member)
        && let Some(problem) = own_disk_problem(status)
    {
        return Some(finding(problem, NO_FIX));
    }
    if member.voter && member.low_disk_space {
        let problem = format!("{} answers lookups, but its disk is low on space", member.name);
        return Some(finding(problem, "free disk space on that node"));
    }
    None
}

/// Describes the disk problem of the queried node, if it keeps serving despite one.
fn own_disk_problem(status: &StatusResponse) -> Option<String> {
    let problem = status.disk_problem()?;
    Some(format!("{} is ready, but {problem}", status.node_name))
}

fn no_engines(list: &ListMembersResponse, engines: &EngineCounts) -> Finding {
    let problem = format!("{}, but no engine is known", describe_quorum(list));
    let fix = match engines.how_to_connect.as_str() {
        "" => "connect an engine, for example with `prefixd sidecar`",
        advice => advice,
    };
    Finding::new(Severity::NoHints, codes::NO_ENGINES, problem, fix).public()
}

fn names<'a>(members: &[&'a MemberStatus]) -> Vec<&'a str> {
    members.iter().map(|member| member.name.as_str()).collect()
}

/// Names members: `n0, n1 and n2`.
fn join_names(members: &[&MemberStatus]) -> String {
    match names(members).as_slice() {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        at_most_one => at_most_one.concat(),
    }
}

/// Names members of which `count` are needed: `n1 or n2`, or `2 of n1, n2, n3`.
fn join_alternatives(members: &[&MemberStatus], count: usize) -> String {
    match count {
        _ if count >= members.len() => join_names(members),
        1 => names(members).join(" or "),
        _ => format!("{count} of {}", names(members).join(", ")),
    }
}
