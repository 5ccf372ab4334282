//! `prefixd sidecar --check`: the checks that are possible before a sidecar has registered its engines.

use super::engine_settings::{Inspection, inspect};
use super::report::{Outcome, Problem, Report};
use prefixd_client::{Client, Error};
use prefixd_net::BaseUrl;
use prefixd_proto::engine::FindAncestorsRequest;
use prefixd_proto::inferencecache::{GetCacheStateRequest, RegisteredReplica};
use prefixd_sidecar::EngineSettings;
use prefixd_sidecar::blocks::reported_block_tokens;
use prefixd_sidecar::reporter::Identity;
use std::process::ExitCode;
use tonic::Code;

/// The problem of an engine for which a sidecar registers no address.
pub const NO_ADDRESS: &str = "the engine is registered without an address, so the proxy and the gateways that need \
    one can't use it";
/// Its fix.
pub const NAME_THE_ADDRESS: &str = "Start the sidecar with --address and the URL that gateways can reach. A loopback \
    address in --engine is registered only with nodes on loopback.";

/// Name and result of a check.
type Check = (&'static str, Result<Outcome, Problem>);

/// Checks all engines and the cluster. The exit code is 0 if nothing is missing.
pub async fn run(engines: &[EngineSettings], client: &Client) -> ExitCode {
    let mut report = Report::text();
    let mut result = Ok(());
    for settings in engines {
        for (name, outcome) in check_engine(settings, client).await {
            result = report.add(name, outcome).and(result);
        }
    }
    report.finish(result, None)
}

async fn check_engine(settings: &EngineSettings, client: &Client) -> Vec<Check> {
    let Inspection { found, faults, .. } = match inspect(settings).await {
        Ok(inspection) => inspection,
        Err(problem) => return vec![("engine", Err(problem))],
    };
    let ranks = settings.sockets(&found);
    let Identity { tenant_id, model_id, .. } = settings.identity(&found, 0, &ranks);
    let api = &settings.api;
    let kind = found.kind.name();
    let version = &found.version;
    let adapters = &found.adapters;
    let engine = if model_id.is_empty() {
        Err(Problem::new(format!("{api}: the engine lists no model"), "Name it with --model."))
    } else {
        Ok(Outcome::Ok(format!(
            "{api} ({kind} {version}) has the model {model_id:?} and the adapters {adapters:?} for the tenant {tenant_id:?}"
        )))
    };
    let mut checks = vec![("engine", engine)];
    if faults.is_empty() {
        let sockets: Vec<&str> = ranks.values().map(|sockets| sockets.events.as_str()).collect();
        checks.push(("events", Ok(Outcome::Ok(format!("at {}, with replay", sockets.join(", "))))));
    }
    checks.extend(faults.into_iter().map(|fault| ("engine", Err(fault.problem))));
    if settings.address.is_empty() {
        checks.push(("address", Ok(Outcome::Warning(Problem::new(NO_ADDRESS, NAME_THE_ADDRESS)))));
    } else if means_own_machine(&settings.address) {
        let what =
            format!("gateways receive the address {}, which is only reachable from this machine", settings.address);
        checks.push(("address", Ok(Outcome::Warning(Problem::new(what, "Change it with --address.")))));
    }
    for rank in ranks.keys() {
        checks.push(("cluster", check_cluster(&settings.identity(&found, *rank, &ranks), client).await));
    }
    checks
}

async fn check_cluster(identity: &Identity, client: &Client) -> Result<Outcome, Problem> {
    let Identity { tenant_id, model_id, .. } = identity.clone();
    // This call needs the right to report, but changes nothing.
    let empty_search = FindAncestorsRequest { tenant_id: tenant_id.clone(), ..FindAncestorsRequest::default() };
    let node = client.find_ancestors(empty_search).await.map_err(|error| cluster_problem(&error))?.endpoint;
    let response = match client.cache_state(GetCacheStateRequest { model_id, tenant_id }).await {
        Ok(response) => response,
        Err(error) if is_unauthorized(&error) => {
            let what = format!("{node} accepts the token; a comparison with other engines needs the right lookup:");
            return Ok(Outcome::Ok(what));
        }
        Err(error) => return Err(cluster_problem(&error)),
    };
    let others = response.message.registered_replicas;
    match conflict(&identity.replica, &others) {
        Some(conflict) => Err(conflict),
        None => Ok(Outcome::Ok(format!("{} has {} registered engines of this model", response.endpoint, others.len()))),
    }
}

fn is_unauthorized(error: &Error) -> bool {
    matches!(error.status().map(tonic::Status::code), Some(Code::Unauthenticated | Code::PermissionDenied))
}

fn cluster_problem(error: &Error) -> Problem {
    if is_unauthorized(error) {
        let cure = "Pass a token with the right report: for this tenant with --token-file.";
        return Problem::new(format!("the cluster refuses reports: {error}"), cure);
    }
    Problem::new(
        format!("no connection to the cluster: {error}"),
        "Pass the gRPC addresses of its nodes with --server.",
    )
}

/// True if an address leads every caller to the caller's own machine.
pub(super) fn means_own_machine(address: &str) -> bool {
    address.parse::<BaseUrl>().is_ok_and(|url| url.means_own_machine())
}

/// True if two addresses can't belong to one engine. An engine without an address may have any, and may have been
/// registered with its loopback address before.
fn are_different(own: &str, registered: &str) -> bool {
    let may_be_same = registered.is_empty() || own.is_empty() && means_own_machine(registered);
    own != registered && !may_be_same
}

/// Returns the contradiction between an engine and those that are registered.
fn conflict(replica: &RegisteredReplica, others: &[RegisteredReplica]) -> Option<Problem> {
    let id = &replica.replica_id;
    let same = others.iter().find(|other| other.replica_id == *id && are_different(&replica.address, &other.address));
    if let Some(same) = same {
        let what = format!("the replica id {id:?} belongs to the engine at {}", same.address);
        return Some(Problem::new(what, "Give each engine its own --replica-id."));
    }
    let is_other_size = |other: &&RegisteredReplica| {
        other.replica_id != *id
            && other.hash_scheme == replica.hash_scheme
            && other.block_tokens != reported_block_tokens(replica.block_tokens)
            && other.block_tokens > 0
            && replica.block_tokens > 0
    };
    let other = others.iter().find(is_other_size)?;
    Some(Problem::new(
        format!(
            "the engine has blocks of {} tokens, but {:?} has {}: prompts can't match both",
            reported_block_tokens(replica.block_tokens),
            other.replica_id,
            other.block_tokens
        ),
        "Start all engines of a model with the same block size, or give these engines a different --hash-scheme.",
    ))
}

#[cfg(test)]
mod tests;
