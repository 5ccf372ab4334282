//! What vLLM 0.32 does with a request's `kv_transfer_params`, and how its pages show the connector. SGLang
//! has the fields `bootstrap_*` instead.

use super::Engine;
use super::behavior::Connector;
use super::side_channel::{self, Query};
use prefixd_simulator::model;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// Longest waits for the first reply of a peer.
const NIXL_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const PULL_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// The blocks of a prefill engine couldn't be read. By default vLLM then fails the request.
pub(super) struct TransferError;

/// Another engine that has blocks of a prompt.
pub(super) enum Source {
    Prefill(RemotePrefill),
    HostTier(SocketAddr),
    /// The bootstrap port of SGLang's prefill engine, and the room.
    Room(SocketAddr, u64),
}

/// Blocks on a prefill engine. Like vLLM for a refused or cancelled request, dropping the value frees them.
pub(super) struct RemotePrefill {
    peer: SocketAddr,
    /// `None` once the read has begun.
    lease: Option<String>,
}

impl Drop for RemotePrefill {
    fn drop(&mut self) {
        let Some(lease) = self.lease.take() else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let peer = self.peer;
        runtime.spawn(async move { side_channel::send(peer, &Query::EndLease(lease)).await });
    }
}

/// The part that a request has in a transfer.
#[derive(Default)]
pub(super) struct Transfer {
    pub(super) source: Option<Source>,
    /// True if the blocks are to be kept for a decode engine.
    pub(super) keeps_blocks: bool,
    /// The room in which SGLang's prefill engine waits for the decode engine.
    pub(super) room: Option<u64>,
    /// The cached tokens of the prefill engine, which replace the engine's own in the usage.
    pub(super) remote_cached_tokens: Option<usize>,
}

impl Transfer {
    /// Reads a request. The keys of other connectors are ignored.
    pub(super) fn parse(connector: Option<Connector>, request: &Value) -> Self {
        let params = &request["kv_transfer_params"];
        let room = request["bootstrap_room"].as_u64();
        let mut transfer = Self::default();
        match connector {
            Some(Connector::Nixl) if params["do_remote_prefill"] == true => {
                let lease = params["remote_request_id"].as_str().map(str::to_owned);
                transfer.source = peer(params, "remote").map(|peer| Source::Prefill(RemotePrefill { peer, lease }));
                transfer.remote_cached_tokens =
                    params["remote_prefill_cached_tokens"].as_u64().map(|tokens| tokens as usize);
            }
            Some(Connector::Nixl) => transfer.keeps_blocks = params["do_remote_decode"] == true,
            Some(Connector::PeerTier) if params["remote_kv_source"]["kv_request_id"].is_string() => {
                transfer.source = peer(&params["remote_kv_source"], "remote").map(Source::HostTier);
            }
            Some(Connector::SglangPrefill) => transfer.room = room,
            Some(Connector::SglangDecode) => {
                transfer.source = peer(request, "bootstrap").zip(room).map(|(peer, room)| Source::Room(peer, room));
            }
            Some(Connector::PeerTier) | None => {}
        }
        transfer
    }

    /// The source, as the scheduler sees it.
    pub(super) fn kind(&self) -> model::Source {
        match self.source {
            Some(Source::Prefill(_) | Source::Room(..)) => model::Source::Prefill,
            Some(Source::HostTier(_)) => model::Source::Peer,
            None => model::Source::Host,
        }
    }
}

fn peer(params: &Value, prefix: &str) -> Option<SocketAddr> {
    let host = params[format!("{prefix}_host")].as_str()?.parse().ok()?;
    let port = params[format!("{prefix}_port")].as_u64()?.try_into().ok()?;
    Some(SocketAddr::new(host, port))
}

/// Counts a request as deferred while the value lives.
pub(super) struct Deferral<'e> {
    engine: &'e Engine,
    start: Instant,
}

impl<'e> Deferral<'e> {
    pub(super) fn begin(engine: &'e Engine) -> Self {
        engine.metrics.deferred.fetch_add(1, Relaxed);
        Self { engine, start: Instant::now() }
    }
}

impl Drop for Deferral<'_> {
    fn drop(&mut self) {
        self.engine.metrics.deferred.fetch_sub(1, Relaxed);
        self.engine.metrics.transfer_us.fetch_add(self.start.elapsed().as_micros() as u64, Relaxed);
    }
}

impl Source {
    /// Returns the number of leading blocks of `chain` that have arrived. A pull never fails, but may bring no blocks.
    pub(super) async fn fetch(self, engine: &Engine, chain: &[u64]) -> Result<usize, TransferError> {
        let channel = engine.side_channel.as_ref().ok_or(TransferError)?;
        engine.control.count().transfers_begun += 1;
        let _deferral = Deferral::begin(engine);
        match self {
            Self::HostTier(peer) => Ok(channel.ask(peer, &Query::Pull(chain.to_vec()), PULL_HANDSHAKE_TIMEOUT).await),
            Self::Room(peer, room) => {
                side_channel::send(peer, &Query::Enter(room)).await.filter(|blocks| *blocks > 0).ok_or(TransferError)
            }
            Self::Prefill(mut prefill) => {
                let query = Query::EndLease(prefill.lease.take().ok_or(TransferError)?);
                let blocks = channel.ask(prefill.peer, &query, NIXL_HANDSHAKE_TIMEOUT).await;
                if blocks == 0 { Err(TransferError) } else { Ok(blocks) }
            }
        }
    }
}

/// Keeps the blocks of a prompt for a decode engine, and returns the `kv_transfer_params` of the response.
pub(super) fn offer_blocks(engine: &Engine, prompt_tokens: usize, cached_tokens: usize) -> Value {
    let Some(channel) = &engine.side_channel else { return Value::Null };
    let blocks: Vec<usize> = (1..=prompt_tokens.div_ceil(engine.block_tokens())).collect();
    engine.control.count().open_leases += 1;
    json!({
        "do_remote_prefill": true, "do_remote_decode": false, "remote_block_ids": [blocks],
        "remote_engine_id": engine.base.started_at.to_string(), "remote_request_id": channel.lease(blocks.len()),
        "remote_host": channel.addr.ip(), "remote_port": channel.addr.port(), "tp_size": 1, "dcp_size": 1, "pp_size": 1,
        "remote_num_tokens": prompt_tokens, "remote_blocks_expiry_time": null, "transfer_mode": "pull",
        "remote_prefill_cached_tokens": cached_tokens,
    })
}

/// Returns the `kv_transfer_config` of an engine with a connector.
pub(super) fn config(engine: &Engine) -> Option<Value> {
    let addr = engine.side_channel.as_ref()?.addr;
    let config = match engine.behavior.connector? {
        Connector::SglangPrefill | Connector::SglangDecode => return None,
        Connector::Nixl => {
            json!({"kv_connector": "NixlConnector", "kv_role": "kv_both", "kv_connector_extra_config": {}})
        }
        Connector::PeerTier => json!({
            "kv_connector": "OffloadingConnector", "kv_role": "kv_both",
            "kv_connector_extra_config": {
                "spec_name": "TieringOffloadingSpec", "offload_prompt_only": false,
                "secondary_tiers": [{"type": "p2p", "host": addr.ip(), "port": addr.port()}],
            },
        }),
    };
    Some(config)
}

/// Returns the connector's lines of the page `/metrics`.
pub(super) fn metrics(engine: &Engine) -> String {
    let tokens = engine.metrics.transferred_tokens.load(Relaxed);
    let deferred = engine.metrics.deferred.load(Relaxed);
    let pull_seconds = Duration::from_micros(engine.metrics.transfer_us.load(Relaxed)).as_secs_f64();
    let own_lines = match engine.behavior.connector {
        None | Some(Connector::SglangPrefill | Connector::SglangDecode) => return String::new(),
        // A simulated token has one byte.
        Some(Connector::Nixl) => format!("vllm:nixl_bytes_transferred_sum {tokens}\n"),
        Some(Connector::PeerTier) => format!(
            "vllm:kv_offload_tiering_active_promotion_jobs{{tier=\"1:p2p\"}} 0\n\
             vllm:kv_offload_lookup_async_delay_seconds_sum {pull_seconds}\n\
             vllm:prompt_tokens_cached_by_source_total{{source=\"p2p\"}} {tokens}\n"
        ),
    };
    format!(
        "{own_lines}\
         vllm:num_requests_waiting_by_reason{{reason=\"deferred\"}} {deferred}\n\
         vllm:prompt_tokens_by_source_total{{source=\"external_kv_transfer\"}} {tokens}\n\
         vllm:external_prefix_cache_hits_total {tokens}\n"
    )
}
