//! `prefixd sidecar --check`: says what was found, what is missing, and how to mend it.

use crate::print;
use prefixd_client::{Client, Error};
use prefixd_proto::inferencecache::{GetCacheStateRequest, RegisteredReplica};
use prefixd_sidecar::discovery::{EVENTS_PORT, Engine, Kind, discover};
use prefixd_sidecar::subscription::{Sockets, probe_events, probe_replay};
use prefixd_sidecar::{EngineSettings, is_loopback};
use std::process::ExitCode;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tonic::Code;

/// Time in which an engine that connects instead of listening is noticed. It tries ten times a second.
const INCOMING_TIMEOUT: Duration = Duration::from_secs(1);

/// Findings about one engine or the cluster.
#[derive(Debug, Default)]
struct Findings {
    found: Vec<String>,
    missing: Vec<String>,
}

/// Checks all engines and the cluster. The exit code is 0 if nothing is missing.
pub async fn run(engines: &[EngineSettings], client: &Client) -> ExitCode {
    let mut is_complete = true;
    for settings in engines {
        let mut findings = Findings::default();
        check_engine(settings, client, &mut findings).await;
        print::line(&format!("{} ({})", settings.url, settings.replica_id));
        findings.found.iter().for_each(|line| print::line(&format!("  ok       {line}")));
        findings.missing.iter().for_each(|line| print::line(&format!("  MISSING  {line}")));
        is_complete &= findings.missing.is_empty();
    }
    if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

async fn check_engine(settings: &EngineSettings, client: &Client, findings: &mut Findings) {
    let engine = match discover(&settings.url).await {
        Ok(engine) => engine,
        Err(error) => return findings.missing.push(error.to_string()),
    };
    let sockets = settings.sockets(&engine);
    let identity = settings.identity(&engine, 0, sockets.len());
    findings.found.push(format!("{} {}", engine.kind.as_str(), engine.version).trim_end().to_owned());
    findings.missing.extend(settings.problem(&engine));
    let off = engine.prefix_caching_problem();
    findings.missing.extend(off.map(|cure| format!("the engine doesn't reuse prefixes: {cure}")));
    if !identity.model_id.is_empty() {
        findings.found.push(format!("model {:?} for tenant {:?}", identity.model_id, identity.tenant_id));
    }
    if !engine.adapters.is_empty() {
        findings.found.push(format!("adapters: {}", engine.adapters.join(", ")));
    }
    if !engine.has_metrics {
        let flag = if engine.kind == Kind::Sglang { ": start the engine with --enable-metrics" } else { "" };
        findings.missing.push(format!("no metrics, so the engine's load is unknown{flag}"));
    }
    if is_loopback(host_of(&settings.address)) {
        findings.found.push(format!(
            "gateways get the address {}, which only works on this machine; change it with --address",
            settings.address
        ));
    }
    for (rank, sockets) in &sockets {
        check_events(settings, &engine, *rank, sockets, findings).await;
    }
    for rank in sockets.keys() {
        check_cluster(&settings.identity(&engine, *rank, sockets.len()), client, findings).await;
    }
}

async fn check_events(
    settings: &EngineSettings,
    engine: &Engine,
    rank: u32,
    sockets: &Sockets,
    findings: &mut Findings,
) {
    let flag = engine.kind.events_flag();
    if let Err(error) = probe_events(&sockets.events).await {
        let is_local = is_loopback(settings.url.host());
        let reason = if is_local && connects_out(rank).await {
            "the engine connects to this port instead of listening on it: its endpoint must have a * for the host"
        } else {
            "events are off, or --events has another port than the engine"
        };
        findings
            .missing
            .push(format!("no events of rank {rank} at {}: {error}; {reason}. Start it with {flag}", sockets.events));
        return;
    }
    findings.found.push(format!("events of rank {rank} at {}", sockets.events));
    let replay = match &sockets.replay {
        None => Err("the engine has no replay socket".to_owned()),
        Some(address) => {
            probe_replay(address).await.map(|events| (address, events)).map_err(|error| format!("{address}: {error}"))
        }
    };
    match replay {
        Ok((address, messages)) => findings.found.push(format!("replay socket at {address}, with {messages} messages")),
        Err(error) => findings.missing.push(format!(
            "no replay of rank {rank}: {error}. Without it, a restart of the sidecar loses sight of what is cached. Start the engine with {flag}"
        )),
    }
}

/// Listens on the events port for a moment. Returns true if an engine connects: ZeroMQ begins with the byte 255.
async fn connects_out(rank: u32) -> bool {
    let Ok(port) = u16::try_from(u32::from(EVENTS_PORT) + rank) else { return false };
    let Ok(listener) = TcpListener::bind(("127.0.0.1", port)).await else { return false };
    let greeting = async { listener.accept().await.ok()?.0.read_u8().await.ok() };
    tokio::time::timeout(INCOMING_TIMEOUT, greeting).await == Ok(Some(0xff))
}

async fn check_cluster(identity: &prefixd_sidecar::reporter::Identity, client: &Client, findings: &mut Findings) {
    let request = GetCacheStateRequest { model_id: identity.model_id.clone(), tenant_id: identity.tenant_id.clone() };
    let response = match client.cache_state(request).await {
        Ok(response) => response,
        Err(error) => return findings.missing.push(cluster_problem(&error)),
    };
    let others = response.message.registered_replicas;
    match conflict(&identity.replica, &others) {
        Some(conflict) => findings.missing.push(conflict),
        None => findings.found.push(format!(
            "cluster at {}; it has {} registered engines of this model",
            response.endpoint,
            others.len()
        )),
    }
}

fn cluster_problem(error: &Error) -> String {
    let is_denied = |status: &tonic::Status| matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
    let advice = match error {
        Error::Refused { status, .. } if is_denied(status) => "give a token of this tenant with --token-file",
        _ => "give the gRPC addresses of its nodes with --server",
    };
    format!("no connection to the cluster: {error}; {advice}")
}

/// Returns the contradiction between an engine and those that are registered.
fn conflict(replica: &RegisteredReplica, others: &[RegisteredReplica]) -> Option<String> {
    let id = &replica.replica_id;
    let same = others.iter().find(|other| other.replica_id == *id && other.address != replica.address);
    if let Some(same) = same {
        return Some(format!(
            "the replica id {id:?} belongs to the engine at {}: give each engine its own --replica-id",
            same.address
        ));
    }
    let is_other_size = |other: &&RegisteredReplica| {
        other.replica_id != *id
            && other.hash_scheme == replica.hash_scheme
            && other.block_tokens != replica.block_tokens
            && other.block_tokens > 0
            && replica.block_tokens > 0
    };
    let other = others.iter().find(is_other_size)?;
    Some(format!(
        "the engine has blocks of {} tokens, but {:?} has {}: prompts can't match both. Start all engines of a model with the same \
         block size, or give these another --hash-scheme",
        replica.block_tokens, other.replica_id, other.block_tokens
    ))
}

fn host_of(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split('/').next().unwrap_or(rest);
    authority.rsplit_once(':').map_or(authority, |(host, _)| host)
}

#[cfg(test)]
mod tests;
