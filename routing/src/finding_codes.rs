//! Codes of the findings that the router makes. docs/findings.md describes each code.

use prefixd_proto::finding::Code;

/// Many recent requests for a model have failed through no fault of their clients.
pub const REQUESTS_FAILING: Code = Code::new("requests_failing", "Clients get errors");

/// Requests keep waiting in the queue of a pool.
pub const POOL_SATURATED: Code = Code::new("pool_saturated", "Clients wait for a saturated pool");

/// Many recent requests for a model have waited long, in prefixd or at an engine.
pub const LONG_WAITS: Code = Code::new("long_waits", "Clients wait");

/// An engine that should work fails this node's health checks.
pub const ENGINES_UNHEALTHY: Code = Code::new("engines_unhealthy", "Engines are unhealthy");

/// The operator has drained every engine of a model in a pool.
pub const ENGINES_DRAINED: Code = Code::new("engines_drained", "All engines of a model are drained");

/// A host in `--engines` has no address.
pub const HOST_UNRESOLVED: Code = Code::new("host_unresolved", "An engine's host name can't be resolved");

/// A source of pods in `--engines` matches no ready pod.
pub const NO_READY_PODS: Code = Code::new("no_ready_pods", "A pool has no ready pod");

/// Sidecars have registered addresses that the router must not use.
pub const ADDRESS_REFUSED: Code = Code::new("address_refused", "Registered engines receive no requests");

/// Engines that were added to the default pool take the requests of a configured pool.
pub const POOL_BYPASSED: Code = Code::new("pool_bypassed", "A pool is bypassed");

/// Engines are listed, but the proxy and the ports for gateways are off.
pub const NO_FRONTEND: Code = Code::new("no_frontend", "No port accepts requests");

/// An engine still receives the previous key.
pub const ENGINE_KEY_PENDING: Code = Code::new("engine_key_pending", "An engine hasn't accepted the new key");

/// An engine refuses the operator's key, or needs one.
pub const ENGINE_KEY_REFUSED: Code = Code::new("engine_key_refused", "An engine refuses the key");

/// The roles or the settings of engines prevent a separate prefill.
pub const SEPARATE_PREFILL_BROKEN: Code = Code::new("separate_prefill_broken", "Separate prefill doesn't work");

/// Many recent requests were refused, or routed without regard to caches.
pub const BLIND_ROUTING: Code = Code::new("blind_routing", "Requests are not routed by their cache");

/// A local tokenizer produces other token ids than the engine.
pub const TOKENIZER_MISMATCH: Code = Code::new("tokenizer_mismatch", "A tokenizer differs from the engine's");

/// A node's process from before an upgrade in place hasn't exited.
pub const UPGRADE_UNFINISHED: Code = Code::new("upgrade_unfinished", "A previous process still uses the engines");
