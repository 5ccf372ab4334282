//! Answers lookups and aggregate queries. It reads shared tables without locks and never changes the replicated state.
//!
//! One lookup, [`view::View::lookup`]:
//!
//! 1. `config`: merge the tenant's policy with the node's defaults.
//! 2. `scope_cache`: find the names in the catalog: (tenant, model), hash scheme, adapter.
//! 3. `resolve`: decide what to look up: the request's chain of block hashes, its single hash, or hashes computed
//!    from its tokens (`block_size`). Some requests are answered here, for example with POLICY_REQUIRES_CHAIN.
//! 4. `match_rule`: find how many blocks each replica matches. `resume_points` shortens the matches of
//!    hybrid models.
//! 5. `search`, `scoring`, `weight_rule`: score each match by its tokens, freshness, the replica's pressure, and how
//!    few other replicas match as well.
//! 6. `ranking`, `sort`: order the replicas, best first.
//! 7. `thresholds`: the answer is PREFIX_MATCH if enough tokens match and the best score is high enough.
//! 8. `fallback`: otherwise the answer is TENANT_HOT (replicas with a good hit rate, only if nothing matched a single
//!    hash), UNKNOWN_TENANT, UNKNOWN_MODEL or UNKNOWN_HASH_SCHEME, AFFINITY_HINT (`affinity`), or NO_HINT.
//! 9. `response`: hand out the answer, borrowed from the index.
//!
//! An answer that isn't PREFIX_MATCH names the gate that refused it (`reason`). `explain` shows all steps of one
//! lookup. `matches` finds the replicas that hold the first blocks, for callers that choose one themselves.
//! `aggregates` has the queries for operators: GetCacheState, GET /snapshot and the models for metrics.

pub(crate) mod affinity;
pub(crate) mod aggregates;
pub(crate) mod block_size;
pub(crate) mod config;
pub(crate) mod depths;
pub(crate) mod explain;
pub(crate) mod explanation;
pub(crate) mod fallback;
pub(crate) mod heartbeats;
pub(crate) mod match_rule;
pub(crate) mod matches;
pub(crate) mod ranking;
pub(crate) mod reason;
pub(crate) mod replica_set;
pub(crate) mod request;
pub(crate) mod resolve;
pub(crate) mod response;
pub(crate) mod resume_points;
pub(crate) mod scope_cache;
pub(crate) mod scoring;
pub(crate) mod scratch;
pub(crate) mod search;
pub(crate) mod sort;
pub(crate) mod tenants;
pub(crate) mod thresholds;
pub(crate) mod view;
pub(crate) mod weight_rule;
