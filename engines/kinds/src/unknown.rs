//! The fallback for unrecognized OpenAI-compatible servers. Routing uses session affinity and the requests in flight.

use crate::dialect::Dialect;
use crate::profile::Profile;
use crate::vllm::tokenizer::VllmTokenizer;

const PROFILE: Profile = Profile {
    // Servers that report their cache usually have vLLM's calls. Other servers are only asked if a gateway wants ids.
    tokenizer: Some(&VllmTokenizer),
    ..Profile::PLAIN
};

pub(crate) struct Unknown;

impl Dialect for Unknown {
    fn name(&self) -> &'static str {
        "unknown"
    }

    fn profile(&self) -> &'static Profile {
        &PROFILE
    }
}
