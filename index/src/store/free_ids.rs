//! A set of numbers that finds its minimum quickly: a hierarchical bitmap. Level 0 has one bit for each number. Each
//! higher level has one bit for each word of the level below, which is set if that word isn't 0.

const BITS: usize = u64::BITS as usize;

/// Set of free numbers.
#[derive(Default)]
pub(super) struct FreeIds {
    /// Bitmaps, from the numbers themselves up to a level of one word. Empty until the first insertion.
    levels: Vec<Vec<u64>>,
}

impl FreeIds {
    /// Lowest number in the set.
    pub(super) fn first(&self) -> Option<u32> {
        if self.levels.is_empty() {
            return None;
        }
        let mut at = 0;
        for level in self.levels.iter().rev() {
            let word = level.get(at).copied().filter(|&word| word != 0)?;
            at = at * BITS + word.trailing_zeros() as usize;
        }
        Some(at as u32)
    }

    pub(super) fn insert(&mut self, number: u32) {
        self.grow(number as usize / BITS + 1);
        let mut at = number as usize;
        for level in &mut self.levels {
            level[at / BITS] |= bit_of(at);
            at /= BITS;
        }
    }

    pub(super) fn remove(&mut self, number: u32) {
        self.clear_bits(number as usize / BITS, bit_of(number as usize));
    }

    /// Removes the consecutive numbers just below `end`, and returns the lowest number removed (`end` if there was
    /// none).
    pub(super) fn remove_trailing(&mut self, end: u32) -> u32 {
        let mut end = end as usize;
        // Each round removes the part of the run that lies in one word.
        while let Some(last) = end.checked_sub(1) {
            let word_index = last / BITS;
            let Some(&word) = self.levels.first().and_then(|level| level.get(word_index)) else { break };
            let bits_above_last = BITS - 1 - last % BITS;
            let run_len = (word << bits_above_last).leading_ones() as usize;
            if run_len == 0 {
                break;
            }
            end -= run_len;
            let run_mask = u64::MAX >> (BITS - run_len);
            self.clear_bits(word_index, run_mask << (end % BITS));
        }
        end as u32
    }

    /// Clears bits of a word, and the summary bits of words that become 0.
    fn clear_bits(&mut self, mut word_index: usize, mut mask: u64) {
        for level in &mut self.levels {
            let Some(word) = level.get_mut(word_index) else { return };
            *word &= !mask;
            if *word != 0 {
                return;
            }
            mask = bit_of(word_index);
            word_index /= BITS;
        }
    }

    /// Releases the memory for numbers from `end` on. None of them may be in the set.
    pub(super) fn shrink_to(&mut self, end: u32) {
        let mut words = (end as usize).div_ceil(BITS).max(1);
        for level in &mut self.levels {
            level.truncate(words);
            level.shrink_to_fit();
            words = words.div_ceil(BITS);
        }
    }

    /// Grows level 0 to at least `words` words, and the higher levels accordingly.
    fn grow(&mut self, mut words: usize) {
        for height in 0.. {
            match self.levels.get_mut(height) {
                Some(level) if level.len() < words => level.resize(words, 0),
                Some(level) => words = level.len(),
                None => self.push_level(words),
            }
            if words == 1 {
                return;
            }
            words = words.div_ceil(BITS);
        }
    }

    fn push_level(&mut self, words: usize) {
        let mut level = vec![0; words];
        if let Some(below) = self.levels.last() {
            // The former top level had a single word until now, so only that word can have bits.
            debug_assert!(below[1..].iter().all(|word| *word == 0));
            level[0] = u64::from(below[0] != 0);
        }
        self.levels.push(level);
    }
}

/// Returns the mask that selects the bit with this index within its word.
fn bit_of(index: usize) -> u64 {
    1 << (index % BITS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::TestRng;
    use std::collections::BTreeSet;

    #[test]
    fn behaves_like_a_set() {
        for seed in 0..100 {
            let mut rng = TestRng(seed);
            let mut set = FreeIds::default();
            let mut model = BTreeSet::new();
            let bound = [3, 64, 65, 5_000, 300_000][seed as usize % 5];
            for step in 0..1_000 {
                let number = rng.below(bound) as u32;
                match rng.below(5) {
                    0..2 => {
                        set.insert(number);
                        model.insert(number);
                    }
                    2 => {
                        set.remove(number);
                        model.remove(&number);
                    }
                    3 => {
                        if let Some(first) = model.pop_first() {
                            assert_eq!(set.first(), Some(first), "seed {seed}, step {step}");
                            set.remove(first);
                        }
                    }
                    _ if rng.one_in(2) => set.shrink_to(model.last().map_or(0, |last| last + 1)),
                    _ => {
                        let end = number + rng.below(200) as u32;
                        (number..end).for_each(|number| set.insert(number));
                        model.extend(number..end);
                        let mut run_start = end;
                        while run_start > 0 && model.remove(&(run_start - 1)) {
                            run_start -= 1;
                        }
                        assert_eq!(set.remove_trailing(end), run_start, "seed {seed}, step {step}");
                    }
                }
                assert_eq!(set.first(), model.first().copied(), "seed {seed}, step {step}");
            }
        }
    }
}
