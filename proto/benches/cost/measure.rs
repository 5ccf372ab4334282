//! Builds messages from parameters, applies them to an index as a node does, and measures what they cost.

use crate::parameters::{Parameter as P, Parameters, mixed};
use bytes::Bytes;
use prefixd_index::command::{Batch, ClusterMeta, Command, StampedCommand};
use prefixd_index::delta::Delta;
use prefixd_index::policy::{EvictionPolicy, PolicySet, TenantPolicy};
use prefixd_index::{Index, LookupScratch, RankConfig};
use prefixd_proto::codec::Received;
use prefixd_proto::inferencecache as wire;
use prefixd_proto::ingest::{self, DropCounts, Report};
use prefixd_proto::lookup_decoder::{LookupDecoder, RouteLookup};
use prefixd_proto::lookups::{self, LookupReply};
use prost::Message;
use rustix::time::{ClockId, clock_gettime};
use std::hint::black_box;
use std::num::NonZeroU32;

/// Kinds of cost that are measured separately.
pub const KINDS: [&str; 8] = [
    "ReportCacheState, first reports",
    "ReportCacheState, later reports",
    "ReportCacheState, log (bytes)",
    "LookupRoute, block_hashes",
    "LookupRoute, prefix_hash",
    "LookupRoute, token_ids",
    "PublishEvent",
    "GetCacheState",
];
const FIRST: usize = 0;
const LATER: usize = 1;
const LOG: usize = 2;
const LOOKUPS: usize = 3;
const EVENTS: usize = 6;
const STATE: usize = 7;

/// Rounds of reports, lookups and events in a measurement, and the messages of a round.
const ROUNDS: u64 = 6;
const MESSAGES: u64 = 8;
/// CPU time in nanoseconds after which a measurement sends no more messages of a kind: of first reports, and of others.
const MAX_NS: [f64; 2] = [2e8, 3e7];
/// Blocks of a message that is not a first report. Longer messages cost no more for each byte.
const MAX_BLOCKS: u64 = 2_048;
/// Every message counts as at least so many bytes, because a call has headers.
const MIN_BYTES: usize = 200;
/// Bytes that count for each entry that an event removes: the smallest size of one in the report that it came from.
const ENTRY_BYTES: u64 = 5;

/// Cost of all messages of a kind in one measurement.
#[derive(Copy, Clone, Default)]
pub struct Cost {
    /// CPU time in nanoseconds, or size in the log.
    pub total: f64,
    /// Bytes sent.
    pub bytes: f64,
    /// Highest cost of one message.
    pub most: f64,
}

impl Cost {
    /// Cost of a byte.
    pub fn per_byte(&self) -> f64 {
        self.total / self.bytes.max(1.0)
    }

    fn add(&mut self, cost: f64, bytes: usize) {
        self.total += cost;
        self.bytes += bytes.max(MIN_BYTES) as f64;
        self.most = self.most.max(cost);
    }
}

/// Runs `work` and returns the CPU time of this thread in nanoseconds, with the result.
fn timed<T>(work: impl FnOnce() -> T) -> (f64, T) {
    let now = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        time.tv_sec as f64 * 1e9 + time.tv_nsec as f64
    };
    let before = now();
    let result = black_box(work());
    (now() - before, result)
}

/// Index with the data of two tenants, and the costs so far.
struct Measurement {
    parameters: Parameters,
    index: Index,
    at: u64,
    costs: Costs,
}

/// Costs of each kind of message.
pub type Costs = [Cost; KINDS.len()];

/// Measures messages that are built from these parameters. Returns the parameters with the number of replicas for which there was time.
pub fn run(parameters: Parameters) -> (Costs, Parameters) {
    let mut measured = Measurement { parameters, index: Index::new(7), at: 0, costs: Default::default() };
    measured.set_cap(0);
    // Another tenant, whose data must not make the messages more expensive.
    for chain in 0..64 {
        let hashes = (0..64).map(|block| Bytes::copy_from_slice(&mixed(chain << 32 | block).to_be_bytes())).collect();
        measured.report("ordinary", chain % 16, vec![chain_entry(hashes, 16)], 0, FIRST);
    }
    measured.costs = Default::default();
    measured.fill();
    measured.set_limit();
    for round in 0..ROUNDS {
        measured.send_later_reports(round);
        measured.look_up();
        measured.send_events(round);
        measured.get_state();
    }
    (measured.costs, measured.parameters)
}

fn chain_entry(hashes: Vec<Bytes>, tokens: i32) -> wire::PrefixEntry {
    wire::PrefixEntry { block_token_counts: vec![tokens; hashes.len()], block_hashes: hashes, ..Default::default() }
}

impl Measurement {
    fn get(&self, parameter: P) -> u64 {
        u64::from(self.parameters.get(parameter))
    }

    fn tokens(&self) -> i32 {
        self.parameters.get(P::Tokens) as i32
    }

    /// Hash of a block of the prompt, or of another block if the number is larger.
    fn hash(&self, block: u64) -> Bytes {
        let words = (0..).flat_map(|word| mixed(mixed(block) ^ word).to_be_bytes());
        words.take(self.get(P::HashBytes) as usize).collect()
    }

    fn single_entry(&self, block: u64) -> wire::PrefixEntry {
        let token_count = (block % self.get(P::Blocks)) as i32 * self.tokens();
        wire::PrefixEntry { prefix_hash: self.hash(block), token_count, ..Default::default() }
    }

    fn apply(&mut self, command: Command) -> f64 {
        self.at += 1;
        let stamped = StampedCommand { stamp_us: (10_000 + self.at) * 1_000_000, command };
        timed(|| self.index.apply(self.at, &stamped)).0
    }

    fn apply_deltas(&mut self, deltas: Vec<Delta>) -> f64 {
        self.apply(Command::Deltas(vec![Batch { session: 1, sequence: self.at + 1, deltas }]))
    }

    /// Sets the maximum number of entries; 0 for no limit.
    fn set_cap(&mut self, max_entries: u64) {
        self.apply(Command::ClusterMeta(ClusterMeta { max_entries, ..Default::default() }));
    }

    fn set_limit(&mut self) {
        let mut policies = PolicySet::default();
        match self.get(P::Limit) {
            0 => return,
            1 => _ = policies.quotas.insert("tenant".into(), self.index.totals().prefixes),
            limit => {
                self.set_cap(self.index.totals().entries);
                let eviction = if limit == 3 { EvictionPolicy::Lfu } else { EvictionPolicy::Lru };
                policies.policies.insert("tenant".into(), TenantPolicy { eviction, ..Default::default() });
            }
        }
        self.apply(Command::SetPolicy(policies));
    }

    /// Decodes, converts and applies a report.
    fn report(&mut self, tenant: &str, replica: u64, prefixes: Vec<wire::PrefixEntry>, age_seconds: u64, kind: usize) {
        let message = wire::CacheStateUpdate {
            replica_id: format!("replica-{replica}"),
            model_id: "model".into(),
            tenant_id: tenant.into(),
            hash_scheme: "vllm".into(),
            timestamp_us: (10_000 + self.at - age_seconds.min(self.at)) as i64 * 1_000_000,
            prefixes,
            stats: Some(wire::ReplicaStats { pressure: 0.5, hit_rate: 0.5, ..Default::default() }),
            ..Default::default()
        };
        let encoded = Bytes::from(message.encode_to_vec());
        let bytes = encoded.len();
        let (mut cost, mut log_bytes) = (0.0, 0);
        let (spent, mut report) = timed(|| Report::decode(encoded).expect("a valid message"));
        cost += spent;
        while !report.is_done() {
            let (limit, mut drops) = (1 << 20, DropCounts::default());
            let (spent, update) = timed(|| report.next_update(limit, &mut drops).expect("a valid message"));
            assert_eq!(drops, DropCounts::default(), "{}", self.parameters);
            log_bytes += update.as_ref().map_or(0, |update| update.estimated_bytes());
            cost += spent + self.apply_deltas(update.into_iter().map(Delta::Update).collect());
        }
        self.costs[kind].add(cost, bytes);
        self.costs[LOG].add(log_bytes as f64, bytes);
    }

    fn is_too_slow(&self, kind: usize) -> bool {
        self.costs[kind].total > MAX_NS[kind.min(1)]
    }

    /// Reports the prompt for each replica.
    fn fill(&mut self) {
        let (blocks, gap) = (self.get(P::Blocks), self.get(P::Gap));
        for replica in 0..self.get(P::Replicas) {
            let entries = match (replica, gap) {
                (0, _) | (_, 1) => vec![chain_entry((0..blocks).map(|at| self.hash(at)).collect(), self.tokens())],
                _ => (replica % gap..blocks).step_by(gap as usize).map(|at| self.single_entry(at)).collect(),
            };
            self.report("tenant", replica, entries, 0, FIRST);
            if self.is_too_slow(FIRST) {
                self.parameters.set(P::Replicas as usize, replica as u32 + 1);
                return;
            }
        }
    }

    fn send_later_reports(&mut self, round: u64) {
        for message in round * MESSAGES..(round + 1) * MESSAGES {
            if self.is_too_slow(LATER) {
                return;
            }
            let most = MAX_BLOCKS / self.get(P::Chain).max(1);
            let entries = (0..self.get(P::Entries).min(most)).map(|at| self.later_entry(message, at)).collect();
            let age_seconds = message % 2 * self.get(P::AgeSeconds);
            self.report("tenant", message % self.get(P::Replicas), entries, age_seconds, LATER);
        }
    }

    fn later_entry(&self, message: u64, at: u64) -> wire::PrefixEntry {
        let is_new = mixed(message << 32 | at) % 100 < self.get(P::NewPercent);
        let first = match is_new {
            true => (message + 1) << 40 | at << 20,
            false => (message + at * self.get(P::Distance)) % self.get(P::Blocks),
        };
        let entry = match self.get(P::Chain) {
            0 => self.single_entry(first),
            chain => chain_entry((first..first + chain).map(|block| self.hash(block)).collect(), self.tokens()),
        };
        let adapter_id = match at % self.get(P::Adapters) {
            0 => String::new(),
            adapter => adapter.to_string(),
        };
        wire::PrefixEntry { adapter_id, tier: (at % self.get(P::Tiers)) as i32 + 1, ..entry }
    }

    fn look_up(&mut self) {
        let request = wire::LookupRouteRequest {
            model_id: "model".into(),
            tenant_id: "tenant".into(),
            hash_scheme: "vllm".into(),
            ..Default::default()
        };
        let blocks = self.get(P::Blocks);
        let hashes: Vec<Bytes> =
            (0..(blocks * self.get(P::Repeats)).min(MAX_BLOCKS)).map(|at| self.hash(at % blocks)).collect();
        let block_token_counts = vec![16; hashes.len()];
        let requests = [
            wire::LookupRouteRequest { block_hashes: hashes, block_token_counts, ..request.clone() },
            wire::LookupRouteRequest { prefix_hash: self.hash(0), prefix_token_count: 1_000, ..request.clone() },
            wire::LookupRouteRequest { token_ids: (0..blocks as u32 * 16).collect(), ..request },
        ];
        let (view, now_us, config) = (self.index.view(), self.index.time_us(), RankConfig::default());
        let mut scratch = LookupScratch::default();
        for (kind, request) in (LOOKUPS..).zip(requests) {
            let encoded = Bytes::from(request.encode_to_vec());
            let mut answer = || {
                let RouteLookup { block_hashes, message } =
                    LookupDecoder::new(&encoded).finish().expect("a valid message");
                let request = lookups::request(&message, &block_hashes, &[], prefixd_index::limits::MAX_LOOKUP_TOKENS);
                view.with_answer(&request, now_us, &config, &mut scratch, &|| false, |answer| {
                    let (adapter, max_replicas) = (&*message.adapter_id, NonZeroU32::new(message.max_replicas));
                    LookupReply { answer: Ok(answer), adapter, latency_us: 1, max_replicas }.message().encode_to_vec()
                })
            };
            let answer_bytes = answer().len();
            let least = (0..3).map(|_| timed(&mut answer).0).fold(f64::MAX, f64::min);
            // A replica that matches takes time, but also space in the answer.
            self.costs[kind].add(least, encoded.len().max(MIN_BYTES) + answer_bytes);
        }
    }

    /// Clears replicas, or evicts the first hash of each of their last reports.
    fn send_events(&mut self, round: u64) {
        use wire::cache_event::Type;
        for message in round * MESSAGES..(round + 1) * MESSAGES {
            if self.is_too_slow(EVENTS) {
                return;
            }
            let is_cleared = self.get(P::Cleared) == 1;
            let event = wire::CacheEvent {
                r#type: if is_cleared { Type::AllCleared } else { Type::PrefixEvicted }.into(),
                replica_id: format!("replica-{}", message % self.get(P::Replicas)),
                model_id: "model".into(),
                tenant_id: "tenant".into(),
                prefix_hash: self.later_entry(message, 0).prefix_hash,
                ..Default::default()
            };
            let event = match (is_cleared, event.prefix_hash.is_empty()) {
                (false, true) => wire::CacheEvent { prefix_hash: self.hash(message % self.get(P::Blocks)), ..event },
                _ => event,
            };
            let encoded = Bytes::from(event.encode_to_vec());
            let entries = |index: &Index| index.totals().entries + index.totals().dead_entries;
            let before = entries(&self.index);
            let (mut cost, delta) = timed(|| {
                let event = <wire::CacheEvent as Received>::decode(encoded.clone()).expect("a valid message");
                ingest::event(event, &mut DropCounts::default()).map(Delta::Event)
            });
            cost += self.apply_deltas(delta.into_iter().collect());
            while self.index.wants_sweep() {
                cost += self.apply(Command::Sweep);
            }
            let removed = before.saturating_sub(entries(&self.index)) * ENTRY_BYTES;
            self.costs[EVENTS].add(cost, encoded.len().max(MIN_BYTES) + removed as usize);
        }
    }

    fn get_state(&mut self) {
        let request = wire::GetCacheStateRequest { model_id: "model".into(), tenant_id: "tenant".into() };
        let view = self.index.view();
        let state = || lookups::cache_state(view.cache_state(&request.tenant_id, &request.model_id)).encode_to_vec();
        let (cost, answer) = timed(state);
        // A node keeps the answer, and the documented cost is proportional to it.
        self.costs[STATE].add(cost, answer.len());
    }
}
