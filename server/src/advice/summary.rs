//! Status summary of a cluster: whether it works, else the worst problem and the next step. `prefixd ctl status`,
//! `prefixd top`, the doctor and the pages of the HTTP ports all give it.

use prefixd_proto::admin::{EngineCounts, ListMembersResponse, MemberStatus, StatusResponse};
use prefixd_routing::journal::{FAILING_PREFIX, WAITING_PREFIX};
use std::fmt;

/// Headlines of a node's warnings. These name tenants, engines, keys and user agents.
const WARNING_TITLE: &str = "Routing is degraded";
const WAITING_TITLE: &str = "Clients wait";

/// Severity of a problem.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// There is no problem.
    Ok,
    /// Everything works, but something must be fixed.
    Degraded,
    /// Lookups get no hints.
    NoHints,
    /// The node can't tell how the cluster is.
    NotReady,
    /// The cluster accepts no reports.
    WritesDown,
    /// Requests fail through no fault of their clients.
    Failing,
}

impl Level {
    /// Name in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Degraded => "degraded",
            Self::NoHints => "no_hints",
            Self::NotReady => "not_ready",
            Self::WritesDown => "writes_down",
            Self::Failing => "failing",
        }
    }

    /// Consequence for engines and gateways; empty if there is nothing to add.
    fn consequence(self) -> &'static str {
        match self {
            Self::Ok | Self::Degraded | Self::Failing => "",
            Self::NoHints => "Gateways can't route by cached prefixes.",
            Self::NotReady => "Use another node meanwhile.",
            Self::WritesDown => "Lookups are still answered, but from increasingly stale data.",
        }
    }
}

/// Status summary of a cluster. Its `Display` is the first line of `prefixd ctl status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusSummary {
    /// Severity of the problem.
    pub level: Level,
    /// Headline.
    pub title: &'static str,
    summary: String,
    next_step: String,
}

impl fmt::Display for StatusSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = self.level.as_str().to_uppercase().replace('_', " ");
        write!(f, "{level}: {}", self.summary)?;
        if self.next_step.is_empty() { Ok(()) } else { write!(f, "; {}", self.next_step) }
    }
}

impl StatusSummary {
    fn new(level: Level, title: &'static str, summary: impl Into<String>, next_step: impl Into<String>) -> Self {
        Self { level, title, summary: summary.into(), next_step: next_step.into() }
    }

    /// Status summary of a node that hasn't loaded its state.
    pub fn loading() -> Self {
        Self::new(Level::NotReady, "The node is starting", "it is loading its state", "")
    }

    /// The status summary of a cluster and its engines. `status` is that of the node that was asked.
    pub fn of(status: &StatusResponse, list: &ListMembersResponse) -> Self {
        if let Some(failure) = status.warnings.iter().find(|warning| warning.starts_with(FAILING_PREFIX)) {
            return Self::new(Level::Failing, "Clients get errors", failure, "");
        }
        let verdict = Self::of_cluster(status, list);
        let wait = status.warnings.iter().find_map(|warning| warning.strip_prefix(WAITING_PREFIX));
        if let Some(wait) = wait.filter(|_| verdict.level <= Level::Degraded) {
            return Self::new(Level::Degraded, WAITING_TITLE, wait, "");
        }
        match &status.engines {
            Some(engines) => verdict.with_engines(engines),
            None => verdict,
        }
    }

    /// The same without regard to what the engines report.
    pub fn of_cluster(status: &StatusResponse, list: &ListMembersResponse) -> Self {
        let voters: Vec<&MemberStatus> = list.members.iter().filter(|member| member.voter).collect();
        // A ready node gives a reason if its disk has a problem, and lists no members if Raft has stopped for it.
        let runs_without_disk = status.ready && !status.unready_reason.is_empty() && status.members.is_empty();
        if runs_without_disk && voters.len() <= 1 {
            let summary = format!("{} is ready, but {}", status.node_name, status.unready_reason);
            return Self::new(Level::WritesDown, "The node is running without its disk", summary, "");
        }
        if voters.is_empty() {
            let summary = format!("{} knows no members yet: {}", status.node_name, status.unready_reason);
            return Self::new(Level::NotReady, "There is no cluster yet", summary, "");
        }
        let total = voters.len();
        let silent: Vec<&str> =
            voters.iter().filter(|voter| voter.ready.is_none()).map(|voter| voter.name.as_str()).collect();
        let answering = total - silent.len();
        let quorum = total / 2 + 1;
        let missing = quorum.saturating_sub(answering);
        let answers = format!("{answering} of {total} voters {}", if answering == 1 { "answers" } else { "answer" });
        if missing > 0 {
            let title = "Too few nodes are reachable to accept reports";
            let wrong: Vec<&MemberStatus> =
                voters.iter().copied().filter(|voter| voter.ready.is_none() && !voter.wrong_disk.is_empty()).collect();
            let Some(first) = wrong.first().filter(|_| total - wrong.len() < quorum) else {
                let stopped: Vec<&str> =
                    silent.iter().copied().filter(|name| wrong.iter().all(|voter| voter.name != *name)).collect();
                return Self::new(Level::WritesDown, title, answers, format!("start {}", any_of(&stopped, missing)));
            };
            let names: Vec<&str> = wrong.iter().map(|voter| voter.name.as_str()).collect();
            let summary = format!("{answers}, and {} {}", first.name, first.wrong_disk);
            let next_step = format!(
                "start {} with their original data directories; if the directories are lost, stop all nodes and run \
                 `prefixd recover --data-dir DIR --lost {}` on a surviving node",
                all_of(&names),
                names.join(",")
            );
            return Self::new(Level::WritesDown, title, summary, next_step);
        }
        let low: Vec<&str> =
            voters.iter().filter(|voter| voter.low_disk_space).map(|voter| voter.name.as_str()).collect();
        if answering - low.len() < quorum {
            let disks = if low.len() == 1 { "disk" } else { "disks" };
            let verb = if low.len() == 1 { "is" } else { "are" };
            let summary = format!("the {disks} of {} {verb} low on space", all_of(&low));
            let title = "Too few nodes have enough disk space to accept reports";
            return Self::new(
                Level::WritesDown,
                title,
                summary,
                "free disk space on these nodes, or enlarge their volumes",
            );
        }
        // The leader that the node knows may have stopped just now.
        let is_silent = |id: u64| voters.iter().any(|voter| voter.node_id == id && voter.ready.is_none());
        let Some(leader) = list.leader.filter(|leader| !is_silent(*leader)) else {
            return Self::new(
                Level::WritesDown,
                "Without a leader, the cluster accepts no reports",
                format!("no leader, although {answers}"),
                "if this lasts more than a few seconds, check that the nodes can reach each other's node ports",
            );
        };
        if !silent.is_empty() {
            let consequence =
                if answering == total / 2 + 1 { "writes stop if another voter fails" } else { "writes continue" };
            let next_step = format!("start {}", all_of(&silent));
            return Self::new(Level::Degraded, "A node is missing", format!("{answers}, {consequence}"), next_step);
        }
        let degraded = |title, summary, next_step| Self::new(Level::Degraded, title, summary, next_step);
        let unready: Vec<&MemberStatus> = list.members.iter().filter(|member| member.ready == Some(false)).collect();
        if let Some(member) = unready.first() {
            let (summary, next_step) = match member.node_id == status.node_id {
                true => (format!("{} is not ready: {}", member.name, status.unready_reason), String::new()),
                false => (
                    format!("{} is not ready", member.name),
                    format!("run `prefixd ctl --admin {} status` for the reason", member.node_addr),
                ),
            };
            return degraded("A node is not ready", summary, next_step);
        }
        // A ready node gives a reason if its disk has a problem.
        if status.ready && !status.unready_reason.is_empty() {
            let summary = format!("{} is ready, but {}", status.node_name, status.unready_reason);
            return degraded("A node has a problem with its disk", summary, String::new());
        }
        if let Some(name) = low.first() {
            let summary = format!("{name} answers lookups, but its disk is low on space");
            return degraded("A node has a problem with its disk", summary, "free disk space on that node".into());
        }
        if let Some(warning) = status.warnings.first() {
            return degraded(WARNING_TITLE, warning.clone(), String::new());
        }
        let leader = list.members.iter().find(|member| member.node_id == leader);
        let leader = leader.map_or("unknown", |leader| &leader.name);
        Self::new(Level::Ok, "Healthy", format!("{answers}, {leader} leads"), "")
    }

    /// Returns the worse of this status summary and the problems of the engines.
    fn with_engines(self, engines: &EngineCounts) -> Self {
        let EngineCounts { total, without_events, silent, leaving, conflicting, .. } = *engines;
        let reporting = total.saturating_sub(silent + leaving);
        // Without reports, the reason why there are none comes first.
        let found = if self.level == Level::Degraded && total == 0 {
            return self;
        } else if total == 0 && without_events > 0 {
            if self.level != Level::Ok {
                return self;
            }
            let summary = format!("{}, and engines are chosen by conversation and load", self.summary);
            return Self { summary, ..self };
        } else if total == 0 {
            let next_step = "list an engine in --engines, or connect it with `prefixd sidecar`";
            let summary = format!("{}, but no engine is known", self.summary);
            Self::new(Level::NoHints, "No engine has reported its cache yet", summary, next_step)
        } else if leaving == total {
            let summary = format!("all {total} engines have shut down");
            Self::new(Level::NoHints, "All engines have stopped", summary, "start the engines and their sidecars")
        } else if reporting == 0 {
            let summary = format!("the last reports of all {total} engines are too old");
            Self::new(
                Level::NoHints,
                "All engines have stopped reporting",
                summary,
                "check the engines and their sidecars",
            )
        } else if silent > 0 {
            let summary = format!("{silent} of {total} engines are silent, so routing ignores their caches");
            Self::new(
                Level::Degraded,
                "Some engines are not reporting",
                summary,
                "check these engines and their sidecars",
            )
        } else if conflicting > 0 {
            let summary = format!("lookups can't match {conflicting} of {total} engines");
            let next_step = "run `prefixd ctl replicas` for the reason";
            Self::new(Level::Degraded, "Some engines have conflicting settings", summary, next_step)
        } else {
            let verb = if reporting == 1 { "engine reports" } else { "engines report" };
            return match self.level {
                Level::Ok => Self { summary: format!("{}, {reporting} {verb}", self.summary), ..self },
                _ => self,
            };
        };
        if found.level > self.level { found } else { self }
    }

    /// The problem and what it means, in whole sentences.
    pub fn explanation(&self) -> String {
        format!("{} {}", sentence(&self.summary), self.level.consequence()).trim_end().to_owned()
    }

    /// The explanation for callers without a token.
    pub fn public_explanation(&self) -> String {
        if [WARNING_TITLE, WAITING_TITLE].contains(&self.title) || self.level == Level::Failing {
            "See the overview page on the internal port for details.".to_owned()
        } else {
            self.explanation()
        }
    }

    /// Advice as a sentence; empty if there is nothing to do.
    pub fn next_step(&self) -> String {
        sentence(&self.next_step)
    }
}

/// Adds a full stop, and begins with a capital letter unless the first word is a name with a digit.
fn sentence(text: &str) -> String {
    let is_name = text.split(' ').next().is_some_and(|word| word.contains(|c: char| c.is_ascii_digit()));
    match text.chars().next() {
        Some(first) if !is_name => format!("{}{}.", first.to_uppercase(), &text[first.len_utf8()..]),
        Some(_) => format!("{text}."),
        None => String::new(),
    }
}

/// Names nodes: `n0, n1 and n2`.
fn all_of(names: &[&str]) -> String {
    match names {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

/// Names nodes of which `count` are needed.
fn any_of(names: &[&str], count: usize) -> String {
    match count {
        _ if count >= names.len() => all_of(names),
        1 => names.join(" or "),
        _ => format!("{count} of {}", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `n0+` is a ready voter, `n0-` an unready one, `n0!` one that doesn't answer, `n0x!` one whose disk was replaced, `n0f+` one whose
    /// disk is full, `n0?+` a ready learner. The first is asked.
    fn list(leader: Option<u64>, members: &str) -> ListMembersResponse {
        let member = |(word, node_id): (&str, u64)| MemberStatus {
            node_id,
            name: word[..2].into(),
            node_addr: format!("{}:9091", &word[..2]),
            voter: !word.contains('?'),
            ready: if word.ends_with('!') { None } else { Some(word.ends_with('+')) },
            low_disk_space: word.contains('f'),
            wrong_disk: if word.contains('x') { "runs with an empty disk".into() } else { String::new() },
            ..Default::default()
        };
        let members = members.split_whitespace().zip(0..).map(member).collect();
        ListMembersResponse { members, leader, ..Default::default() }
    }

    #[test]
    fn names_the_problem_and_the_next_step() {
        let status =
            StatusResponse { node_name: "n0".into(), unready_reason: "catching up".into(), ..Default::default() };
        for (leader, members, expected) in [
            (Some(1), "n0+ n1+ n2+", "OK: 3 of 3 voters answer, n1 leads"),
            (Some(0), "n0+", "OK: 1 of 1 voters answers, n0 leads"),
            (Some(0), "n0+ n1+ n2!", "DEGRADED: 2 of 3 voters answer, writes stop if another voter fails; start n2"),
            (Some(0), "n0+ n1+ n2+ n3+ n4!", "DEGRADED: 4 of 5 voters answer, writes continue; start n4"),
            (
                Some(0),
                "n0+ n1- n2+",
                "DEGRADED: n1 is not ready; run `prefixd ctl --admin n1:9091 status` for the reason",
            ),
            (Some(1), "n0- n1+ n2+", "DEGRADED: n0 is not ready: catching up"),
            (Some(0), "n0+ n1! n2!", "WRITES DOWN: 1 of 3 voters answers; start n1 or n2"),
            (None, "n0+ n1! n2!", "WRITES DOWN: 1 of 3 voters answers; start n1 or n2"),
            (None, "n0+ n1!", "WRITES DOWN: 1 of 2 voters answers; start n1"),
            (None, "n0+ n1! n2! n3! n4!", "WRITES DOWN: 1 of 5 voters answers; start 2 of n1, n2, n3, n4"),
            (None, "n0?+ n1! n2!", "WRITES DOWN: 0 of 2 voters answer; start n1 and n2"),
            (None, "", "NOT READY: n0 knows no members yet: catching up"),
            (
                None,
                "n0+ n1x! n2x!",
                "WRITES DOWN: 1 of 3 voters answers, and n1 runs with an empty disk; start n1 and n2 with their original data \
                 directories; if the directories are lost, stop all nodes and run `prefixd recover --data-dir DIR \
                 --lost n1,n2` on a surviving node",
            ),
            (None, "n0+ n1x! n2!", "WRITES DOWN: 1 of 3 voters answers; start n2"),
            (
                Some(0),
                "n0+ n1f+ n2f+",
                "WRITES DOWN: the disks of n1 and n2 are low on space; free disk space on these nodes, or enlarge their volumes",
            ),
            (
                None,
                "n0f+ n1f+ n2+",
                "WRITES DOWN: the disks of n0 and n1 are low on space; free disk space on these nodes, or enlarge their volumes",
            ),
            (
                None,
                "n0f+ n1f+ n2f+",
                "WRITES DOWN: the disks of n0, n1 and n2 are low on space; free disk space on these nodes, or enlarge their volumes",
            ),
            (
                Some(0),
                "n0+ n1+ n2f+",
                "DEGRADED: n2 answers lookups, but its disk is low on space; free disk space on that node",
            ),
        ] {
            assert_eq!(StatusSummary::of_cluster(&status, &list(leader, members)).to_string(), expected, "{members}");
        }
        let full_disk = StatusResponse {
            node_name: "n0".into(),
            ready: true,
            unready_reason: "the disk is full".into(),
            ..Default::default()
        };
        let verdict = StatusSummary::of_cluster(&full_disk, &list(Some(1), "n0+ n1+ n2+"));
        assert_eq!(verdict.to_string(), "DEGRADED: n0 is ready, but the disk is full");
        for leader in [None, Some(2)] {
            let verdict = StatusSummary::of_cluster(&status, &list(leader, "n0+ n1+ n2!")).to_string();
            assert!(verdict.starts_with("WRITES DOWN: no leader, although 2 of 3"), "{verdict}");
        }
    }

    #[test]
    fn failures_of_clients_come_first_and_are_not_explained_in_public() {
        let warnings = vec!["another warning".to_owned(), format!("{FAILING_PREFIX}private")];
        let verdict = StatusSummary::of(&StatusResponse { warnings, ..Default::default() }, &list(None, "n0+ n1! n2!"));
        assert_eq!(verdict.to_string(), "FAILING: requests fail: private");
        assert!(!verdict.public_explanation().contains("private"));
    }

    #[test]
    fn the_worst_problem_wins() {
        let counts = |total, silent, leaving, conflicting| EngineCounts {
            events_off: 0,
            total,
            silent,
            leaving,
            conflicting,
            without_events: 0,
        };
        for (members, engines, title, explanation) in [
            ("n0+ n1+ n2+", counts(9, 0, 1, 0), "Healthy", "3 of 3 voters answer, n0 leads, 8 engines report."),
            (
                "n0+",
                counts(0, 0, 0, 0),
                "No engine has reported its cache yet",
                "1 of 1 voters answers, n0 leads, but no engine is known. Gateways can't route by cached prefixes.",
            ),
            (
                "n0+ n1!",
                counts(0, 0, 0, 0),
                "Too few nodes are reachable to accept reports",
                "1 of 2 voters answers. Lookups are still answered, but from increasingly stale data.",
            ),
            (
                "n0+ n1+ n2!",
                counts(2, 2, 0, 0),
                "All engines have stopped reporting",
                "The last reports of all 2 engines are too old. Gateways can't route by cached prefixes.",
            ),
            (
                "n0+ n1+ n2!",
                counts(2, 1, 0, 0),
                "A node is missing",
                "2 of 3 voters answer, writes stop if another voter fails.",
            ),
            (
                "n0+",
                counts(3, 0, 0, 1),
                "Some engines have conflicting settings",
                "Lookups can't match 1 of 3 engines.",
            ),
        ] {
            let verdict =
                StatusSummary::of_cluster(&StatusResponse::default(), &list(Some(0), members)).with_engines(&engines);
            assert_eq!((verdict.title, verdict.explanation().as_str()), (title, explanation));
        }
    }
}
