//! The hash function of tables whose keys clients choose.

use std::hash::{BuildHasher, Hasher};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// An arbitrary odd multiplier with evenly distributed bits.
const HASH_MULTIPLIER: u64 = 0xd6e8_feb8_6659_fd93;

/// Seeded hash function for tables. Clients choose the names, so the seed must not be known to them.
#[derive(Copy, Clone, Debug)]
pub(crate) struct SeededHash(pub(crate) u64);

impl BuildHasher for SeededHash {
    type Hasher = SeededHasher;

    fn build_hasher(&self) -> SeededHasher {
        SeededHasher(self.0)
    }
}

/// Hasher of [`SeededHash`].
pub(crate) struct SeededHasher(u64);

impl Hasher for SeededHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    fn write_u64(&mut self, value: u64) {
        let mixed = (self.0 ^ value).wrapping_mul(HASH_MULTIPLIER);
        self.0 = mixed ^ (mixed >> 32);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
