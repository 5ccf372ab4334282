//! Compares short strings on hot paths.

/// Compares two names. Inlined, because names are short and a call to memcmp costs more than the comparison.
#[inline]
pub(crate) fn is_same_name(a: &str, b: &str) -> bool {
    let a = a.as_bytes();
    let b = b.as_bytes();
    if a.len() != b.len() {
        return false;
    }
    let (Some(a_tail), Some(b_tail)) = (a.last_chunk(), b.last_chunk()) else {
        // The names are shorter than 8 bytes.
        return a.iter().zip(b).fold(0, |differing_bits, (a_byte, b_byte)| differing_bits | (a_byte ^ b_byte)) == 0;
    };
    // Compare the last 8 bytes, and then all full groups of 8 bytes, which may overlap them.
    let mut differing_bits = u64::from_ne_bytes(*a_tail) ^ u64::from_ne_bytes(*b_tail);
    for (a_word, b_word) in a.as_chunks().0.iter().zip(b.as_chunks().0) {
        differing_bits |= u64::from_ne_bytes(*a_word) ^ u64::from_ne_bytes(*b_word);
    }
    differing_bits == 0
}
