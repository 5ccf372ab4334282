//! The versions of the node's tokenizer files.

use crate::metrics::family;
use prefixd_tokenizer::Tokenizers;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::Arc;

/// Exports a digest for each model.
pub(crate) struct TokenizerFiles(pub(crate) Arc<Tokenizers>);

impl fmt::Debug for TokenizerFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenizerFiles").finish_non_exhaustive()
    }
}

impl Collector for TokenizerFiles {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let models = self.0.models();
        let digest = |name| Some((name, format!("{:016x}", models.get(name)?.digest())));
        let digests: Vec<_> = models.names().filter_map(digest).collect();
        let samples = digests.iter().map(|(name, digest)| ([("model", *name), ("digest", digest.as_str())], 1.0));
        family::gauges(
            &mut encoder,
            "prefixd_tokenizer_files",
            "1 for each loaded tokenizer. Nodes with equal files have the same digest",
            samples,
        )
    }
}
