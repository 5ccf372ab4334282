//! Infers the block size of one replica from the token counts of its entries.
//!
//! An entry has the number of tokens up to the end of its block. A prompt in blocks of 64 tokens therefore leaves the
//! counts 64, 128, 192 and so on, in whatever form and order its blocks were reported. Two entries whose counts are
//! consecutive multiples of a size are a *link* of that size. The block size is the size with the most links: a
//! multiple of the true size has at most half as many, and a divisor has only those that stray entries add.

/// Number of the lowest token counts that are examined. It limits the work for each log entry.
const EXAMINED_ROWS: usize = 256;
/// Number of the lowest token counts that suggest a size.
const SUGGESTING_ROWS: usize = 8;
/// Block sizes that are accepted without a link, for caches that hold only first blocks.
const USUAL_SIZES: [u32; 4] = [16, 32, 64, 128];
/// Smallest difference between two token counts that suggests a size. Hashes of whole prefixes differ by a few tokens
/// by chance, so a smaller size is considered only if the replica holds a first block of that size.
const MIN_SUGGESTING_GAP: u32 = 16;

/// Number of a replica's entries in a scope, by token count.
#[derive(Default)]
pub(crate) struct TokenHistogram {
    /// Sorted by token count. No row is empty.
    rows: Vec<Row>,
}

#[derive(Copy, Clone)]
struct Row {
    tokens: u32,
    entries: u32,
}

/// A block size, and the evidence for it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct InferredSize {
    /// Tokens of a block.
    pub(crate) block_tokens: u32,
    /// Pairs of entries that can be consecutive blocks.
    pub(crate) links: u64,
}

impl TokenHistogram {
    /// Adds one entry for each token count. The counts must be positive.
    pub(crate) fn add(&mut self, token_counts: &[u32]) {
        let mut expected = 0;
        for &tokens in token_counts {
            let at = self.find(tokens, expected).unwrap_or_else(|at| {
                self.rows.insert(at, Row { tokens, entries: 0 });
                at
            });
            self.rows[at].entries += 1;
            expected = at + 1;
        }
    }

    /// Removes one entry for each token count, and ignores counts that have no entry.
    pub(crate) fn remove(&mut self, token_counts: &[u32]) {
        let mut expected = 0;
        let mut has_empty_rows = false;
        for &tokens in token_counts {
            let Ok(at) = self.find(tokens, expected) else { continue };
            let row = &mut self.rows[at];
            row.entries = row.entries.saturating_sub(1);
            has_empty_rows |= row.entries == 0;
            expected = at + 1;
        }
        if has_empty_rows {
            self.rows.retain(|row| row.entries > 0);
            if self.rows.len() < self.rows.capacity() / 4 {
                self.rows.shrink_to_fit();
            }
        }
    }

    /// Binary search for the row of a token count. Tries `expected` first, since the counts of a chain are neighbours.
    fn find(&self, tokens: u32, expected: usize) -> Result<usize, usize> {
        if self.rows.get(expected).is_some_and(|row| row.tokens == tokens) {
            return Ok(expected);
        }
        self.rows.binary_search_by_key(&tokens, |row| row.tokens)
    }

    /// True if no entry is counted.
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the smallest size that links more than half of the entries. Otherwise returns the size with the most
    /// links, the larger one on a tie. `None` if the entries fit no size.
    pub(crate) fn infer(&self) -> Option<InferredSize> {
        let rows = &self.rows[..self.rows.len().min(EXAMINED_ROWS)];
        let entries: u64 = rows.iter().map(|row| u64::from(row.entries)).sum();
        let mut best: Option<InferredSize> = None;
        for block_tokens in suggested_sizes(rows) {
            let Some(size) = evaluate(rows, entries, block_tokens) else { continue };
            if size.links * 2 > entries {
                // The usual case, which takes a single pass over the rows.
                return Some(size);
            }
            if best.is_none_or(|best| size.links >= best.links) {
                best = Some(size);
            }
        }
        best
    }
}

/// The lowest token counts and the differences between them, in ascending order.
fn suggested_sizes(rows: &[Row]) -> Vec<u32> {
    let mut sizes = Vec::with_capacity(2 * SUGGESTING_ROWS);
    let mut previous_tokens = 0;
    for row in rows.iter().take(SUGGESTING_ROWS) {
        sizes.push(row.tokens);
        let gap = row.tokens - previous_tokens;
        if gap >= MIN_SUGGESTING_GAP {
            sizes.push(gap);
        }
        previous_tokens = row.tokens;
    }
    sizes.sort_unstable();
    sizes.dedup();
    sizes
}

/// Counts the links of a size. Returns `None` if fewer than half of the `entries` in the rows end at a multiple of the
/// size, or if an unusual size has no link.
fn evaluate(rows: &[Row], entries: u64, block_tokens: u32) -> Option<InferredSize> {
    let mut aligned_entries = 0;
    let mut links = 0;
    let mut previous: Option<&Row> = None;
    for row in rows.iter().filter(|row| row.tokens.is_multiple_of(block_tokens)) {
        aligned_entries += u64::from(row.entries);
        if let Some(previous) = previous
            && row.tokens - previous.tokens == block_tokens
        {
            links += u64::from(row.entries.min(previous.entries));
        }
        previous = Some(row);
    }
    let fits_enough_entries = aligned_entries * 2 >= entries;
    let has_evidence = links > 0 || USUAL_SIZES.contains(&block_tokens);
    (fits_enough_entries && has_evidence).then_some(InferredSize { block_tokens, links })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Token counts of the blocks `first..=last` of a prompt, counted from 1.
    fn blocks(block_tokens: u32, first: u32, last: u32) -> Vec<u32> {
        (first..=last).map(|block| block * block_tokens).collect()
    }

    #[test]
    fn infers_the_size_from_token_counts() {
        let whole_prefixes: Vec<u32> = (65..465).collect();
        let cases = [
            ("one prompt", vec![blocks(64, 1, 4)], Some(64)),
            ("pages of one token", vec![blocks(1, 1, 1_000)], Some(1)),
            ("a hybrid model", vec![blocks(528, 1, 2)], Some(528)),
            ("only a first block", vec![vec![64]], Some(64)),
            ("only the middle of a prompt", vec![blocks(48, 10, 12)], Some(48)),
            ("scattered later blocks", vec![blocks(64, 1, 2), vec![640, 1_344, 2_048, 4_096]], Some(64)),
            ("stray entries", vec![blocks(64, 1, 8), vec![1, 16, 32, 100]], Some(64)),
            ("one prompt from before an upgrade", vec![blocks(64, 1, 8).repeat(10), blocks(16, 1, 32)], Some(64)),
            ("prompts that differ in their last block", vec![blocks(16, 1, 3), vec![64; 1_000]], Some(16)),
            ("chains beside whole prefixes", vec![blocks(64, 1, 4).repeat(400), whole_prefixes.clone()], Some(64)),
            ("one whole prefix", vec![vec![100]], None),
            ("a few whole prefixes", vec![vec![100, 101, 256, 777, 1_024]], None),
            ("many whole prefixes", vec![whole_prefixes], None),
        ];
        for (name, token_counts, expected) in cases {
            let mut histogram = TokenHistogram::default();
            histogram.add(&token_counts.concat());
            assert_eq!(histogram.infer().map(|size| size.block_tokens), expected, "{name}");
        }
    }
}
