//! The index of a node, called with the messages that a sidecar sends.

use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::Delta;
use prefixd_index::{Index, LookupRequest, LookupScratch, Prompt, RankConfig, Reason, fingerprint};
use prefixd_proto::engine::report_response::Result as ReportResult;
use prefixd_proto::engine::{RegisterRequest, RegisterResponse, ReportRequest};
use prefixd_proto::engines;
use prefixd_proto::ingest::DropCounts;

/// The index, and the time of its last log entry.
pub struct Node {
    index: Index,
    log_index: u64,
    pub time_us: u64,
}

impl Node {
    pub fn new() -> Self {
        Self { index: Index::new(7), log_index: 0, time_us: 1 }
    }

    fn apply(&mut self, command: Command) {
        self.log_index += 1;
        self.index.apply(self.log_index, &StampedCommand { stamp_us: self.time_us, command });
    }

    pub fn register(&mut self, request: RegisterRequest) -> RegisterResponse {
        let registration = engines::registration(request, 1).unwrap();
        let id = registration.id.clone();
        self.apply(Command::RegisterEngine(Box::new(registration)));
        let view = self.index.view();
        let epoch = view.engine(&id).unwrap().engine.epoch;
        RegisterResponse { epoch, period: view.status().period.start_us, ..RegisterResponse::default() }
    }

    pub fn report(&mut self, request: ReportRequest) -> ReportResult {
        let mut drops = DropCounts::default();
        let report = engines::report(request, &mut drops).unwrap();
        assert_eq!(drops, DropCounts::default());
        let (id, epoch) = (report.replica_id(), report.epoch);
        let deltas = vec![Delta::Engine(Box::new(report))];
        let batch = Batch { session: 1, sequence: self.log_index + 1, deltas };
        self.apply(Command::Deltas(vec![batch]));
        match self.index.view().engine(&id) {
            Some(engine) if engine.engine.epoch == epoch => ReportResult::Accepted,
            Some(_) => ReportResult::Replaced,
            None => ReportResult::NotRegistered,
        }
    }

    /// Tier in which lookups find a prefix; `None` if they don't.
    pub fn tier(&self, adapter: &str, hash: u64) -> Option<i32> {
        let request = LookupRequest::<&[u8]> {
            tenant: "t",
            model: "m",
            scheme: "vllm",
            adapter,
            prefix_hash: &fingerprint::to_bytes(hash),
            prefix_token_count: 0,
            block_hashes: &[],
            block_token_counts: &[],
            token_ids: &[],
            cache_salt: "",
            media: &[],
            count_gpu_tokens: false,
            prompt: Prompt::Absent,
            ttft_ms: 0,
        };
        let config = RankConfig { minimum_matched_tokens: 0, routing_floor_score: 0.0, ..RankConfig::default() };
        let answer = self.index.view().lookup(&request, self.time_us, &config, &mut LookupScratch::default());
        let found = answer.scores.first().filter(|_| answer.reason == Reason::PrefixMatch);
        found.map(|score| score.tier)
    }
}
