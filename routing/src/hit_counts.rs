//! The cache hits that a node predicts, and the hits that the engines report.

use std::ops::AddAssign;

/// Prompt tokens, with the predicted and the actual cache hits.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct HitCounts {
    /// Prompt tokens that were routed.
    pub asked: f64,
    /// Routed tokens that were predicted to be cached.
    pub predicted: f64,
    /// Tokens whose engine was chosen without exact tokens, or without reports of its cache.
    pub estimated: f64,
    /// Tokens that the engines looked up in their caches.
    pub queried: f64,
    /// Tokens that the engines found in their caches.
    pub found: f64,
}

impl AddAssign for HitCounts {
    fn add_assign(&mut self, more: Self) {
        self.asked += more.asked;
        self.predicted += more.predicted;
        self.estimated += more.estimated;
        self.queried += more.queried;
        self.found += more.found;
    }
}
