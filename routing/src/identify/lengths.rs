//! Estimates the tokens of a prompt from the size of its text, by a line through the recent prompts.
//!
//! The line's offset stands for the tokens of the template, which are most of a short prompt. Until texts of
//! different sizes show its slope, that is a guess.

/// Bytes of text for each token, before any prompt has been counted.
pub(crate) const BYTES_PER_TOKEN: usize = 4;
/// Weight that the earlier prompts keep with each new one.
const DECAY: f64 = 0.95;
/// Up to this many tokens beyond the usual number for a text are attributed to the template.
const TEMPLATE_TOKENS: f64 = 400.0;
/// The guessed slope has the weight of one text of this size.
const PRIOR_BYTES: f64 = 128.0;

/// The sums of a least-squares fit.
#[derive(Copy, Clone, Default)]
pub(crate) struct Lengths {
    count: f64,
    bytes: f64,
    tokens: f64,
    squares: f64,
    products: f64,
}

impl Lengths {
    pub(super) fn add(&mut self, bytes: u32, tokens: u32) {
        let (bytes, tokens) = (f64::from(bytes), f64::from(tokens));
        self.count = DECAY * self.count + 1.0;
        self.bytes = DECAY * self.bytes + bytes;
        self.tokens = DECAY * self.tokens + tokens;
        self.squares = DECAY * self.squares + bytes * bytes;
        self.products = DECAY * self.products + bytes * tokens;
    }

    pub(crate) fn tokens(&self, bytes: usize) -> u32 {
        let (mean_bytes, mean_tokens) = (self.bytes / self.count, self.tokens / self.count);
        let max_slope = (mean_tokens / mean_bytes).min(1.0);
        let guess = ((mean_tokens - TEMPLATE_TOKENS) / mean_bytes).max(1.0 / BYTES_PER_TOKEN as f64).min(max_slope);
        let variance = self.squares - self.bytes * mean_bytes + PRIOR_BYTES * PRIOR_BYTES;
        let covariance = self.products - self.bytes * mean_tokens + PRIOR_BYTES * PRIOR_BYTES * guess;
        let slope = (covariance / variance).clamp(0.0, max_slope);
        let offset = mean_tokens - slope * mean_bytes;
        (offset + slope * bytes as f64).round().max(1.0) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_template_of_short_prompts_does_not_inflate_a_long_one() {
        for (bytes, tokens) in [(20, 35), (100, 325)] {
            let mut lengths = Lengths::default();
            for _ in 0..100 {
                lengths.add(bytes, tokens);
            }
            assert_eq!(lengths.tokens(bytes as usize), tokens);
            assert!((24_000..30_000).contains(&lengths.tokens(100_000)), "{}", lengths.tokens(100_000));
        }
    }
}
