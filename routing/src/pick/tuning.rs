//! The parameters of the choice. They have no flags: only simulations vary them. docs/contributing/router-design.md
//! shows the effect of each weight.

/// How a ledger chooses. Weights are relative to the time before a request's own first token.
#[derive(Copy, Clone, Debug, PartialEq)]
pub struct Tuning {
    /// Weight of the time of the answer, and of the time that the answer adds to the other answers.
    pub answer: f64,
    /// Weight of the time for which the prefill interrupts the other answers.
    pub interruption: f64,
    /// Weight of the time for which later turns of the replica's conversations would wait for the prefill.
    pub blocking: f64,
    /// Weight of the wait for a slot, for memory and for an adapter's place.
    pub room: f64,
    /// Cost of taking a free place for an adapter while places are scarce, as a share of the time of an answer.
    pub place: f64,
    /// Weight of the tokens that were sent to a replica recently. It spreads requests even if no replica is busy.
    pub recent: f64,
    /// Extra cost of computing a token that at most one replica has cached, besides its time.
    pub rare: f64,
    /// Increase of `rare` for each answer in flight on the least busy replica of a saturated pool.
    pub congestion: f64,
    /// Number of expected future uses of a prefix for each of its recent uses.
    pub popularity: f64,
    /// Expected uses of the system prompt and the tools of a new agent.
    pub agent_turns: f64,
    /// Weight of a token that is transferred to a decode replica, where it occupies the cache.
    pub transferred: f64,
    /// Cost of pulling a token, besides its time. The copy displaces other prefixes from the cache.
    pub pulled: f64,
    /// Share by which `answer` and `recent` drop while a conversation can be pulled. It can then move once its replica
    /// has a queue, and isn't pulled just to even out the load.
    pub pullable: f64,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            answer: 0.3,
            interruption: 0.2,
            blocking: 0.5,
            room: 1.0,
            place: 0.25,
            recent: 0.03,
            rare: 2.0,
            congestion: 1.0,
            popularity: 1.0,
            agent_turns: 32.0,
            transferred: 0.03,
            pulled: 0.1,
            pullable: 0.75,
        }
    }
}
