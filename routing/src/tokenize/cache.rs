//! Caches the token ids of segments of rendered chats, so that each turn tokenizes only its new text. The cache stores
//! no text.

use crate::recent::Recent;
use polyval::Polyval;
use polyval::universal_hash::UniversalHash;
use prefixd_net::environment;
use prefixd_tokenizer::{LocalModel, RenderError};
use std::sync::Arc;

/// Least size of a piece.
const PIECE_BYTES: usize = 4 << 10;
/// Memory of an entry besides its ids.
const ENTRY_BYTES: usize = 128;

/// Token ids by a hash of their text. Clones share them.
#[derive(Clone)]
pub(super) struct PieceCache {
    ids: Arc<Recent<[u8; 16], Arc<[u32]>>>,
    /// A universal hash with a random key. Neither the key nor a hash leaves the process, so nobody can construct two
    /// texts that collide with a probability above 2^-100.
    hasher: Polyval,
}

impl PieceCache {
    pub(super) fn new(max_bytes: usize) -> Self {
        let ids = Arc::new(Recent::weighted(max_bytes, |ids: &Arc<[u32]>| ENTRY_BYTES + size_of_val(&**ids)));
        Self { ids, hasher: Polyval::new(&environment::random::<[u8; 16]>().into()) }
    }

    fn key(&self, scope: &str, piece: &str) -> [u8; 16] {
        let mut hasher = self.hasher.clone();
        hasher.update_padded(scope.as_bytes());
        hasher.update_padded(piece.as_bytes());
        // The padding alone would make a text equal to the same text with further zeros.
        hasher.update_padded([scope.len(), piece.len()].map(usize::to_le_bytes).as_flattened());
        hasher.finalize().into()
    }

    /// Token ids of a text, without the special tokens that the tokenizer adds. `scope` contains the tenant, the model
    /// and the salt, without which response times would reveal that another user has sent a text.
    pub(super) fn encode(&self, model: &LocalModel, scope: [&str; 3], text: &str) -> Result<Arc<[u32]>, RenderError> {
        let scope = format!("{scope:?}{}", model.digest());
        let ids_of = |piece: &str| -> Result<Arc<[u32]>, RenderError> {
            let encode = || model.encode(piece).map(Arc::from);
            if piece.len() < PIECE_BYTES {
                return encode();
            }
            let key = self.key(&scope, piece);
            if let Some(ids) = self.ids.get(&key) {
                return Ok(ids);
            }
            let ids = encode()?;
            self.ids.insert(key, Arc::clone(&ids));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_depend_on_the_process_the_scope_and_trailing_zeros() {
        let [cache, other] = [0, 0].map(PieceCache::new);
        let inputs = [("a", "b"), ("a", "b\0"), ("a\0", "b"), ("", "b"), ("b", "")];
        let keys = inputs.map(|(scope, piece)| cache.key(scope, piece));
        assert_eq!(std::collections::HashSet::from(keys).len(), inputs.len());
        assert_eq!(cache.clone().key("a", "b"), keys[0]);
        assert_ne!(other.key("a", "b"), keys[0]);
    }
}
