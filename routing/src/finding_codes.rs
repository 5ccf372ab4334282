//! Codes of the findings that the router makes.
//!
//! `just generate-references` copies the doc comments into docs/findings.md, so their links are relative to that page.

use prefixd_proto::finding::Code;

/// Over 5% of a model's recorded requests have failed within 30 s, through no fault of their clients.
pub const REQUESTS_FAILING: Code = Code::new("requests_failing", "Clients get errors");

/// Requests keep waiting in the queue. The finding says
/// [how many engines the pool needs](queue-requests.md#scale-the-engines).
pub const POOL_SATURATED: Code = Code::new("pool_saturated", "Clients wait for a saturated pool");

/// Over 5% of a model's requests have waited 10 s or more, in prefixd or at an engine. The finding names the
/// [cause](inspect-requests.md#why-requests-wait).
pub const LONG_WAITS: Code = Code::new("long_waits", "Clients wait");

/// Engines fail their [health checks](manage-engines.md#check-engine-health). An engine that the nodes don't contact
/// also counts from its third error in a row, until it answers a request.
pub const ENGINES_UNHEALTHY: Code = Code::new("engines_unhealthy", "Engines are unhealthy");

/// All engines of a model are [drained](manage-engines.md).
pub const ENGINES_DRAINED: Code = Code::new("engines_drained", "All engines of a model are drained");

/// A host name in `--engines` has no address.
pub const HOST_UNRESOLVED: Code = Code::new("host_unresolved", "An engine's host name can't be resolved");

/// A source of pods in `--engines` matches no ready pod.
pub const NO_READY_PODS: Code = Code::new("no_ready_pods", "A pool has no ready pod");

/// Sidecars have registered addresses to which the router sends no requests.
pub const ADDRESS_REFUSED: Code = Code::new("address_refused", "Registered engines receive no requests");

/// Engines that were added to the default pool take the requests of a configured pool.
pub const POOL_BYPASSED: Code = Code::new("pool_bypassed", "A pool is bypassed");

/// `--engines` lists engines, but no port accepts requests for them.
pub const NO_FRONTEND: Code = Code::new("no_frontend", "No port accepts requests");

/// An engine hasn't accepted the new key in `--engine-key-file`, and still receives the previous key.
pub const ENGINE_KEY_PENDING: Code = Code::new("engine_key_pending", "An engine hasn't accepted the new key");

/// An engine refuses the key in `--engine-key-file`, or needs a key and gets none.
pub const ENGINE_KEY_REFUSED: Code = Code::new("engine_key_refused", "An engine refuses the key");

/// The roles or the settings of engines prevent a [separate prefill](separate-prefill.md).
pub const SEPARATE_PREFILL_BROKEN: Code = Code::new("separate_prefill_broken", "Separate prefill doesn't work");

/// At least a quarter of this node's recent requests were refused, or routed without regard to caches.
pub const BLIND_ROUTING: Code = Code::new("blind_routing", "Requests are not routed by their cache");

/// The engines of a model keep showing other token ids than the nodes have. Its predictions are then estimates.
pub const TOKENIZER_MISMATCH: Code = Code::new("tokenizer_mismatch", "A tokenizer differs from the engine's");

/// The process from before an [upgrade](upgrade.md) still uses the engines. Only `prefixd ctl engine` reports this
/// finding.
pub const UPGRADE_UNFINISHED: Code = Code::new("upgrade_unfinished", "A previous process still uses the engines");
