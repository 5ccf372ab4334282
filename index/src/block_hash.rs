//! Owned block hash of up to 128 bytes. Short hashes are stored inline, long ones are reference counted, so that
//! cloning never copies many bytes.

use std::sync::Arc;

/// Longest inline hash. With the length and the tag, a [`BlockHash`] takes 24 bytes.
const INLINE_BYTES: usize = 22;

/// A block to write, with a borrowed hash.
#[derive(Copy, Clone)]
pub(crate) struct Block<'h> {
    pub(crate) hash: &'h [u8],
    /// Tokens of the prompt up to the end of this block.
    pub(crate) tokens: i32,
}

/// Bytes of one hash. Compares like the byte slice.
#[derive(Clone)]
pub(crate) struct BlockHash(Repr);

#[derive(Clone)]
enum Repr {
    Inline { len: u8, bytes: [u8; INLINE_BYTES] },
    Shared(Arc<[u8]>),
}

impl BlockHash {
    /// Copies the bytes.
    pub(crate) fn new(hash: &[u8]) -> Self {
        if hash.len() > INLINE_BYTES {
            return Self(Repr::Shared(hash.into()));
        }
        let mut bytes = [0; INLINE_BYTES];
        bytes[..hash.len()].copy_from_slice(hash);
        Self(Repr::Inline { len: hash.len() as u8, bytes })
    }

    /// Returns the bytes.
    pub(crate) fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Repr::Shared(bytes) => bytes,
        }
    }
}

impl AsRef<[u8]> for BlockHash {
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl PartialEq for BlockHash {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for BlockHash {}

impl PartialOrd for BlockHash {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for BlockHash {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl std::fmt::Debug for BlockHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.as_bytes().iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_hashes_of_any_length() {
        let source: Vec<u8> = (0..=255).collect();
        for len in 0..=200 {
            let hash = BlockHash::new(&source[..len]);
            assert_eq!(hash.as_bytes(), &source[..len]);
            assert_eq!(hash, hash.clone());
        }
        assert!(BlockHash::new(b"ab") < BlockHash::new(b"b"));
        assert!(size_of::<BlockHash>() <= 24);
    }
}
