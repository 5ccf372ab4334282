//! Token ids of the pieces of rendered chats, so that a turn of a conversation only costs what is new in it. The cache
//! holds no text.

use crate::tokenize::local::{LocalModel, RenderError};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use sha2::{Digest, Sha256};
use std::hash::Hash;
use std::sync::Arc;

/// Most bytes of cached token ids.
const MAX_BYTES: u64 = 256 << 20;
/// Least size of a piece.
const PIECE_BYTES: usize = 4 << 10;
/// Memory of an entry besides its ids.
const ENTRY_BYTES: usize = 128;

/// Creates a cache of limited weight. It has one shard, since an entry can't be larger than its shard.
pub(crate) fn weighted<K: Eq + Hash, V: Clone, W: Weighter<K, V> + Clone>(
    max_bytes: u64,
    weighter: W,
) -> Cache<K, V, W> {
    let expected_entries = usize::try_from(max_bytes >> 14).unwrap_or(1);
    match OptionsBuilder::new().shards(1).weight_capacity(max_bytes).estimated_items_capacity(expected_entries).build()
    {
        Ok(options) => {
            Cache::with_options(options, weighter, DefaultHashBuilder::default(), DefaultLifecycle::default())
        }
        Err(_) => Cache::with_weighter(expected_entries, max_bytes, weighter),
    }
}

/// Token ids by a digest of their text. Clones share them.
#[derive(Clone)]
pub(super) struct PieceCache(Arc<Cache<[u8; 32], Arc<[u32]>, IdBytes>>);

#[derive(Clone)]
struct IdBytes;

impl Weighter<[u8; 32], Arc<[u32]>> for IdBytes {
    fn weight(&self, _: &[u8; 32], ids: &Arc<[u32]>) -> u64 {
        (ENTRY_BYTES + size_of_val(&**ids)) as u64
    }
}

impl Default for PieceCache {
    fn default() -> Self {
        Self(Arc::new(weighted(MAX_BYTES, IdBytes)))
    }
}

impl PieceCache {
    /// Token ids of a text, without the special tokens that the tokenizer adds. `scope` has the tenant, the model and the
    /// salt, without which the time of an answer would tell that another user has sent a text.
    pub(super) fn encode(&self, model: &LocalModel, scope: [&str; 3], text: &str) -> Result<Arc<[u32]>, RenderError> {
        let scope = Sha256::new_with_prefix(format!("{scope:?}"));
        let ids_of = |piece: &str| {
            let encode = || model.encode(piece, false).map(Arc::from);
            if piece.len() < PIECE_BYTES {
                return encode();
            }
            self.0.get_or_insert_with(&<[u8; 32]>::from(scope.clone().chain_update(piece).finalize()), encode)
        };
        let pieces = model.pieces(text, PIECE_BYTES).into_iter().map(ids_of).collect::<Result<Vec<_>, _>>()?;
        // An iterator of known length fills the result in place.
        let mut all: Arc<[u32]> = std::iter::repeat_n(0, pieces.iter().map(|ids| ids.len()).sum()).collect();
        let mut rest = Arc::make_mut(&mut all);
        for ids in &pieces {
            rest.split_off_mut(..ids.len()).unwrap_or_default().copy_from_slice(ids);
        }
        Ok(all)
    }
}
