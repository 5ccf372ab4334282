//! The protocols by which engines transfer blocks: vLLM's `kv_transfer_params`, and SGLang's bootstrap fields.

use crate::api::Api;
use crate::instructions::{Field, field};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Prefix of vLLM's fields that contain internal addresses.
pub const REMOTE_PREFIX: &str = "remote_";
/// Prefix of SGLang's fields that contain internal addresses.
pub const BOOTSTRAP_PREFIX: &str = "bootstrap_";
const PARAMS: &str = "kv_transfer_params";
/// SGLang stores rooms as signed integers, and uses the following rooms for the further prompts of a request.
pub const MAX_ROOM: u64 = 1 << 62;

/// Limits of the fields of a prefill engine's response.
const MAX_BLOCKS_BYTES: usize = 1 << 20;
const MAX_USAGE_BYTES: usize = 16 << 10;

/// The location of blocks on a prefill engine, as that engine has described it.
pub type RemoteBlocks = BTreeMap<String, Box<RawValue>>;

/// The part that a request has in a transfer of blocks between engines.
#[derive(Copy, Clone)]
pub enum Transfer<'t> {
    /// The request transfers nothing.
    None,
    /// vLLM's prefill engine computes the blocks, and keeps them.
    Prefill,
    /// vLLM's decode engine reads the blocks.
    Decode(&'t RemoteBlocks),
    /// SGLang's prefill engine computes the blocks, and sends them.
    ConcurrentPrefill(Bootstrap),
    /// SGLang's decode engine receives the blocks.
    ConcurrentDecode(Bootstrap),
    /// vLLM pulls blocks from a peer.
    Pull {
        /// Random id of the pull.
        id: u128,
        /// Host of the peer's tier.
        host: &'t str,
        /// Port of the peer's tier.
        port: u16,
    },
    /// vLLM uses no offload tier, where it would wait for the blocks of a cancelled pull.
    AfterFailedPull,
}

/// The values by which SGLang's engines find each other.
#[derive(Copy, Clone)]
pub struct Bootstrap {
    /// Address of the prefill engine.
    pub host: IpAddr,
    /// Bootstrap port of the prefill engine.
    pub port: u32,
    /// Data-parallel rank that computes the prompt.
    pub rank: Option<u32>,
    /// A random number below [`MAX_ROOM`] that pairs the two requests.
    pub room: u64,
}

impl Transfer<'_> {
    /// The fields to set in the body. `has_own_params` is true if a trusted client has sent `kv_transfer_params`.
    pub fn fields(self, api: Api, has_own_params: bool) -> Vec<Field> {
        let mut fields = Vec::new();
        match self {
            Self::None => {}
            Self::Prefill => {
                fields.extend(one_token_fields(api));
                fields.push(field(PARAMS, &json!({"do_remote_decode": true})));
            }
            Self::Decode(blocks) => fields.push(field(PARAMS, blocks)),
            Self::ConcurrentPrefill(bootstrap) => {
                fields.extend(bootstrap.fields());
                fields.extend([field("stream", &false), field("stream_options", &())]);
                if api == Api::Responses {
                    fields.push(field("store", &false));
                }
            }
            Self::ConcurrentDecode(bootstrap) => fields.extend(bootstrap.fields()),
            Self::Pull { id, host, port } => {
                let source = json!({"kv_request_id": format!("{id:032x}"), "remote_host": host, "remote_port": port});
                fields.push(field(PARAMS, &json!({"remote_kv_source": source})));
            }
            Self::AfterFailedPull => fields.push(field(PARAMS, &json!({"max_load_tokens": 0}))),
        }
        if has_own_params {
            fields.retain(|(name, _)| *name != PARAMS);
        }
        fields
    }
}

impl Bootstrap {
    fn fields(self) -> Vec<Field> {
        let mut fields = vec![
            field("bootstrap_host", &self.host),
            field("bootstrap_port", &self.port),
            field("bootstrap_room", &self.room),
        ];
        if let Some(rank) = self.rank {
            fields.push(field("disagg_prefill_dp_rank", &rank));
        }
        fields
    }
}

/// The fields that limit a request to one token, which is neither streamed nor stored.
fn one_token_fields(api: Api) -> Vec<Field> {
    let mut fields = vec![field("stream", &false), field("min_tokens", &0)];
    match api {
        Api::Responses => fields.extend([field("max_output_tokens", &1), field("store", &false)]),
        Api::Messages => fields.push(field("max_tokens", &1)),
        _ => fields.extend([field("max_tokens", &1), field("stream_options", &())]),
    }
    if api == Api::Chat {
        fields.push(field("max_completion_tokens", &1));
    }
    fields
}

/// A completion that vLLM rejects because of its model name. The rejection makes the prefill engine free the blocks.
#[derive(Serialize)]
struct Release<'r> {
    model: &'static str,
    prompt: [u32; 1],
    max_tokens: u32,
    kv_transfer_params: &'r RemoteBlocks,
}

/// The body of the completion with which a decode engine frees blocks without reading them.
pub fn release_body(blocks: &RemoteBlocks) -> Vec<u8> {
    let release = Release { model: "prefixd-release-blocks", prompt: [0], max_tokens: 1, kv_transfer_params: blocks };
    serde_json::to_vec(&release).unwrap_or_default()
}

/// The response to [`Transfer::Prefill`].
#[derive(Deserialize)]
pub struct PrefillResponse<'a> {
    #[serde(borrow)]
    kv_transfer_params: Option<&'a RawValue>,
    #[serde(borrow)]
    usage: Option<&'a RawValue>,
}

/// The fields without which a decode engine fails an assertion, or waits forever.
#[derive(Deserialize)]
struct RequiredFields {
    do_remote_prefill: bool,
    remote_block_ids: Vec<BlockIds>,
    remote_request_id: String,
    remote_engine_id: String,
    remote_host: String,
    remote_port: u16,
}

/// The blocks of one group of layers. Older versions have a flat list.
#[derive(Deserialize, PartialEq)]
#[serde(untagged)]
enum BlockIds {
    Group(Vec<u32>),
    Single(u32),
}

impl PrefillResponse<'_> {
    /// Validates the field `kv_transfer_params`; `None` if it offers no usable blocks.
    pub fn blocks(&self) -> Option<RemoteBlocks> {
        let json = Some(self.kv_transfer_params?.get()).filter(|json| json.len() <= MAX_BLOCKS_BYTES)?;
        let required: RequiredFields = serde_json::from_str(json).ok()?;
        let has_source = !required.remote_engine_id.is_empty() && !required.remote_host.is_empty();
        let has_blocks = required.remote_block_ids.iter().any(|ids| *ids != BlockIds::Group(Vec::new()));
        if !required.do_remote_prefill
            || !has_blocks
            || required.remote_request_id.is_empty()
            || !has_source
            || required.remote_port == 0
        {
            return None;
        }
        let mut blocks: RemoteBlocks = serde_json::from_str(json).ok()?;
        blocks.remove("prompt_token_ids");
        Some(blocks)
    }

    /// The field `usage`; null if it is missing or too long.
    pub fn usage(&self) -> Value {
        let usage = self.usage.map(RawValue::get).filter(|usage| usage.len() <= MAX_USAGE_BYTES);
        usage.and_then(|usage| serde_json::from_str(usage).ok()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefill_step_has_no_minimum_length() {
        for api in [Api::Chat, Api::Completions, Api::Responses, Api::Messages] {
            let fields = Transfer::Prefill.fields(api, false);
            assert!(fields.iter().any(|(name, value)| *name == "min_tokens" && value.get() == "0"), "{api:?}");
        }
    }
}
