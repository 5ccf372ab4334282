//! Answers that borrow from the index, so that they can be written to the wire without copying names.

use crate::catalog::directory::ReplicaSlots;
use crate::command::EntryAccesses;
use crate::lookup::match_rule::of_slot;
use crate::lookup::ranking::Ranking;
use crate::lookup::reason::{Gate, Reason};
use crate::lookup::request::{LookupAnswer, ReplicaScore};
use crate::lookup::scoring::Freshness;
use crate::store::chain_lookup::Match;
use crate::store::reported_tier;
use std::sync::Arc;

/// Result of a ranking, with the names of its replicas.
#[derive(Copy, Clone)]
pub(crate) struct RankedMatches<'i> {
    pub(crate) ranking: &'i Ranking,
    /// The slots with which the ranking was made, so its replica orders are valid indexes.
    pub(crate) slots: &'i ReplicaSlots,
    pub(crate) freshness: Freshness,
    /// The matches among the blocks on GPUs, ascending by slot, if the request asks for them.
    pub(crate) gpu_matches: Option<&'i [Match]>,
}

/// Element of [`RankedMatches`].
pub(crate) struct RankedMatch<'i> {
    pub(crate) found: &'i Match,
    pub(crate) replica: &'i Arc<str>,
    score: f32,
}

impl<'i> RankedMatches<'i> {
    /// Ranked matches with replica and score, best first.
    #[inline]
    pub(crate) fn iter(self) -> impl Iterator<Item = RankedMatch<'i>> {
        let replicas = self.slots.sorted();
        self.ranking.iter().map(move |(key, found)| RankedMatch {
            found,
            replica: &replicas[key.order() as usize].name,
            score: key.score(),
        })
    }

    #[inline]
    fn scores(self) -> impl Iterator<Item = ScoreRef<'i>> {
        self.iter().map(move |RankedMatch { found, replica, score }| ScoreRef {
            replica,
            score,
            matched_tokens: found.tokens,
            hit_prob: self.freshness.of_unexpired(found.seen_us),
            tier: reported_tier(found.coldness),
            gpu_tokens: self
                .gpu_matches
                .map(|all| of_slot(all, found.slot).map_or(0, |gpu| gpu.tokens.min(found.tokens))),
        })
    }
}

/// Scores of an answer.
#[derive(Copy, Clone)]
pub(crate) enum Scores<'i> {
    /// The scores of a PREFIX_MATCH.
    Ranked(RankedMatches<'i>),
    /// The scores of any other answer.
    Listed(&'i [ReplicaScore]),
}

/// Answer to a lookup that borrows from the index. While it exists the reader is pinned, which delays the reuse of
/// memory: use it briefly.
pub struct AnswerRef<'i> {
    /// Reason code.
    pub reason: Reason,
    /// Gate that refused a PREFIX_MATCH; `None` if the reason is PREFIX_MATCH.
    pub gate: Option<Gate>,
    /// True if the response must repeat the request's adapter_id.
    pub adapter_echo: bool,
    /// See [`LookupAnswer::accesses`].
    pub accesses: Vec<EntryAccesses>,
    /// Tokens of the longest match, if a threshold has refused it. A prefix that all replicas hold is such a match.
    pub refused_tokens: i32,
    pub(crate) scores: Scores<'i>,
}

/// Recommended replica of an [`AnswerRef`]. See also [`ReplicaScore`].
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct ScoreRef<'i> {
    /// Replica id.
    pub replica: &'i Arc<str>,
    /// Score; higher is better.
    pub score: f32,
    /// Number of leading tokens that the replica holds.
    pub matched_tokens: i32,
    /// Estimated probability that the replica still holds them.
    pub hit_prob: f32,
    /// Coldest cache tier among the matched blocks.
    pub tier: i32,
    /// Number of leading matched tokens that are on the GPU, if the request asks for it.
    pub gpu_tokens: Option<i32>,
}

impl<'i> AnswerRef<'i> {
    #[inline]
    pub(crate) fn prefix_match(ranked: RankedMatches<'i>, accesses: Vec<EntryAccesses>) -> Self {
        Self {
            reason: Reason::PrefixMatch,
            gate: None,
            adapter_echo: true,
            accesses,
            refused_tokens: 0,
            scores: Scores::Ranked(ranked),
        }
    }

    /// Answer to a request for which `gate` refused a PREFIX_MATCH.
    #[inline]
    pub(crate) fn fallback(reason: Reason, gate: Gate, scores: &'i [ReplicaScore]) -> Self {
        Self {
            reason,
            gate: Some(gate),
            adapter_echo: true,
            accesses: Vec::new(),
            refused_tokens: 0,
            scores: Scores::Listed(scores),
        }
    }

    /// Answer to a request that was refused before the index was read.
    pub(crate) fn refused_early(gate: Gate) -> Self {
        Self { adapter_echo: false, ..Self::fallback(gate.reason(), gate, &[]) }
    }

    /// Number of recommended replicas.
    pub fn len(&self) -> usize {
        match self.scores {
            Scores::Ranked(ranked) => ranked.ranking.iter().len(),
            Scores::Listed(scores) => scores.len(),
        }
    }

    /// True if no replica is recommended.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Scores, best first.
    #[inline]
    pub fn scores<'a>(&'a self) -> impl Iterator<Item = ScoreRef<'a>> {
        // One of the two parts is always empty. `Iterator::chain` makes the caller's loop slower.
        let (mut ranked, mut listed) = match self.scores {
            Scores::Ranked(ranked) => (Some(ranked.scores()), [].iter()),
            Scores::Listed(scores) => (None, scores.iter()),
        };
        std::iter::from_fn(
            #[inline(always)]
            move || match &mut ranked {
                Some(ranked) => ranked.next(),
                None => listed.next().map(ScoreRef::from),
            },
        )
    }

    /// Copies the answer.
    pub(crate) fn to_owned(&self) -> LookupAnswer {
        let mut scores = Vec::with_capacity(self.len());
        for ScoreRef { replica, score, matched_tokens, hit_prob, tier, .. } in self.scores() {
            scores.push(ReplicaScore { replica: Arc::clone(replica), score, matched_tokens, hit_prob, tier });
        }
        let Self { reason, gate, adapter_echo, ref accesses, .. } = *self;
        LookupAnswer { reason, gate, scores, adapter_echo, accesses: accesses.clone() }
    }
}

impl<'i> From<&'i ReplicaScore> for ScoreRef<'i> {
    fn from(owned: &'i ReplicaScore) -> Self {
        let ReplicaScore { ref replica, score, matched_tokens, hit_prob, tier } = *owned;
        Self { replica, score, matched_tokens, hit_prob, tier, gpu_tokens: None }
    }
}
