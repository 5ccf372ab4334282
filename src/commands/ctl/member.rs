//! `prefixd ctl member` and `prefixd ctl transfer-leader`. Any node can be asked: it forwards changes to the leader, which
//! checks them.

use crate::commands::ctl::{Args, format};
use crate::table::{self, known};
use anyhow::Result;
use clap::Subcommand;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{
    AddMemberRequest, ChangeResponse, ListMembersRequest, ListMembersResponse, MemberStatus, PromoteMemberRequest,
    RemoveMemberRequest, TransferLeaderRequest, UpdateMemberRequest,
};
use prefixd_proto::json::hex;
use prefixd_server::advice::summary::StatusSummary;
use prefixd_server::config::parse;
use prefixd_server::http::overview::member_role;
use serde_json::{Value, json};
use std::process::ExitCode;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Subcommands of `prefixd ctl member`.
#[derive(Debug, Subcommand)]
pub(super) enum MemberCommand {
    /// List all members with their role, replication lag and last contact with the leader
    List,
    /// Add a running node that has an empty data directory
    ///
    /// The node joins as a learner and becomes a voter once it has caught up.
    Add {
        /// Name of the node (its --node-name)
        #[arg(value_parser = parse::argument(parse::member_name))]
        name: String,
        /// Address at which the other members reach the node port
        #[arg(value_name = "HOST:PORT", value_parser = parse::argument(parse::host_port))]
        node_addr: String,
    },
    /// Remove a member permanently
    ///
    /// The command fails if the member is the last voter, or if the remaining members would have no quorum.
    Remove {
        /// Name of the member, or its id as shown by `list`
        #[arg(value_parser = parse::argument(parse::member_name))]
        member: String,
        /// Succeed even if the member does not exist
        #[arg(long)]
        if_exists: bool,
    },
    /// Promote a learner to a voter
    ///
    /// The command fails if the learner lags too far behind the leader.
    Promote {
        /// Name of the member, or its id as shown by `list`
        #[arg(value_parser = parse::argument(parse::member_name))]
        member: String,
    },
    /// Change the address of a member
    ///
    /// This is necessary only if the new address is missing from the other members' --peers. The member must already be
    /// running at the new address.
    Update {
        /// Name of the member, or its id as shown by `list`
        #[arg(value_parser = parse::argument(parse::member_name))]
        member: String,
        /// New address at which the other members reach the node port
        #[arg(value_name = "HOST:PORT", value_parser = parse::argument(parse::host_port))]
        node_addr: String,
    },
}

/// Runs a subcommand of `prefixd ctl member` and prints the response.
pub(super) async fn run(args: &Args, command: &MemberCommand, mut node: AdminClient<Channel>) -> Result<ExitCode> {
    match command {
        MemberCommand::List => {
            let list = node.list_members(ListMembersRequest { forwarded: false }).await?.into_inner();
            args.print(&list_text(&list), &list_json(&list, None));
            Ok(ExitCode::SUCCESS)
        }
        MemberCommand::Add { name, node_addr } => {
            let request = AddMemberRequest { name: name.clone(), node_addr: node_addr.clone(), forwarded: false };
            print_change(args, node.add_member(args.request(request)).await)
        }
        MemberCommand::Remove { member, if_exists } => {
            let request = RemoveMemberRequest { member: member.clone(), forwarded: false };
            let response = node.remove_member(args.request(request)).await;
            print_change(args, if *if_exists { accept_not_found(response) } else { response })
        }
        MemberCommand::Promote { member } => {
            let request = PromoteMemberRequest { member: member.clone(), forwarded: false };
            print_change(args, node.promote_member(args.request(request)).await)
        }
        MemberCommand::Update { member, node_addr } => {
            let request =
                UpdateMemberRequest { member: member.clone(), node_addr: node_addr.clone(), forwarded: false };
            print_change(args, node.update_member(args.request(request)).await)
        }
    }
}

/// Transfers leadership and prints the response.
pub(super) async fn transfer_leader(args: &Args, to: Option<&str>, mut node: AdminClient<Channel>) -> Result<ExitCode> {
    let request = TransferLeaderRequest { to: to.unwrap_or_default().to_owned(), forwarded: false };
    print_change(args, node.transfer_leader(args.request(request)).await)
}

/// Turns the error "no such member" into a success that changed nothing.
fn accept_not_found(response: Result<Response<ChangeResponse>, Status>) -> Result<Response<ChangeResponse>, Status> {
    match response {
        Err(status) if status.code() == Code::NotFound => {
            let message = format!("nothing to do: {}", status.message());
            Ok(Response::new(ChangeResponse { message, ..ChangeResponse::default() }))
        }
        other => other,
    }
}

fn print_change(args: &Args, response: Result<Response<ChangeResponse>, Status>) -> Result<ExitCode> {
    let response = response?.into_inner();
    args.print(&response.message, &change_json(&response));
    Ok(ExitCode::SUCCESS)
}

fn change_json(response: &ChangeResponse) -> Value {
    json!({
        "changed": response.changed, "message": response.message, "leader": response.leader.map(format::id),
        "members": format::members_json(&response.members),
    })
}

/// Formats the members as JSON, with the status summary of `ctl status`.
pub(super) fn list_json(list: &ListMembersResponse, verdict: Option<&StatusSummary>) -> Value {
    json!({
        "verdict": verdict.map(StatusSummary::to_string), "findings": verdict.map(StatusSummary::findings),
        "cluster_id": hex(&list.cluster_id), "feature_level": list.feature_level, "term": list.term,
        "leader": list.leader.map(format::id), "seen_by": list.seen_by, "from_leader": list.from_leader,
        "members": format::members_json(&list.members),
    })
}

/// Formats the members as a table.
pub(super) fn list_text(list: &ListMembersResponse) -> String {
    let header = ["name", "id", "address", "role", "lag", "last contact", "ready", "max feature level", "release"];
    let mut rows = vec![header.map(str::to_owned)];
    rows.extend(list.members.iter().map(|member| row(list, member)));
    let mut text = table::render(&rows);
    if !list.from_leader {
        text.push_str(&format!(
            "no leader reached: showing {}'s own view, without lag and last contact\n",
            list.seen_by
        ));
    }
    text.trim_end().to_owned()
}

fn row(list: &ListMembersResponse, member: &MemberStatus) -> [String; 9] {
    let unknown = || "-".to_owned();
    let last_contact = match member.heard_ms {
        None if list.from_leader => "never".to_owned(),
        None => unknown(),
        Some(ms) if ms < 10_000 => format!("{ms} ms ago"),
        Some(ms) => format!("{} s ago", ms / 1_000),
    };
    [
        member.name.clone(),
        format::id(member.node_id),
        member.node_addr.clone(),
        member_role(member, list.leader).to_owned(),
        known(member.lag),
        last_contact,
        match member.ready {
            Some(true) if member.low_disk_space => "yes, low disk space".into(),
            Some(false) if member.low_disk_space => "no, low disk space".into(),
            Some(true) => "yes".into(),
            Some(false) => "no".into(),
            None if !member.wrong_disk.is_empty() => "wrong disk".into(),
            None => "no response".into(),
        },
        known(member.feature_max),
        if member.release.is_empty() { unknown() } else { member.release.clone() },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> ListMembersResponse {
        let member = |name: &str, node_id, voter, heard_ms| MemberStatus {
            node_id,
            name: name.into(),
            node_addr: format!("{name}:9091"),
            voter,
            lag: Some(node_id),
            heard_ms,
            ready: heard_ms.map(|_| true),
            release: heard_ms.map_or_else(String::new, |_| "0.1.0".into()),
            feature_max: heard_ms.map(|_| 1),
            ..MemberStatus::default()
        };
        ListMembersResponse {
            members: vec![
                member("n0", 7, true, Some(0)),
                member("n1", 8, true, None),
                member("n2", 9, false, Some(12_345)),
            ],
            leader: Some(7),
            cluster_id: vec![0xab; 16],
            seen_by: "n0".into(),
            from_leader: true,
            feature_level: 1,
            ..Default::default()
        }
    }

    #[test]
    fn list_shows_role_lag_and_last_contact() {
        let text = list_text(&sample());
        let rows: Vec<Vec<&str>> =
            text.lines().map(|line| line.split("  ").map(str::trim).filter(|c| !c.is_empty()).collect()).collect();
        assert_eq!(rows[0][3..6], ["role", "lag", "last contact"]);
        assert_eq!(rows[1], ["n0", "0000000000000007", "n0:9091", "leader", "7", "0 ms ago", "yes", "1", "0.1.0"]);
        assert_eq!(rows[2], ["n1", "0000000000000008", "n1:9091", "voter", "8", "never", "no response", "-", "-"]);
        assert_eq!(rows[3][3..6], ["learner", "9", "12 s ago"]);
        let without_leader = ListMembersResponse { from_leader: false, ..sample() };
        assert!(list_text(&without_leader).ends_with("showing n0's own view, without lag and last contact"));
    }

    #[test]
    fn json_has_ids_as_strings_and_null_for_unknown_values() {
        let value = list_json(&sample(), None);
        assert_eq!((&value["leader"], &value["from_leader"]), (&json!("0000000000000007"), &json!(true)));
        assert_eq!(value["members"][2]["node_id"], "0000000000000009");
        assert_eq!(value["members"][2]["heard_ms"], 12_345);
        assert!(value["members"][1]["ready"].is_null() && value["members"][1]["feature_max"].is_null());
        let change = ChangeResponse { message: "done".into(), changed: true, ..Default::default() };
        let value = change_json(&change);
        assert_eq!((&value["changed"], &value["message"]), (&json!(true), &json!("done")));
    }

    #[test]
    fn if_exists_accepts_only_the_error_for_an_unknown_member() {
        let accepted = accept_not_found(Err(Status::not_found("\"n9\" is not a member"))).unwrap().into_inner();
        assert_eq!((accepted.changed, &*accepted.message), (false, "nothing to do: \"n9\" is not a member"));
        let error = accept_not_found(Err(Status::failed_precondition("the last voter"))).unwrap_err();
        assert_eq!(error.code(), Code::FailedPrecondition);
    }
}
