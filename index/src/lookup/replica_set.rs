//! A set of replicas, as a bitmap. A replica is identified by its *order*: its position among the sorted replica ids.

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
        // `extend` writes to the first word even if it adds nothing.
        self.words.resize(replicas.div_ceil(WORD_BITS as usize).max(1), 0);
    }

    /// Adds orders, which must be below the limit given to [`ReplicaSet::reset`].
    ///
    /// Consecutive bits of one word are collected in a register, which avoids a store for each bit.
    #[inline]
    pub(crate) fn extend(&mut self, orders: impl Iterator<Item = u32>) {
        let mut word_index = 0;
        let mut bits = 0;
        for order in orders {
            if order / WORD_BITS != word_index {
                self.words[word_index as usize] |= bits;
                word_index = order / WORD_BITS;
                bits = 0;
            }
            bits |= 1 << (order % WORD_BITS);
        }
        self.words[word_index as usize] |= bits;
    }

    /// Appends one item for each order to a list, in ascending order.
    #[inline]
    pub(crate) fn append_to<T>(&self, list: &mut Vec<T>, item_of: impl Fn(u32) -> T + Copy) {
        for (word_index, mut bits) in (0..).zip(self.words.iter().copied()) {
            if bits == 0 {
                continue;
            }
            // With an iterator of known length, `extend` checks the capacity only once.
            list.extend((0..bits.count_ones()).map(move |_| {
                let order = word_index * WORD_BITS + bits.trailing_zeros();
                // Clear the lowest set bit.
                bits &= bits - 1;
                item_of(order)
            }));
        }
    }
}
