//! The settings of the queue, and the claim with which a request asks [`crate::pick`] for admission.

use crate::engines::client_keys::Validity;
use crate::engines::engine::Engine;
use crate::pick::{Claim, HashedPrefix, Policy, Wait};
use crate::request::prompt::{Checkpoint, Digests};
use crate::{Reason, Waits};
use axum::http::{HeaderMap, HeaderName};
use parking_lot::Mutex;
use prefixd_kinds::instructions::PRIORITY_HEADER;
use prefixd_net::keys::{self, ClientId, Key};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Headers in which agents and gateways name a session.
pub(crate) const SESSION_HEADERS: [&str; 5] =
    ["x-session-id", "session-id", "session_id", "x-claude-code-session-id", "x-session-affinity"];
/// Header in which Claude Code names a subagent within a session.
const AGENT_HEADER: &str = "x-claude-code-agent-id";
/// Headers in which OpenAI's and Anthropic's SDKs announce their timeout, in seconds.
const TIMEOUT_HEADERS: [&str; 2] = ["x-stainless-timeout", "x-stainless-read-timeout"];
/// Longest announced timeout that isn't ignored.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// Bytes of text between two hashed prefixes of an outline.
const OUTLINE_BYTES: usize = 2 << 10;
/// Maximum number of hashed prefixes of an outline. The rest of a longer prompt is assumed to be unshared.
const MAX_OUTLINE: usize = 1_024;
/// Maximum number of tokens of a request without an outline that needs no reservation.
const MAX_UNRESERVED_TOKENS: u32 = 1_024;
/// The highest priority in the queue.
const MAX_PRIORITY: i32 = 255;
/// The name that stands for all pools.
const ALL_POOLS: &str = "*";

/// Settings of the policies and the queue. The default holds no request.
#[derive(Clone, Debug, Default)]
pub struct AdmissionConfig {
    /// The policies by the name of their pool, or `*` for all other pools.
    pub policies: BTreeMap<String, Policy>,
    /// False if requests are neither held nor reordered.
    pub is_enabled: bool,
    /// Maximum wait of a request.
    pub timeout: Duration,
    /// Header with the priority of a request.
    pub priority_header: Option<HeaderName>,
    /// Waiting requests of an engine from which it gets no more; 0 for no limit.
    pub max_waiting_requests: u32,
    /// Cancelled when the node is about to stop. Requests then pass.
    pub stopping: CancellationToken,
}

impl AdmissionConfig {
    pub(super) fn policy_of(&self, pool: &str) -> Policy {
        self.policies.get(pool).or(self.policies.get(ALL_POOLS)).copied().unwrap_or_default()
    }

    /// True if no pool is routed by its caches.
    pub(super) fn has_only_simple_policies(&self) -> bool {
        self.policies.contains_key(ALL_POOLS) && self.policies.values().all(|policy| policy.is_simple())
    }

    /// The client of a request, by a function that returns the value of a header.
    pub(crate) fn client<'h>(&self, header: impl Fn(&str) -> Option<&'h str>) -> Client {
        let id = ClientId::of_headers(header("authorization"), header("x-api-key"));
        let priority = self.priority_header.as_ref().and_then(|name| header(name.as_str())?.trim().parse().ok());
        let priority = priority.map(|given: i64| given.clamp((-MAX_PRIORITY).into(), MAX_PRIORITY.into()) as i32);
        let engine_priority = header(PRIORITY_HEADER).and_then(|value| value.trim().parse::<i64>().ok());
        let engine_priority = engine_priority.map(|asked| asked.clamp(i32::MIN.into(), i32::MAX.into()) as i32);
        let agent = header(AGENT_HEADER).map_or(0, |name| xxh3_64(name.as_bytes()));
        let session = SESSION_HEADERS
            .into_iter()
            .find_map(&header)
            .filter(|name| !name.is_empty())
            .map(|name| xxh3_64_with_seed(name.as_bytes(), agent));
        let timeout = TIMEOUT_HEADERS.into_iter().filter_map(&header).filter_map(parse_timeout).min();
        let has_rivals = self.priority_header.is_some();
        Client { id, priority, engine_priority, session, timeout, has_rivals, ..Client::default() }
    }

    /// The same for the headers of an HTTP request.
    pub(crate) fn http_client(&self, headers: &HeaderMap) -> Client {
        self.client(|name| headers.get(name)?.to_str().ok())
    }
}

/// Parses the value of a timeout header. SDKs send 0 or a word if they have no timeout.
fn parse_timeout(value: &str) -> Option<Duration> {
    let seconds = value.trim().parse().ok()?;
    Duration::try_from_secs_f64(seconds).ok().filter(|timeout| !timeout.is_zero() && *timeout <= MAX_TIMEOUT)
}

/// Who sent a request, for the order of the queue.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Client {
    pub(crate) id: ClientId,
    /// Whether the engines accept the request's key, if the proxy passes the key through.
    pub(crate) passed_key: Option<Validity>,
    /// The priority from its key and from `--priority-header`. Higher values go first.
    pub(super) priority: Option<i32>,
    /// The priority that it has addressed to the engine, in vLLM's header or in the body. Lower values go first.
    pub(super) engine_priority: Option<i32>,
    /// Hash of its session header, and of the header that names a subagent.
    pub(super) session: Option<u64>,
    /// Time for which the client's SDK waits for a response, if the SDK announces it.
    pub(crate) timeout: Option<Duration>,
    pub(super) weight: u16,
    /// See [`Claim::has_rivals`].
    pub(super) has_rivals: bool,
}

impl Client {
    /// The client that a gateway names. Empty names and zeros stand for no value.
    pub(crate) fn named(tenant: &str, name: &str, weight: u32, priority: i32, session: &str) -> Self {
        let id = ClientId(keys::hash(&[b"gateway", tenant.as_bytes(), name.as_bytes()]) as u64);
        Self {
            id: if name.is_empty() { ClientId::of_headers(None, None) } else { id },
            priority: (priority != 0).then(|| priority.clamp(-MAX_PRIORITY, MAX_PRIORITY)),
            session: (!session.is_empty()).then(|| xxh3_64(session.as_bytes())),
            weight: u8::try_from(weight).unwrap_or(u8::MAX).into(),
            has_rivals: !name.is_empty() || priority != 0,
            ..Self::default()
        }
    }

    /// Applies a key of the token file. A header can only lower the priority of a key that has one.
    pub(crate) fn with_key(self, key: &Key) -> Self {
        let priority = key.priority.map(i32::from).into_iter().chain(self.priority).min();
        let weight = key.weight.map_or(0, u16::from);
        Self { id: key.client, priority, weight, has_rivals: self.has_rivals || key.has_rivals, ..self }
    }

    /// Adds the field `priority` that the sanitizer has found in the body. As in vLLM, the header overrides the field.
    pub(crate) fn with_body_priority(self, field: &OnceLock<i32>) -> Self {
        Self { engine_priority: self.engine_priority.or(field.get().copied()), ..self }
    }

    /// The priority in the queue of a request that asks the engine for a priority, where lower values go first. Any
    /// client may go last. Only a trusted client may go first, and not ahead of the priority that it was given.
    pub(super) fn priority_after_asking(&self, asked: i32, is_trusted: bool) -> i32 {
        let may_ask = asked > 0 || asked < 0 && is_trusted;
        if !may_ask {
            return self.priority.unwrap_or(0);
        }
        asked.saturating_neg().min(self.priority.unwrap_or(MAX_PRIORITY))
    }

    /// The maximum wait in a queue with this timeout. It ends a tenth before the client's own timeout, so that the
    /// client receives the refusal.
    pub(super) fn max_wait(&self, queue_timeout: Duration) -> Duration {
        match self.timeout {
            Some(timeout) => queue_timeout.min(timeout - timeout / 10),
            None => queue_timeout,
        }
    }

    /// True if the engines probably refuse its key. Nothing about its request may then depend on the prompts of others.
    pub(crate) fn is_doubtful(&self) -> bool {
        self.passed_key == Some(Validity::Doubtful)
    }
}

/// Information collected during routing. The proxy records it even if the request is refused or abandoned.
#[derive(Default)]
pub(crate) struct Notes {
    pub(crate) model: OnceLock<Arc<str>>,
    pub(crate) pool: OnceLock<Arc<str>>,
    /// The policy at the arrival of the request.
    pub(crate) policy: OnceLock<Policy>,
    /// The field `stream`, once the body is parsed. The proxy reads it while the request waits.
    pub(crate) stream: Arc<OnceLock<Option<bool>>>,
    /// When the request entered the queue, if it did in its current phase.
    pub(crate) queued_at: OnceLock<Instant>,
    /// The time that the request has spent in the queue.
    pub(crate) waits: Mutex<Waits>,
    /// Set if the engines will probably reject the waiting request.
    pub(crate) likely_rejection: OnceLock<LikelyRejection>,
}

impl Notes {
    /// A copy of the notes that describe a finished choice.
    pub(crate) fn of_choice(&self) -> Self {
        Self {
            model: self.model.clone(),
            pool: self.pool.clone(),
            policy: self.policy.clone(),
            stream: Arc::clone(&self.stream),
            queued_at: self.queued_at.clone(),
            waits: Mutex::new(self.waits.lock().clone()),
            likely_rejection: OnceLock::new(),
        }
    }
}

/// The router's guess that the engines will reject a request.
pub(crate) struct LikelyRejection {
    /// The engine to ask.
    pub(crate) engine: Arc<Engine>,
    /// True if the request names an unknown model or stored response. Otherwise the status 404 means that only this
    /// engine has lost the model.
    pub(crate) expects_not_found: bool,
    /// A hash that is the same when a client repeats the request.
    pub(crate) fingerprint: u64,
}

/// One attempt to choose an engine for a request.
#[derive(Copy, Clone)]
pub(super) struct Round {
    /// Time for which the request has been queued.
    pub(super) waited: Duration,
    /// True if the request has already waited at this node. Engines are not queried for it again.
    pub(super) is_repeated: bool,
    /// False if the request gets an engine although none has room.
    pub(super) may_wait: bool,
    /// Distinguishes equal requests in the queue.
    pub(super) nonce: u64,
    /// The pool's policy, which may change while a request waits.
    pub(super) policy: Policy,
}

/// Why a request must wait or can't be routed.
#[derive(Copy, Clone, Debug)]
pub(super) enum NoRoute {
    Because(Reason),
    Wait(Wait),
}

impl From<Reason> for NoRoute {
    fn from(reason: Reason) -> Self {
        Self::Because(reason)
    }
}

/// The claim of a prompt with one sequence on cache capacity. [`crate::router::Router::claim`] completes it.
pub(super) fn claim_of_prompt(digests: &Digests, tokens: u32) -> Claim {
    let tokens_per_byte = f64::from(tokens) / digests.end.bytes.max(1) as f64;
    // Prompts that consist mostly of deferred tools share their room only if these are equal.
    let tools = if digests.option_bytes > digests.end.bytes { digests.deferred_tools } else { 0 };
    let marked = digests.chain.iter().filter(|at| at.messages.is_none() && at.bytes.is_multiple_of(OUTLINE_BYTES));
    let prefix = |at: &Checkpoint| HashedPrefix {
        tokens: (at.bytes as f64 * tokens_per_byte) as u32,
        hash: (at.digest ^ tools) as u64,
    };
    let outline: Arc<[HashedPrefix]> = marked.take(MAX_OUTLINE).map(prefix).collect();
    let digest = digests.whole as u64;
    if outline.is_empty() {
        claim_of_size(tokens, digest)
    } else {
        Claim { outline, tokens, digest, ..Claim::default() }
    }
}

/// The same for a request that shares nothing with others, as far as is known. `digest` is a hash of the request.
pub(super) fn claim_of_size(tokens: u32, digest: u64) -> Claim {
    let needs_reservation = tokens > MAX_UNRESERVED_TOKENS;
    let outline =
        if needs_reservation { Arc::from([HashedPrefix { tokens: 1, hash: digest }]) } else { Arc::default() };
    Claim { outline, tokens, digest, ..Claim::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_ends_before_an_announced_timeout() {
        let limit = Duration::from_secs(100);
        for announcing in TIMEOUT_HEADERS {
            let max_wait = |value: &'static str| {
                AdmissionConfig::default().client(|name| (name == announcing).then_some(value)).max_wait(limit)
            };
            assert_eq!(max_wait("20"), Duration::from_secs(18));
            assert_eq!(max_wait("2.5"), Duration::from_millis(2_250));
            for value in ["600", "0", "-1", "NOT_GIVEN", "None", "NaN", "inf", "1e19", "1e300"] {
                assert_eq!(max_wait(value), limit, "{value}");
            }
        }
    }

    #[test]
    fn any_client_may_go_last_and_only_a_trusted_client_first() {
        for (given, asked, is_trusted, expected) in [
            (None, 10, false, -10),
            (Some(5), 10, false, -10),
            (None, -10, false, 0),
            (Some(5), 0, false, 5),
            (None, -10, true, 10),
            (Some(5), -10, true, 5),
            (None, i32::MIN, true, MAX_PRIORITY),
        ] {
            let client = Client { priority: given, ..Client::default() };
            assert_eq!(client.priority_after_asking(asked, is_trusted), expected, "{given:?} {asked} {is_trusted}");
        }
    }

    #[test]
    fn a_time_in_milliseconds_as_the_priority_goes_last() {
        let client = AdmissionConfig::default().client(|name| (name == PRIORITY_HEADER).then_some("1800000000000"));
        assert_eq!(client.engine_priority, Some(i32::MAX));
    }

    #[test]
    fn a_header_cannot_exceed_the_priority_of_its_key() {
        let key = Key { priority: Some(5), ..Key::default() };
        for (priority, expected) in [(None, 5), (Some(9), 5), (Some(2), 2)] {
            assert_eq!(Client { priority, ..Client::default() }.with_key(&key).priority, Some(expected));
        }
    }
}
