//! The fields and headers with which a router instructs engines. The lists cover all kinds, because a request is
//! sanitized before its engine is chosen.

use serde_json::value::RawValue;

/// Fields with which a router instructs an engine, and with which a client could affect the requests of other clients.
pub const INSTRUCTIONS: [&str; 21] = [
    // Transfers of caches, priorities and ranks.
    "kv_transfer_params",
    "ec_transfer_params",
    "priority",
    "data_parallel_rank",
    "routed_dp_rank",
    "disagg_prefill_dp_rank",
    "bootstrap_host",
    "bootstrap_port",
    "bootstrap_room",
    "bootstrap_pair_key",
    "decode_tp_size",
    "kv_hints",
    // When a request is cancelled, SGLang aborts all requests whose ids begin with its id.
    "rid",
    // SGLang's internal state, which its native API accepts too: addresses, the adapter's cache key, and a time.
    "http_worker_ipc",
    "encoder_urls",
    "encoder_handoff",
    "need_wait_for_mm_inputs",
    "num_items_assigned",
    "lora_id",
    "received_time",
    // The slot of llama.cpp whose cache the request replaces.
    "id_slot",
];

/// The instructions that vLLM and SGLang read from the objects for extensions within a body.
pub const EXTENSION_INSTRUCTIONS: [&str; 4] =
    ["kv_transfer_params", "ec_transfer_params", "kv_cache_report_mode", "supernode_peer"];

/// Header with the data-parallel rank that is to compute a request.
pub const RANK_HEADER: &str = "x-data-parallel-rank";

/// Header with a request's priority in vLLM. It overrides the field `priority`. Lower values go first, and the default
/// is 0.
pub const PRIORITY_HEADER: &str = "x-vllm-priority";

/// Header with the prefill engine, for the proxy beside a decode engine.
pub const PREFILL_HEADER: &str = "x-prefiller-host-port";
/// Headers with which a router instructs an engine, or the proxy for prefill and decode beside it.
pub const INSTRUCTION_HEADERS: [&str; 17] = [
    RANK_HEADER,
    PREFILL_HEADER,
    PRIORITY_HEADER,
    "x-encoder-hosts-ports",
    "x-data-parallel-host-port",
    "x-kv-cache-source-host-port",
    "x-override-routed-dp-rank",
    "x-override-disagg-prefill-dp-rank",
    "x-override-priority",
    "x-override-bootstrap-host",
    "x-override-bootstrap-port",
    "x-override-bootstrap-room",
    "x-override-rid",
    "x-override-conversation-id",
    "x-override-pd-prefill-received-ts",
    "x-sgl-supernode-peer",
    // SGLang would decompress a body whose fields weren't examined.
    "x-body-compressed",
];

/// Name and JSON text of a field.
pub type Field = (&'static str, Box<RawValue>);

/// A field with this value.
pub fn field(name: &'static str, value: &impl serde::Serialize) -> Field {
    (name, serde_json::value::to_raw_value(value).unwrap_or_default())
}
