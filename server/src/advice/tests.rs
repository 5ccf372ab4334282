//! The findings about traffic and engines, and the explanations of lookups, on a real index.

use super::traffic::{Traffic, unknown_tenant};
use super::{engines, lookup};
use crate::lookup_samples::{Observations, Sample, TokenCounts, model_key};
use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::{
    CacheCounters, Chain, Delta, EngineDelta, EntryGroup, Heartbeat, SingleHashes, Stats, Update,
};
use prefixd_index::engine::{EngineInfo, Registration, ReplicaId, SilentEngine};
use prefixd_index::policy::PolicySet;
use prefixd_index::{Gate, Index, LookupRequest, LookupScratch, RankConfig, fingerprint};
use prefixd_proto::explanations;
use prefixd_proto::finding::Finding;
use prefixd_proto::live::ModelLookups;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

const SECOND_US: u64 = 1_000_000;
/// Number of requests in a phase of a test, one per second.
const REQUESTS: u32 = 40;

type Request<'a> = LookupRequest<'a, &'a [u8]>;

fn request(token_ids: &[u32]) -> Request<'_> {
    LookupRequest { tenant: "acme", model: "llama", scheme: "vllm", token_ids, ..LookupRequest::default() }
}

fn unique_prompt(number: u32) -> Vec<u32> {
    vec![10_000 + number; 96]
}

fn with_system_prompt(number: u32) -> Vec<u32> {
    (0..1_024).chain(unique_prompt(number)).collect()
}

fn engine(replica: &str) -> ReplicaId {
    ReplicaId { tenant: "acme".into(), model: "llama".into(), replica: replica.into() }
}

/// An index with the registered engines `a` and `b`, in virtual time.
struct Fleet {
    index: Index,
    log_index: u64,
    now_us: u64,
    now: Instant,
    /// The hit rate that the engines report.
    hit_rate: f32,
    /// What the engines have counted since the latest lookup.
    counted: CacheCounters,
    /// Tokens of further lookups without a match, which follow the next sample.
    unsampled_tokens: u64,
    /// Number of other nodes that get the same lookups.
    peers: usize,
    /// The totals after the latest lookup.
    totals: Vec<ModelLookups>,
    traffic: Traffic,
    /// The findings after the latest lookup.
    findings: Vec<Finding>,
}

impl Fleet {
    fn new(hit_rate: f32) -> Self {
        let mut fleet = Self {
            index: Index::new(1),
            log_index: 0,
            now_us: 1_700_000_000 * SECOND_US,
            now: Instant::now(),
            hit_rate,
            counted: CacheCounters::default(),
            unsampled_tokens: 0,
            peers: 0,
            totals: Vec::new(),
            traffic: Traffic::default(),
            findings: Vec::new(),
        };
        fleet.register(engine("a"));
        fleet.register(engine("b"));
        fleet
    }

    fn apply(&mut self, command: Command) {
        self.log_index += 1;
        self.index.apply(self.log_index, &StampedCommand { stamp_us: self.now_us, command });
    }

    fn wait(&mut self, seconds: u64) {
        self.now_us += seconds * SECOND_US;
        self.now += Duration::from_secs(seconds);
        self.apply(Command::Sweep);
    }

    /// Registers an engine that has cached the system prompt.
    fn register(&mut self, id: ReplicaId) {
        let address = format!("http://{}:8000", id.replica);
        let info = EngineInfo { address, block_tokens: 16, scheme: "vllm".into(), ..EngineInfo::default() };
        let registration = Registration { number: 1, cluster_id: 1, id: id.clone(), is_new_cache: true, info };
        self.apply(Command::RegisterEngine(Box::new(registration)));
        self.compute(id, &with_system_prompt(1_000));
    }

    fn compute(&mut self, id: ReplicaId, prompt: &[u32]) {
        self.report(id, fingerprint::chain(prompt, 16).map(fingerprint::to_bytes).collect());
    }

    fn report(&mut self, id: ReplicaId, hashes: Vec<[u8; 8]>) {
        let chain = Chain::pack(&hashes, &vec![16; hashes.len()]);
        let epoch = self.index.view().engine(&id).unwrap().engine.epoch;
        let update = Update {
            replica: id.replica,
            tenant: id.tenant,
            model: id.model,
            scheme: "vllm".into(),
            timestamp_us: 0,
            entries: vec![EntryGroup { adapter: "".into(), tier: 1, chain, singles: SingleHashes::default() }],
            stats: Some(Stats { hit_rate: self.hit_rate, ..Stats::default() }),
        };
        let sequence = self.log_index;
        let removed = Vec::new();
        let delta =
            EngineDelta { epoch, sequence, period_us: 0, is_cleared: false, removed, update, is_leaving: false };
        self.apply(Command::Deltas(vec![Batch { session: 1, sequence, deltas: vec![Delta::Engine(delta.into())] }]));
    }

    fn silence(&mut self, id: ReplicaId) {
        let known = self.index.view().engine(&id).unwrap();
        let silent =
            SilentEngine { id, epoch: known.engine.epoch, sequence: known.state.sequence, since_us: self.now_us };
        self.apply(Command::SilenceEngine(silent));
    }

    fn set_quota(&mut self, prefixes: u64) {
        self.apply(Command::SetPolicy(PolicySet {
            quotas: [("acme".into(), prefixes)].into(),
            ..PolicySet::default()
        }));
    }

    /// Samples a lookup a second later, and evaluates the samples. Returns the gate of the answer.
    fn look_up(&mut self, request: Request<'_>) -> Option<Gate> {
        self.wait(1);
        self.look_up_at_once(request)
    }

    fn look_up_at_once(&mut self, request: Request<'_>) -> Option<Gate> {
        let view = self.index.view();
        let config = RankConfig::default();
        let gate = view.lookup(&request, self.now_us, &config, &mut LookupScratch::default()).gate;
        let depths = view.depths(&request, self.now_us, &config);
        let sample = Sample { at: self.now, ..Sample::new(&request, request.token_ids.len() as i32, gate, depths) };
        let predicted = (sample.matched_share * sample.tokens) as u64;
        let hinted = if gate.is_none() { predicted } else { 0 };
        let asked = request.token_ids.len() as u64 + std::mem::take(&mut self.unsampled_tokens);
        let counts = TokenCounts { asked, predicted, hinted, engines: std::mem::take(&mut self.counted) };
        let observations = Observations {
            samples: vec![sample],
            counts: HashMap::from([(model_key(request.tenant, request.model), counts)]),
            peer_totals: self.totals.repeat(self.peers),
            is_incomplete: false,
        };
        let evaluation = self.traffic.evaluate(observations, &view, self.now_us, self.now);
        self.findings = evaluation.findings;
        self.totals = evaluation.totals;
        gate
    }

    fn count(&mut self, queried_tokens: u64, found_tokens: u64) {
        self.counted.add(CacheCounters { queried_tokens, found_tokens, unreported_tokens: 0 });
    }

    /// Looks up prompts of 1,600 tokens, of which the index has the first `indexed`. After each lookup, the engines
    /// count `queried` and `found` tokens. Returns true if there was a finding at any time.
    fn converse(&mut self, indexed: usize, queried: u64, found: u64) -> bool {
        let mut had_finding = false;
        for _ in 0..2 * REQUESTS {
            let prompt = vec![self.log_index as u32; 1_600];
            self.compute(engine("a"), &prompt[..indexed]);
            self.look_up(request(&prompt));
            self.compute(engine("a"), &prompt);
            self.count(queried, found);
            had_finding |= !self.findings.is_empty();
        }
        had_finding
    }

    /// Looks up prompts, each of which engine `a` then computes.
    fn serve(&mut self, prompt_of: fn(u32) -> Vec<u32>, lookup_of: fn(&[u32]) -> Request<'_>) {
        for prompt in (0..REQUESTS).map(prompt_of) {
            self.look_up(lookup_of(&prompt));
            self.compute(engine("a"), &prompt);
        }
    }

    fn explain(&self, prompt: &[u32]) -> String {
        let explanation = self.index.view().explain(&request(prompt), self.now_us, &RankConfig::default());
        lookup::advice(&Default::default(), &explanations::response(explanation))
    }

    fn engine_findings(&self) -> Vec<Finding> {
        engines::findings(&self.index.view(), &BTreeSet::new(), self.now_us)
    }
}

#[track_caller]
fn assert_finding(findings: &[Finding], code: &str, parts: &[&str]) {
    let [finding] = findings else { panic!("not one finding: {findings:?}") };
    assert_eq!(finding.code.name, code, "{finding}");
    assert!(finding.is_private);
    assert!(parts.iter().all(|part| finding.to_string().contains(part)), "{finding}");
}

#[test]
fn a_wrong_name_is_shown_beside_the_reported_name_until_it_is_corrected() {
    let check = |lookup_of: fn(&[u32]) -> Request<'_>, parts: &[&str]| {
        let mut fleet = Fleet::new(0.9);
        fleet.serve(with_system_prompt, lookup_of);
        assert_finding(&fleet.findings, "names_unknown", parts);
        fleet.serve(with_system_prompt, request);
        assert_eq!(fleet.findings, []);
    };
    check(|ids| Request { tenant: "amce", ..request(ids) }, &["tenant \"amce\"", "only \"acme\""]);
    check(|ids| Request { model: "", ..request(ids) }, &["model \"\"", "only \"llama\""]);
    check(|ids| Request { scheme: "own", ..request(ids) }, &["hash scheme \"own\"", "only \"vllm\""]);
    check(|ids| Request { adapter: "llama", ..request(ids) }, &["adapter \"llama\""]);
}

#[test]
fn the_tenant_of_an_extension_needs_a_producer_only_if_other_tenants_have_one() {
    let view = Fleet::new(0.0).index.view();
    assert_finding(unknown_tenant("requests", "default", &view).as_slice(), "names_unknown", &["\"acme\""]);
    assert_eq!(unknown_tenant("requests", "acme", &view), None);
    assert_eq!(unknown_tenant("requests", "default", &Index::new(1).view()), None);
}

#[test]
fn hits_are_missed_until_the_gateway_sends_the_tokens_of_the_engines() {
    let mut fleet = Fleet::new(0.9);
    fleet.serve(with_system_prompt, |ids| request(&ids[2..]));
    assert_finding(&fleet.findings, "hits_missed", &["find 0%", "hit rate of 90%", "chat template"]);
    fleet.serve(with_system_prompt, request);
    assert_eq!(fleet.findings, []);
}

#[test]
fn sliding_windows_are_a_likely_cause_if_an_engine_with_hits_reports_no_block() {
    let mut fleet = Fleet::new(0.9);
    let id = ReplicaId { model: "phi".into(), ..engine("c") };
    let info = EngineInfo { block_tokens: 16, scheme: "vllm".into(), ..EngineInfo::default() };
    let registration = Registration { number: 1, cluster_id: 1, id: id.clone(), is_new_cache: true, info };
    fleet.apply(Command::RegisterEngine(Box::new(registration)));
    for prompt in (0..REQUESTS).map(with_system_prompt) {
        fleet.report(id.clone(), Vec::new());
        fleet.look_up(LookupRequest { model: "phi", ..request(&prompt) });
    }
    assert_finding(&fleet.findings, "hits_missed", &["report no blocks", "--disable-sliding-window"]);
}

#[test]
fn a_full_quota_is_named_as_the_likely_cause_of_misses() {
    let mut fleet = Fleet::new(0.9);
    assert!(!fleet.explain(&unique_prompt(0)).contains("quota"));
    fleet.set_quota(12);
    fleet.serve(|number| unique_prompt(number % 5), request);
    assert_finding(&fleet.findings, "hits_missed", &["has reached its quota"]);
    assert!(fleet.explain(&unique_prompt(0)).contains("its quota of 12 prefixes"));
}

#[test]
fn a_fleet_that_is_scaled_to_zero_is_healthy() {
    let mut fleet = Fleet::new(0.9);
    fleet.register(ReplicaId { model: "other".into(), ..engine("c") });
    fleet.silence(engine("a"));
    fleet.silence(engine("b"));
    // The registrations expire after the first phase.
    for gate in [Gate::NoMatch, Gate::UnknownModel] {
        for prompt in (0..REQUESTS).map(unique_prompt) {
            assert_eq!(fleet.look_up(request(&prompt)), Some(gate));
            assert_eq!(fleet.findings, []);
        }
        fleet.wait(3_600);
    }
}

#[test]
fn traffic_without_reuse_is_healthy() {
    let mut fleet = Fleet::new(0.0);
    assert!(!fleet.converse(0, 1_600, 0));
    fleet.set_quota(12);
    fleet.serve(unique_prompt, request);
    assert_eq!(fleet.findings, []);
}

#[test]
fn hits_that_the_lookups_miss_are_a_finding_although_the_prompts_are_indexed() {
    let mut fleet = Fleet::new(0.8);
    fleet.converse(192, 1_600, 1_280);
    assert_finding(&fleet.findings, "hits_missed", &["find 12%", "hit rate of 80%", "lose events"]);
    fleet.converse(1_280, 1_600, 1_280);
    assert_eq!(fleet.findings, []);
}

#[test]
fn hints_that_the_gateway_does_not_follow_are_a_finding() {
    let mut fleet = Fleet::new(0.24);
    fleet.converse(1_280, 1_600, 384);
    assert_finding(&fleet.findings, "hits_missed", &["find 80%", "hit rate of 24%", "replica ids"]);
    fleet.converse(1_280, 1_600, 1_280);
    assert_eq!(fleet.findings, []);
}

#[test]
fn the_lookups_of_all_nodes_are_compared_with_the_engines() {
    for (indexed, found, has_finding) in [(1_280, 384, true), (192, 1_280, true), (1_280, 1_280, false)] {
        let mut fleet = Fleet::new(0.0);
        fleet.peers = 2;
        assert_eq!(fleet.converse(indexed, 3 * 1_600, 3 * found), has_finding, "{indexed} {found}");
    }
}

#[test]
fn a_burst_of_other_prompts_between_the_samples_is_healthy() {
    let mut fleet = Fleet::new(0.8);
    fleet.converse(1_280, 1_600, 1_280);
    fleet.unsampled_tokens = 500_000;
    fleet.count(500_000, 0);
    assert!(!fleet.converse(1_280, 1_600, 1_280));
}

#[test]
fn prefixes_that_a_few_prompts_share_do_not_excuse_unfollowed_hints() {
    let mut fleet = Fleet::new(0.0);
    for number in 0..2 * REQUESTS {
        let document = vec![20_000 + number / 4; 1_024];
        fleet.compute(engine("a"), &document);
        fleet.look_up(request(&[document, unique_prompt(number)].concat()));
        fleet.count(1_120, 280);
    }
    assert_finding(&fleet.findings, "hits_missed", &["replica ids"]);
}

#[test]
fn idle_engines_are_healthy() {
    assert!(!Fleet::new(0.0).converse(1_280, 0, 0));
    // The gateway sends most prompts to other engines.
    assert!(!Fleet::new(0.0).converse(1_280, 160, 0));
}

#[test]
fn a_popular_prefix_that_spreads_over_the_engines_is_healthy() {
    let mut fleet = Fleet::new(0.0);
    for number in 0..REQUESTS {
        let id = engine(&number.to_string());
        let info = EngineInfo { block_tokens: 16, scheme: "vllm".into(), ..EngineInfo::default() };
        let registration = Registration { number: 1, cluster_id: 1, id: id.clone(), is_new_cache: true, info };
        fleet.apply(Command::RegisterEngine(Box::new(registration)));
        fleet.report(id, Vec::new());
    }
    for number in 0..REQUESTS {
        let prompt = with_system_prompt(number);
        fleet.look_up(request(&prompt));
        fleet.compute(engine(&number.to_string()), &prompt);
        // The first requests still go to an engine that has the prefix.
        fleet.count(prompt.len() as u64, if number < 3 { 1_024 } else { 0 });
        assert_eq!(fleet.findings, []);
    }
}

#[test]
fn prompts_that_arrive_together_are_healthy() {
    let mut fleet = Fleet::new(0.87);
    for prompt in (0..REQUESTS).map(unique_prompt) {
        fleet.wait(1);
        for _ in 0..8 {
            fleet.look_up_at_once(request(&prompt));
            assert_eq!(fleet.findings, []);
        }
        fleet.compute(engine("a"), &prompt);
        fleet.count(8 * 96, 7 * 96);
    }
}

#[test]
fn the_rest_after_the_last_full_block_is_no_missed_hit() {
    let mut fleet = Fleet::new(0.5);
    for number in 0..2 * REQUESTS {
        let prompt = [10_000 + number; 31];
        fleet.compute(engine("a"), &prompt);
        fleet.look_up(request(&prompt));
        fleet.count(31, 16);
        assert_eq!(fleet.findings, []);
    }
}

#[test]
fn clients_that_bypass_the_gateway_are_healthy() {
    // Only they have hits.
    assert!(!Fleet::new(0.9).converse(0, 16_000, 14_400));
    // Only they have none.
    assert!(!Fleet::new(0.08).converse(1_280, 16_000, 1_280));
}

#[test]
fn a_system_prompt_on_every_replica_is_healthy() {
    let mut fleet = Fleet::new(0.9);
    for prompt in (0..REQUESTS).map(with_system_prompt) {
        assert_eq!(fleet.look_up(request(&prompt)), Some(Gate::RoutingFloor));
        assert_eq!(fleet.findings, []);
    }
}

#[test]
fn a_replica_that_lacks_its_first_block_is_named() {
    let mut fleet = Fleet::new(0.0);
    let prompt = unique_prompt(0);
    fleet.report(engine("b"), fingerprint::chain(&prompt, 16).skip(1).map(fingerprint::to_bytes).collect());
    fleet.serve(|_| unique_prompt(0), request);
    assert_finding(&fleet.findings, "blocks_missing", &["replica \"b\""]);
}

#[test]
fn a_silent_engine_is_named_for_less_than_five_minutes() {
    let mut fleet = Fleet::new(0.0);
    fleet.silence(engine("b"));
    assert_finding(&fleet.engine_findings(), "engines_silent", &["1 engine is silent", "\"b\""]);
    fleet.wait(299);
    assert_eq!(fleet.engine_findings(), []);
    fleet.silence(engine("a"));
    assert_finding(&fleet.engine_findings(), "all_engines_silent", &["\"a\""]);
    fleet.wait(299);
    assert_eq!(fleet.engine_findings()[0].code.name, "all_engines_stopped");
}

#[test]
fn a_finding_counts_its_engines_and_names_their_model_once() {
    let mut fleet = Fleet::new(0.0);
    for name in ["c", "d", "e", "f", "g", "h"] {
        fleet.register(engine(name));
        fleet.silence(engine(name));
    }
    let expected = r#"6 engines are silent, and missing from lookups: "c", "d", "e", "f", "g" of tenant "acme" and model "llama"; and 1 more"#;
    assert_eq!(fleet.engine_findings()[0].problem, expected);
}

#[test]
fn a_prompt_without_a_resume_point_is_explained() {
    let mut fleet = Fleet::new(0.0);
    fleet.report(engine("a"), vec![fingerprint::to_bytes(fingerprint::HYBRID_MARKER)]);
    fleet.compute(engine("a"), &unique_prompt(0));
    let advice = fleet.explain(&unique_prompt(0));
    assert!(advice.contains("no resume point") && !advice.contains("block size"), "{advice}");
}

#[test]
fn idle_engines_do_not_hide_missed_hits() {
    let mut fleet = Fleet::new(0.5);
    fleet.serve(with_system_prompt, |ids| request(&ids[2..]));
    fleet.hit_rate = 0.0;
    fleet.register(engine("idle"));
    fleet.look_up(request(&unique_prompt(0)));
    assert_finding(&fleet.findings, "hits_missed", &["hit rate of 25%"]);
}

#[test]
fn a_quota_that_has_evicted_nothing_is_not_blamed() {
    let mut fleet = Fleet::new(0.9);
    fleet.set_quota(fleet.index.totals().prefixes + 1);
    assert!(!fleet.explain(&unique_prompt(0)).contains("quota"));
}

#[test]
fn a_tenant_with_a_quota_of_zero_is_healthy() {
    let mut fleet = Fleet::new(0.9);
    fleet.set_quota(0);
    fleet.serve(with_system_prompt, request);
    assert_eq!(fleet.findings, []);
}

#[test]
fn a_tenant_without_engines_is_wrong_only_if_its_model_is_busy_under_another_tenant() {
    let mut fleet = Fleet::new(0.9);
    fleet.traffic.evaluate(Observations::default(), &fleet.index.view(), fleet.now_us, fleet.now);
    let renamed = ReplicaId { tenant: "amce".into(), ..engine("a") };
    fleet.register(renamed.clone());
    fleet.silence(engine("a"));
    fleet.silence(engine("b"));
    fleet.wait(3_600);
    for prompt in (0..REQUESTS).map(unique_prompt) {
        assert_eq!(fleet.look_up(request(&prompt)), Some(Gate::UnknownTenant));
    }
    assert_eq!(fleet.findings, []);

    let view = fleet.index.view();
    let epoch = view.engine(&renamed).unwrap().engine.epoch;
    let (_, idle) = prefixd_proto::engines::heartbeat(&Default::default(), fleet.now_us);
    view.record_heartbeat(&renamed, Heartbeat { epoch, stored_blocks: 6, ..idle }).unwrap();
    fleet.look_up(request(&unique_prompt(0)));
    assert_finding(&fleet.findings, "names_unknown", &["tenant \"acme\"", "only \"amce\""]);
}

#[test]
fn a_node_that_forgets_lookups_too_early_does_not_ask_for_more_lookups() {
    let fleet = Fleet::new(0.9);
    let view = fleet.index.view();
    let epoch = view.engine(&engine("a")).unwrap().engine.epoch;
    let heartbeat =
        Heartbeat { epoch, at_us: fleet.now_us, stored_blocks: 100, unplaced_blocks: 50, ..Heartbeat::default() };
    view.record_heartbeat(&engine("a"), heartbeat).unwrap();
    for (short_of_memory, fix) in [("acme", "more memory"), ("another", "look up the prompts")] {
        let findings = engines::findings(&view, &BTreeSet::from([short_of_memory.into()]), fleet.now_us);
        assert_finding(&findings, "blocks_unplaced", &["\"a\" (50%)", fix]);
    }
}

#[test]
fn hits_in_a_tier_without_events_are_no_finding() {
    let mut fleet = Fleet::new(0.0);
    for _ in 0..2 * REQUESTS {
        let prompt = vec![fleet.log_index as u32; 1_600];
        fleet.look_up(request(&prompt));
        fleet.compute(engine("a"), &prompt);
        fleet.counted.add(CacheCounters { queried_tokens: 1_600, found_tokens: 1_600, unreported_tokens: 1_600 });
        assert_eq!(fleet.findings, []);
    }
}

#[test]
fn an_engine_that_counts_requests_at_their_end_is_no_finding() {
    const ANSWER_S: u32 = 30;
    let mut fleet = Fleet::new(0.0);
    for second in 0..4 * ANSWER_S {
        let prompt = vec![second % ANSWER_S; 1_600];
        fleet.look_up(request(&prompt));
        fleet.compute(engine("a"), &prompt);
        if let Some(began) = second.checked_sub(ANSWER_S) {
            fleet.count(1_600, if began < ANSWER_S { 0 } else { 1_600 });
        }
        assert_eq!(fleet.findings, [], "{second}");
    }
}
