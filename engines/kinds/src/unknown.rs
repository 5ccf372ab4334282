//! The fallback for unrecognized OpenAI-compatible servers. Routing uses session affinity and the requests in flight.

use crate::dialect::Dialect;
use crate::tokenizer::Tokenizer;
use crate::vllm::tokenizer::VllmTokenizer;

pub(crate) struct Unknown;

impl Dialect for Unknown {
    fn name(&self) -> &'static str {
        "unknown"
    }

    /// Servers that report their cache usually have vLLM's calls. Other servers are only asked if a gateway wants ids.
    fn tokenizer(&self) -> Option<&'static dyn Tokenizer> {
        Some(&VllmTokenizer)
    }
}
