//! Clients that remember what was acknowledged. An acknowledged report must be found on every node, and an acknowledged
//! eviction must have removed it. A call without an acknowledgement may or may not have taken effect.
//!
//! No acknowledged write is ever repeated, and an eviction leaves a part of its chain. The loss of any acknowledged
//! write therefore changes the answer to a lookup.

use crate::cluster::{Cluster, WAIT_LIMIT};
use crate::durations::Durations;
use crate::options::sized;
use crate::retry::retry_unprocessed;
use prefixd_proto::call_failure::CallFailure;
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use prefixd_proto::inferencecache::{
    CacheEvent, CacheStateUpdate, LookupRouteRequest, LookupRouteResponse, PrefixEntry, cache_event,
};
use prefixd_proto::{ACK_AFTER_COMMIT, ACK_HEADER};
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

type Client = InferenceCacheClient<Channel>;

/// Blocks of each reported chain.
const BLOCKS: u64 = 4;
const BLOCK_TOKENS: i32 = 64;
const CHAIN_TOKENS: i32 = BLOCK_TOKENS * BLOCKS as i32;

/// A node gives up after ten seconds, and may be paused for twenty.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline of a lookup. It allows for the stalls of a busy machine.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Errors that are listed for each node.
pub const MAX_LISTED_ERRORS: usize = 20;
const MIN_PAUSE: Duration = Duration::from_millis(4);
const MAX_PAUSE: Duration = Duration::from_millis(100);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(20);
/// A producer slows down as its chains accumulate, so that a long run can look all of them up.
const PAUSE_PER_CHAIN: Duration = Duration::from_micros(10);

/// Pause after a call that took this long. It grows when the machine is busy, so that the traffic of tests that run at
/// the same time leaves CPU time for their scenarios.
fn pause_after(call: Duration) -> Duration {
    (call * 4).clamp(MIN_PAUSE, MAX_PAUSE)
}

/// State of a chain whose report was acknowledged.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum ChainState {
    Present,
    /// The eviction of its last block was sent, but not acknowledged.
    MaybeShortened,
    /// The eviction of its last block was acknowledged.
    Shortened,
}

impl ChainState {
    /// True if a lookup of the chain may match this many tokens.
    fn allows(self, matched_tokens: i32) -> bool {
        match self {
            Self::Present => matched_tokens == CHAIN_TOKENS,
            Self::MaybeShortened => Self::Present.allows(matched_tokens) || Self::Shortened.allows(matched_tokens),
            Self::Shortened => matched_tokens == CHAIN_TOKENS - BLOCK_TOKENS,
        }
    }
}

#[derive(Copy, Clone, Debug)]
struct KnownChain {
    state: ChainState,
    since: Instant,
}

#[derive(Copy, Clone, Debug)]
struct AcknowledgedCall {
    began: Instant,
    ended: Instant,
}

/// Which nodes should answer, and since when. A call that fails while its node is taken down proves nothing.
#[derive(Clone)]
pub struct Availability(Arc<Vec<AtomicU64>>);

impl Availability {
    /// One entry for each node: whether it is available now.
    pub fn new(nodes: impl IntoIterator<Item = bool>) -> Self {
        Self(Arc::new(nodes.into_iter().map(|is_available| u64::from(!is_available).into()).collect()))
    }

    /// Must be called before a node is taken down, and after it is ready again. Begins a new run.
    pub fn set(&self, node: usize, is_available: bool) {
        // Even numbers are runs; odd ones are the times between them. One number, so that no reader sees half a change.
        let next = |now: u64| now + if (now + 1).is_multiple_of(2) == is_available { 1 } else { 2 };
        self.0[node].update(Ordering::SeqCst, Ordering::SeqCst, next);
    }

    /// Number of the node's current run; `None` while it is unavailable.
    pub fn run(&self, node: usize) -> Option<u64> {
        Some(self.0[node].load(Ordering::SeqCst)).filter(|run| run.is_multiple_of(2))
    }
}

/// Reports chains to one node, as one replica of a tenant of its own.
#[derive(Clone)]
pub struct Producer {
    number: usize,
    chains: Arc<Mutex<BTreeMap<u64, KnownChain>>>,
    acknowledged: Arc<Mutex<Vec<AcknowledgedCall>>>,
    /// Errors of calls that failed while their node was available, other than UNAVAILABLE.
    pub errors: Arc<Mutex<Vec<Status>>>,
}

fn is_broken_connection(status: &Status) -> bool {
    matches!(CallFailure::from_status(status), CallFailure::Broken(_))
}

/// Hash of a block of a chain that a producer reports.
pub fn block_hash(producer: usize, chain: u64, block: u64) -> Vec<u8> {
    let mut bytes = (producer as u64).to_be_bytes().to_vec();
    bytes.extend((chain * BLOCKS + block).to_be_bytes());
    bytes
}

impl Producer {
    pub fn new(number: usize) -> Self {
        Self { number, chains: Arc::default(), acknowledged: Arc::default(), errors: Arc::default() }
    }

    fn tenant(&self) -> String {
        format!("tenant-{}", self.number)
    }

    fn blocks(&self, chain: u64) -> Vec<bytes::Bytes> {
        (0..BLOCKS).map(|block| block_hash(self.number, chain, block).into()).collect()
    }

    /// The update that reports a chain.
    pub fn update(&self, chain: u64) -> CacheStateUpdate {
        CacheStateUpdate {
            replica_id: "replica".into(),
            model_id: "model".into(),
            tenant_id: self.tenant(),
            hash_scheme: "vllm".into(),
            prefixes: vec![PrefixEntry {
                block_hashes: self.blocks(chain),
                block_token_counts: vec![BLOCK_TOKENS; BLOCKS as usize],
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    fn eviction(&self, chain: u64) -> CacheEvent {
        CacheEvent {
            r#type: cache_event::Type::PrefixEvicted.into(),
            replica_id: "replica".into(),
            model_id: "model".into(),
            tenant_id: self.tenant(),
            prefix_hash: block_hash(self.number, chain, BLOCKS - 1).into(),
            ..Default::default()
        }
    }

    /// The request that looks a chain up.
    pub fn lookup(&self, chain: u64) -> LookupRouteRequest {
        LookupRouteRequest {
            model_id: "model".into(),
            tenant_id: self.tenant(),
            hash_scheme: "vllm".into(),
            block_hashes: self.blocks(chain),
            block_token_counts: vec![BLOCK_TOKENS; BLOCKS as usize],
            ..Default::default()
        }
    }

    /// Sends the report of a chain. Returns whether the node has accepted it.
    async fn send_report(&self, client: &Client, chain: u64) -> Result<bool, Status> {
        let call =
            |mut client: Client| async move { client.report_cache_state(tokio_stream::once(self.update(chain))).await };
        Ok(retry_unprocessed(client, call).await?.into_inner().accepted)
    }

    /// Sends the eviction of a chain's last block, and waits for its commit. Returns whether the node has accepted it.
    async fn send_eviction(&self, client: &Client, chain: u64) -> Result<bool, Status> {
        let call = |mut client: Client| async move { client.publish_event(committed(self.eviction(chain))).await };
        Ok(retry_unprocessed(client, call).await?.into_inner().accepted)
    }

    /// Looks a chain up.
    async fn send_lookup(&self, client: &Client, chain: u64) -> Result<Response<LookupRouteResponse>, Status> {
        let call = |mut client: Client| async move {
            let mut request = Request::new(self.lookup(chain));
            request.set_timeout(LOOKUP_TIMEOUT);
            client.lookup_route(request).await
        };
        retry_unprocessed(client, call).await
    }

    /// Reports one new chain after another to a node until `stop`, and evicts the last block of every fourth chain.
    pub async fn run(self, client: Client, node: usize, available: Availability, stop: Arc<AtomicBool>) {
        let mut unused_chains = 0..;
        let mut previous_run = available.run(node);
        while !stop.load(Ordering::SeqCst) {
            let Some(run) = available.run(node) else {
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
                continue;
            };
            let chain = unused_chains.next().unwrap();
            let began = Instant::now();
            let accepted = with_timeout(self.send_report(&client, chain)).await;
            // Directly after a restart, the client may not have noticed that its connection is closed.
            let is_first_call = previous_run.replace(run) != Some(run);
            let used_old_connection = is_first_call && accepted.as_ref().is_err_and(is_broken_connection);
            let was_available = available.run(node) == Some(run) && !used_old_connection;
            if self.record(accepted, chain, ChainState::Present, began, was_available) {
                if chain % 4 == 3 {
                    self.set_state(chain, ChainState::MaybeShortened);
                    let began = Instant::now();
                    let accepted = with_timeout(self.send_eviction(&client, chain)).await;
                    self.record(accepted, chain, ChainState::Shortened, began, available.run(node) == Some(run));
                }
                let min_pause = (PAUSE_PER_CHAIN * self.known_chains() as u32).min(MAX_PAUSE);
                tokio::time::sleep(pause_after(began.elapsed()).max(min_pause)).await;
            } else {
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            }
        }
    }

    fn set_state(&self, chain: u64, state: ChainState) {
        self.chains.lock().unwrap().insert(chain, KnownChain { state, since: Instant::now() });
    }

    /// Records the outcome of a call. Returns whether it was acknowledged.
    fn record(
        &self,
        accepted: Result<bool, Status>,
        chain: u64,
        target: ChainState,
        began: Instant,
        was_available: bool,
    ) -> bool {
        match accepted {
            Ok(accepted) => {
                assert!(accepted, "an acknowledgement with accepted = false");
                self.record_acknowledged(chain, target, began);
                true
            }
            Err(status) => {
                if was_available && status.code() != Code::Unavailable {
                    self.errors.lock().unwrap().push(status);
                }
                false
            }
        }
    }

    /// The state is recorded first: whoever sees the call counted also sees what it did.
    fn record_acknowledged(&self, chain: u64, state: ChainState, began: Instant) {
        self.set_state(chain, state);
        let mut acknowledged = self.acknowledged.lock().unwrap();
        acknowledged.push(AcknowledgedCall { began, ended: Instant::now() });
    }

    /// Reports one chain.
    ///
    /// # Errors
    /// The call was not acknowledged.
    pub async fn report(&self, client: &Client, chain: u64) -> Result<(), Status> {
        assert!(!self.chains.lock().unwrap().contains_key(&chain), "repeating chain {chain} would hide its loss");
        let began = Instant::now();
        let accepted = self.send_report(client, chain).await?;
        assert!(accepted, "an acknowledgement with accepted = false");
        self.record_acknowledged(chain, ChainState::Present, began);
        Ok(())
    }

    /// Reports chains to one node, each until it is acknowledged: a busy machine may cost the cluster its leader for a
    /// moment. Fails on errors that a producer must not see.
    pub async fn report_all(&self, cluster: &Cluster, node: usize, chains: Range<u64>) {
        let client = cluster.nodes[node].client();
        for chain in chains {
            let attempt = async || {
                let result = self.report(&client, chain).await;
                let code = result.as_ref().err().map(Status::code);
                let is_expected = matches!(code, None | Some(Code::Unavailable | Code::ResourceExhausted));
                assert!(is_expected, "{result:?}\n{}", cluster.logs());
                result
            };
            cluster.wait("a report to be acknowledged", attempt).await;
        }
    }

    /// Describes how the answer to a lookup differs from what is known of a chain; `None` if it doesn't, or if the
    /// answer states a log index below `min_index`.
    async fn mismatch(
        &self,
        client: &Client,
        chain: u64,
        state: ChainState,
        min_index: u64,
    ) -> Result<Option<String>, Status> {
        let (headers, answer, _) = self.send_lookup(client, chain).await?.into_parts();
        let index = headers.get("x-prefixd-applied-index").map(|index| index.to_str().unwrap().parse::<u64>().unwrap());
        // During a handover, the previous process still answers lookups while its successor applies the log.
        if index.is_some_and(|index| index < min_index) {
            return Ok(None);
        }
        let matched = answer.replica_scores.first().map_or(0, |score| score.matched_tokens);
        let number = self.number;
        let is_wrong = !state.allows(matched);
        let chain = format!("chain {chain} of producer {number}");
        Ok(is_wrong.then(|| format!("{chain} is {state:?}, but matches {matched} tokens: {answer:?}")))
    }

    /// Looks up random chains whose state was known before `until`. The log up to `index` has everything acknowledged
    /// before then. Returns how many were checked, and mismatches. Chains that change meanwhile don't count.
    pub async fn check_samples(
        &self,
        client: &Client,
        until: Instant,
        index: u64,
        count: usize,
        rng: &mut StdRng,
    ) -> (usize, Vec<String>) {
        let known: Vec<(u64, KnownChain)> = {
            let chains = self.chains.lock().unwrap();
            let settled = chains.iter().filter(|(_, known)| known.since < until);
            settled.map(|(chain, known)| (*chain, *known)).collect()
        };
        let (mut checked, mut mismatches) = (0, Vec::new());
        for _ in 0..count.min(known.len()) {
            let (chain, before) = known[rng.random_range(0..known.len())];
            let Ok(mismatch) = self.mismatch(client, chain, before.state, index).await else { break };
            let now = self.chains.lock().unwrap().get(&chain).copied();
            let is_unchanged = now.is_some_and(|now| now.state == before.state && now.since == before.since);
            checked += usize::from(is_unchanged);
            mismatches.extend(mismatch.filter(|_| is_unchanged));
        }
        (checked, mismatches)
    }

    /// Looks up every chain on every running node. Returns mismatches and failed lookups, at most [`MAX_LISTED_ERRORS`]
    /// a node.
    pub async fn mismatches(&self, cluster: &Cluster) -> Vec<String> {
        let chains = self.chains.lock().unwrap().clone();
        let checks = cluster.nodes.iter().filter(|node| node.is_running()).map(|node| {
            let (client, name, chains) = (node.client(), node.name.clone(), chains.clone());
            async move {
                let mut found = Vec::new();
                for (chain, known) in chains {
                    match self.mismatch(&client, chain, known.state, 0).await {
                        Ok(mismatch) => found.extend(mismatch.map(|mismatch| format!("{name}: {mismatch}"))),
                        Err(status) => found.push(format!("{name}: a lookup failed: {status}")),
                    }
                    if found.len() >= MAX_LISTED_ERRORS {
                        break;
                    }
                }
                found
            }
        });
        futures::future::join_all(checks).await.concat()
    }

    /// Asserts that every running node answers as acknowledged. Returns how many chains were checked.
    pub async fn assert_all_found(&self, cluster: &Cluster) -> usize {
        let found = self.mismatches(cluster).await;
        assert!(found.is_empty(), "{} mismatches:\n{}\n{}", found.len(), found.join("\n"), cluster.logs());
        self.known_chains()
    }

    /// Number of chains whose report was acknowledged.
    pub fn known_chains(&self) -> usize {
        self.chains.lock().unwrap().len()
    }

    /// Number of acknowledged calls.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.lock().unwrap().len()
    }

    /// Waits for this many more acknowledged calls. Fails when none comes for [`WAIT_LIMIT`].
    pub async fn wait_acknowledged(&self, calls: usize, cluster: &Cluster) {
        let (mut last, mut since) = (self.acknowledged(), Instant::now());
        let target = last + calls;
        while last < target {
            tokio::time::sleep(Duration::from_millis(10)).await;
            if self.acknowledged() > last {
                (last, since) = (self.acknowledged(), Instant::now());
            }
            let number = self.number;
            assert!(since.elapsed() < WAIT_LIMIT, "producer {number} gets no acknowledgement\n{}", cluster.logs());
        }
    }

    /// Longest time without an acknowledgement since `from`.
    pub fn longest_gap(&self, from: Instant) -> Duration {
        let calls = self.acknowledged.lock().unwrap();
        let first = calls.partition_point(|call| call.ended < from);
        let (mut last, mut longest) = (from, Duration::ZERO);
        for call in &calls[first..] {
            longest = longest.max(call.ended - last);
            last = call.ended;
        }
        longest.max(last.elapsed())
    }

    /// Number of calls that began after `from` and were acknowledged before `to`.
    pub fn acknowledged_within(&self, from: Instant, to: Instant) -> usize {
        let calls = self.acknowledged.lock().unwrap();
        calls.iter().rev().take_while(|call| call.ended >= from).filter(|c| c.began >= from && c.ended < to).count()
    }

    /// Time from `from` to the first acknowledgement of a call that began later.
    pub fn first_acknowledged_since(&self, from: Instant) -> Option<Duration> {
        let calls = self.acknowledged.lock().unwrap();
        let first = calls.partition_point(|call| call.ended < from);
        calls[first..].iter().find(|call| call.began >= from).map(|call| call.ended - from)
    }

    /// Durations of the calls that were acknowledged between two moments.
    pub fn call_durations(&self, from: Instant, to: Instant) -> Durations {
        let calls = self.acknowledged.lock().unwrap();
        let first = calls.partition_point(|call| call.ended < from);
        calls[first..].iter().take_while(|call| call.ended < to).map(|call| call.ended - call.began).collect()
    }
}

/// Returns a request that is acknowledged only after its commit.
pub fn committed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(ACK_HEADER, ACK_AFTER_COMMIT.parse().unwrap());
    request
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let outcome = tokio::time::timeout(CALL_TIMEOUT, call).await;
    outcome.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("no answer for {CALL_TIMEOUT:?}"))))
}

/// A client that looks up chains on one node, and remembers when each answer came and how long it took.
#[derive(Clone, Default)]
pub struct Gateway {
    answers: Arc<Mutex<Vec<(Instant, Duration)>>>,
}

impl Gateway {
    /// Looks chains up until `stop`. Returns the errors of lookups that failed while the node was available.
    pub async fn run(self, client: Client, node: usize, available: Availability, stop: Arc<AtomicBool>) -> Vec<Status> {
        let producer = Producer::new(node);
        let mut errors = Vec::new();
        for chain in (0..100).cycle() {
            if stop.load(Ordering::SeqCst) {
                break;
            }
            let Some(run) = available.run(node) else {
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
                continue;
            };
            let began = Instant::now();
            match producer.send_lookup(&client, chain).await {
                Ok(_) => {
                    let mut answers = self.answers.lock().unwrap();
                    answers.push((Instant::now(), began.elapsed()));
                }
                Err(status) if available.run(node) == Some(run) => errors.push(status),
                Err(_) => {}
            }
            // Lookups prove nothing more by their number, and take the CPU from the other tests.
            tokio::time::sleep(pause_after(began.elapsed()) * sized(3, 1)).await;
        }
        errors
    }

    /// Number of answered lookups.
    pub fn answered(&self) -> usize {
        self.answers.lock().unwrap().len()
    }

    /// Durations of the lookups that were answered between two moments.
    pub fn durations(&self, from: Instant, to: Instant) -> Vec<Duration> {
        let answers = self.answers.lock().unwrap();
        let first = answers.partition_point(|(at, _)| *at < from);
        answers[first..].iter().take_while(|(at, _)| *at < to).map(|(_, took)| *took).collect()
    }
}
