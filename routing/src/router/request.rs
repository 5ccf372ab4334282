//! The routing request that frontends pass to the router.

use crate::engines::filter::Subset;
use crate::engines::names::EngineNames;
use crate::request::body::RequestBody;
use crate::request::parse::api_of_path;
use crate::request::prompt::{Api, Prompt};
use crate::router::waiting::Client;
use crate::router::wants::Wants;
use prefixd_kinds::Kind;
use prefixd_kinds::profile::Purpose;
use prefixd_net::environment;
use std::collections::BTreeSet;
use std::sync::Arc;
use xxhash_rust::xxh3::Xxh3;

/// Ends of the paths at which an engine computes something, besides those of the APIs with prompts.
const OTHER_INFERENCE_PATHS: [&str; 11] = [
    "/embeddings",
    "/pooling",
    "/classify",
    "/score",
    "/rerank",
    "/transcriptions",
    "/translations",
    "/speech",
    "/generations",
    "/generate",
    "/invocations",
];

/// Ids of engines.
pub(crate) type EngineIds = BTreeSet<Arc<str>>;
/// The excluded engines of a first attempt.
pub(crate) static NO_ENGINES: EngineIds = EngineIds::new();

/// What a caller gives in place of a body, or of its fields.
#[derive(Copy, Clone, Default)]
pub(crate) struct Given<'a> {
    /// The model, unless the body alone names it.
    pub(crate) model: &'a str,
    /// Token ids in place of a body, and their cache salt.
    pub(crate) token_ids: &'a [u32],
    pub(crate) cache_salt: &'a str,
}

/// A client's request, as a frontend describes it.
#[derive(Clone, Copy)]
pub(crate) struct RouteRequest<'a> {
    pub(crate) wants: Wants<'a>,
    pub(crate) tenant: &'a str,
    /// Name of the pool; `None` for the default one.
    pub(crate) pool: Option<&'a str>,
    pub(crate) subset: Option<&'a Subset>,
    /// Engines that have failed this request, or would.
    pub(crate) excluded: &'a EngineIds,
    /// The engines that the gateway excludes or allows.
    pub(crate) names: &'a EngineNames<'a>,
    /// True after a failed attempt. The request has then been admitted already.
    pub(crate) is_retry: bool,
    /// Path of the request; empty if it is unknown.
    pub(crate) path: &'a str,
    pub(crate) body: &'a RequestBody,
    pub(crate) given: Given<'a>,
    /// Size of the whole body, if it was not received.
    pub(crate) body_bytes: usize,
    /// False if more of the body will follow, and the client hasn't said how much.
    pub(crate) is_size_known: bool,
    /// The client's Authorization header for the engine.
    pub(crate) authorization: Option<&'a Arc<str>>,
    /// True if the caller wants the token ids of the whole prompt, and waits for them.
    pub(crate) wants_token_ids: bool,
    /// True if no engine will get the request. It is then neither counted, remembered nor queued.
    pub(crate) is_dry_run: bool,
    /// True if the engine that generates the answer must also compute the prompt.
    pub(crate) is_single_step: bool,
    pub(crate) client: Client,
}

impl RouteRequest<'_> {
    /// Size of the body in bytes.
    pub(super) fn size(&self) -> usize {
        self.body.len().max(self.body_bytes)
    }

    /// False for the native chat APIs, whose messages an engine converts by rules of its own.
    pub(super) fn can_be_tokenized(&self) -> bool {
        // Gateways also offer the common APIs without `/v1`.
        !self.wants.is_sent_by_node || !matches!(Kind::find_native_path(self.path), Some((_, Purpose::Chat)))
    }

    /// A hash that is the same when a client repeats the request. A body that the proxy streams is like no other.
    pub(super) fn fingerprint(&self, prompt: Option<&Prompt>) -> u64 {
        let is_complete = self.is_size_known && self.body.len() >= self.body_bytes;
        if self.wants.is_sent_by_node && !is_complete {
            return environment::random();
        }
        let mut hasher = Xxh3::new();
        hasher.update(self.path.as_bytes());
        hasher.update(&self.size().to_le_bytes());
        let sequences = prompt.map(|prompt| prompt.sequences.as_slice()).unwrap_or_default();
        for sequence in sequences {
            hasher.update(&sequence.digests.whole.to_le_bytes());
        }
        if sequences.is_empty() {
            for piece in self.body.pieces() {
                hasher.update(piece);
            }
        }
        hasher.digest()
    }
}

/// True if a request to a path makes an engine compute something.
pub(crate) fn is_inference_path(path: &str) -> bool {
    let path = path.split('?').next().unwrap_or_default();
    !matches!(api_of_path(path), Api::Other | Api::Unknown)
        || OTHER_INFERENCE_PATHS.iter().any(|end| path.ends_with(end))
        || matches!(Kind::find_native_path(path), Some((_, Purpose::OtherInference)))
}

/// Prompt for separate prefill and decode engines.
#[derive(Clone, Debug, Default)]
pub struct PromptRequest<'a> {
    /// Tenant.
    pub tenant: &'a str,
    /// Model.
    pub model: &'a str,
    /// Pool. If none has this name, the first pool that has the model is used.
    pub pool: &'a str,
    /// Adapter; empty for the base model.
    pub adapter: &'a str,
    /// Token ids, or none.
    pub token_ids: &'a [u32],
    /// Cache salt of the prompt; empty if it has none.
    pub cache_salt: &'a str,
    /// Hash of a prefix and the number of its tokens.
    pub prefix_hash: Option<(u64, u32)>,
}
