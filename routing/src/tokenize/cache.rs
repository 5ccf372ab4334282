//! Caches the token ids of segments of rendered chats, so that each turn tokenizes only its new text. The cache stores
//! no text.

use crate::recent::Recent;
use prefixd_tokenizer::{LocalModel, RenderError};
use sha2::{Digest, Sha256};
use std::sync::Arc;

/// Least size of a piece.
const PIECE_BYTES: usize = 4 << 10;
/// Memory of an entry besides its ids.
const ENTRY_BYTES: usize = 128;

/// Token ids by a digest of their text. Clones share them.
#[derive(Clone)]
pub(super) struct PieceCache(Arc<Recent<[u8; 32], Arc<[u32]>>>);

impl PieceCache {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self(Arc::new(Recent::weighted(max_bytes, |ids| ENTRY_BYTES + size_of_val(&**ids))))
    }

    /// Token ids of a text, without the special tokens that the tokenizer adds. `scope` contains the tenant, the model
    /// and the salt, without which response times would reveal that another user has sent a text.
    pub(super) fn encode(&self, model: &LocalModel, scope: [&str; 3], text: &str) -> Result<Arc<[u32]>, RenderError> {
        let scope = Sha256::new_with_prefix(format!("{scope:?}"));
        let ids_of = |piece: &str| -> Result<Arc<[u32]>, RenderError> {
            let encode = || model.encode(piece).map(Arc::from);
            if piece.len() < PIECE_BYTES {
                return encode();
            }
            let key: [u8; 32] = scope.clone().chain_update(piece).finalize().into();
            if let Some(ids) = self.0.get(&key) {
                return Ok(ids);
            }
            let ids = encode()?;
            self.0.insert(key, Arc::clone(&ids));
            Ok(ids)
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
