//! Set of replica orders, as a bitmap.

const WORD_BITS: u32 = u64::BITS;

/// Set of replica orders.
#[derive(Default)]
pub(crate) struct ReplicaSet {
    words: Vec<u64>,
}

impl ReplicaSet {
    /// Empties the set and makes room for the orders below `replicas`.
    #[inline]
    pub(crate) fn reset(&mut self, replicas: usize) {
        self.words.clear();
        self.words.resize(replicas.div_ceil(WORD_BITS as usize).max(1), 0);
    }

    /// Adds orders. Bits of the same word are collected first, so that each doesn't wait for the store of the one
    /// before.
    #[inline]
    pub(crate) fn extend(&mut self, orders: impl Iterator<Item = u32>) {
        let (mut at, mut bits) = (0, 0);
        for order in orders {
            if order / WORD_BITS != at {
                self.words[at as usize] |= bits;
                (at, bits) = (order / WORD_BITS, 0);
            }
            bits |= 1 << (order % WORD_BITS);
        }
        self.words[at as usize] |= bits;
    }

    /// Appends one item for each order to a list, in ascending order.
    #[inline]
    pub(crate) fn append_to<T>(&self, list: &mut Vec<T>, item_of: impl Fn(u32) -> T + Copy) {
        for (at, mut left) in (0..).zip(self.words.iter().copied()).filter(|&(_, word)| word != 0) {
            list.extend((0..left.count_ones()).map(move |_| {
                let order = at * WORD_BITS + left.trailing_zeros();
                left &= left - 1;
                item_of(order)
            }));
        }
    }
}
