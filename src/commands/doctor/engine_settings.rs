//! Finds the wrong settings of one engine, for `prefixd doctor` and for `prefixd sidecar --check`.

use super::report::Problem;
use anyhow::{Context, anyhow};
use prefixd_kinds::description::{Description, EVENTS_PORT, Events, Sockets};
use prefixd_net::http_client::HttpClient;
use prefixd_net::{BaseUrl, error_chain};
use prefixd_routing::engines::probe::Probe;
use prefixd_server::advice::summary::sentence;
use prefixd_sidecar::cached_prompt::{self, Replayed, Unindexable};
use prefixd_sidecar::discovery::discover;
use prefixd_sidecar::subscription::probe_events;
use prefixd_sidecar::{EngineSettings, NAME_THE_SOCKETS, UNNAMED_SOCKETS, WITHOUT_EVENTS};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

/// Time in which an engine that connects instead of listening is noticed. It tries ten times a second.
const INCOMING_TIMEOUT: Duration = Duration::from_secs(1);

/// What an engine says of itself, and what is wrong with it.
pub(super) struct Inspection {
    pub(super) found: Description,
    /// Tokens of a prompt that it has cached; empty if none is known.
    pub(super) prompt: Vec<u32>,
    pub(super) faults: Vec<Fault>,
}

/// A wrong setting of an engine.
pub(super) struct Fault {
    pub(super) effect: Effect,
    pub(super) problem: Problem,
}

/// Effect of a wrong setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// No request can be routed by its cache.
    NoHits,
    /// The engine sends no events that can be indexed.
    NoEvents,
    /// The events can't be received on this machine.
    EventsUnreachable,
    /// Hits are possible, but fewer than there could be.
    FewerHits,
}

/// Asks an engine what it is, and connects to its sockets. Fails if it doesn't answer.
pub(super) async fn inspect(settings: &EngineSettings) -> Result<Inspection, Problem> {
    let api = &settings.api;
    let found = discover(api).await.map_err(|error| {
        Problem::new(
            error.to_string(),
            "Start the engine, or correct its address in this command's --engine, the nodes' --engines, or the \
             sidecar's --address. If the engine is only busy, run the command again later.",
        )
    })?;
    let sockets = settings.sockets(&found);
    let mut faults = Vec::new();
    let mut add = |effect, what: &str, cure: String| {
        faults.push(Fault { effect, problem: Problem::new(format!("{api}: {what}"), cure) })
    };
    let probe = Probe { client: &HttpClient::default(), url: &api.url, authorization: None };
    if let Some(problem) = probe.health(found.kind).await.problem() {
        add(
            Effect::NoHits,
            &format!("the engine {problem}"),
            "Check the engine's log. The engine receives no requests until it is healthy.".into(),
        );
    } else if api.reader().load(found.kind).await.is_ok_and(|metrics| metrics.is_asleep()) {
        add(
            Effect::NoHits,
            "the engine is asleep",
            "Wake the engine with `prefixd ctl engine wake`. A sleeping engine receives no requests.".into(),
        );
    }
    let events_cure = match found.events_setup() {
        Some(setup) => format!("Start it with {setup}"),
        None => format!("This kind of engine is not known to publish KV cache events: {WITHOUT_EVENTS}."),
    };
    if settings.lacks_sockets(&found) {
        let cure = format!("{} Does the engine lack that flag? {events_cure}", sentence(NAME_THE_SOCKETS));
        add(Effect::EventsUnreachable, UNNAMED_SOCKETS, cure);
    } else if sockets.is_empty() {
        add(Effect::NoEvents, &found.events_problem(), events_cure.clone());
    }
    for advice in &found.advice {
        add(
            if advice.prevents_hits { Effect::NoHits } else { Effect::FewerHits },
            advice.problem,
            advice.remedy.into(),
        );
    }
    let mut prompt = Vec::new();
    for (rank, sockets) in &sockets {
        if let Err(error) = probe_events(&sockets.events).await {
            let reason = why_unreachable(&found, &api.url, *rank).await;
            let what = format!("no KV cache events at {} (rank {rank}): {error}; {reason}", sockets.events);
            add(Effect::EventsUnreachable, &what, events_cure.clone());
            continue;
        }
        match replay(sockets).await {
            Ok(Replayed { unindexable: Some(reason), .. }) => {
                let cure = match reason {
                    Unindexable::SlidingWindows => "Start vLLM with --disable-sliding-window.",
                    Unindexable::NoFullAttention | Unindexable::UnknownFormat => {
                        "See the supported engines and models in docs/supported-engines.md."
                    }
                };
                add(Effect::NoEvents, &format!("no block can be indexed, because {reason}"), cure.into());
            }
            Ok(replayed) if prompt.is_empty() => prompt = replayed.prompt,
            Ok(_) => {}
            Err(error) => {
                let what = format!("{}, so a restarted sidecar doesn't know what is cached", error_chain(&*error));
                let is_unnamed = !found.has_told_sockets && sockets.replay.is_none();
                add(
                    Effect::FewerHits,
                    &what,
                    if is_unnamed { sentence(NAME_THE_SOCKETS) } else { events_cure.clone() },
                );
            }
        }
    }
    Ok(Inspection { found, prompt, faults })
}

/// Returns the most probable reason why the event socket of a data-parallel rank doesn't answer.
async fn why_unreachable<'a>(engine: &'a Description, url: &BaseUrl, rank: u32) -> &'a str {
    if let Some(reason) = engine.unreachable_reason() {
        reason
    } else if url.is_loopback() && connects_out(rank).await {
        "the engine connects to this port instead of listening on it: its endpoint must have a * for the host"
    } else if matches!(&engine.events, Events::On(ranks) if ranks.len() > 1) {
        "the rank may run on another machine, which needs its own sidecar with --events and --replay"
    } else {
        "events are disabled, or the engine uses a different port"
    }
}

async fn replay(sockets: &Sockets) -> anyhow::Result<Replayed> {
    let address = sockets.replay.as_ref().context("no replay socket")?;
    cached_prompt::replay(address).await.map_err(|error| anyhow!("no replay socket at {address} ({error})"))
}

/// Listens on the events port for a moment. Returns true if an engine connects: ZeroMQ begins with the byte 255.
async fn connects_out(rank: u32) -> bool {
    let Ok(port) = u16::try_from(u32::from(EVENTS_PORT) + rank) else { return false };
    let Ok(listener) = TcpListener::bind(("127.0.0.1", port)).await else { return false };
    let greeting = async { listener.accept().await.ok()?.0.read_u8().await.ok() };
    tokio::time::timeout(INCOMING_TIMEOUT, greeting).await == Ok(Some(0xff))
}
