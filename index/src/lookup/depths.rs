//! Compares the match of each replica with the deepest block of the prompt that the replica holds. A deeper block is
//! direct evidence that the index lacks blocks before it.

use crate::lookup::config::LookupRules;
use crate::lookup::explanation::ReplicaDepth;
use crate::lookup::match_rule::{is_registered, of_slot};
use crate::lookup::resolve::{LookupKeys, resolve};
use crate::lookup::scope_cache::{ResolvedNames, resolve_names};
use crate::lookup::scratch::SHARED_READER_SLOT_HINT;
use crate::lookup::search::{PartitionProbe, Search};
use crate::store::work_limit::WorkLimit;
use std::sync::Arc;

impl<B: AsRef<[u8]>> Search<'_, '_, B> {
    /// Returns the match and the deepest block of each active replica that holds any block of the prompt. A request
    /// that is refused or has only a single hash has no depths.
    pub(crate) fn depths(&self) -> Vec<ReplicaDepth> {
        let mut depths = Vec::new();
        let Some(names) = resolve_names(self.tables, self.request) else { return depths };
        if names.domain.tenant.is_reserved {
            return depths;
        }
        let rules = LookupRules::of(self.settings.policy(self.request.tenant), self.config);
        for block_size in self.block_sizes(Some(&names)).first_try {
            let mut fingerprints = Vec::new();
            // The sizes ascend, and a prompt that fills no block of this size fills no larger block either.
            let Ok(resolved) = resolve(self.request, &rules, Some(block_size), &mut fingerprints) else { break };
            match resolved.keys {
                // The hashes of the request are the same for all block sizes.
                LookupKeys::Chain { hashes, .. } => return self.depths_in(hashes, &names),
                LookupKeys::ComputedChain { hashes, .. } => depths.extend(self.depths_in(hashes, &names)),
                LookupKeys::Exact(_) => break,
            }
        }
        depths
    }

    fn depths_in(&self, hashes: &[impl AsRef<[u8]>], names: &ResolvedNames) -> Vec<ReplicaDepth> {
        let Some(PartitionProbe { probe, .. }) = self.partition_probe(names) else { return Vec::new() };
        let store = &self.tables.store;
        let _pin = store.readers.pin(SHARED_READER_SLOT_HINT);
        let slots = names.directory.slots.load();
        // Find the deepest blocks first. Otherwise, blocks added between the two searches would look like a gap.
        let mut deepest = Vec::new();
        probe.deepest(store, hashes, &mut deepest, &mut WorkLimit::new(self.is_interrupted));
        let mut matches = Vec::new();
        self.config.match_rule.find(&probe, store, hashes, &mut matches, self.is_interrupted);

        let mut depths = Vec::new();
        for block in deepest {
            let Some(replica) = slots.get(block.slot) else { continue };
            depths.push(ReplicaDepth {
                replica: Arc::clone(&replica.name),
                is_registered: is_registered(&block),
                matched_blocks: of_slot(&matches, block.slot).map_or(0, |found| found.depth),
                deepest_block: block.depth,
            });
        }
        depths
    }
}
