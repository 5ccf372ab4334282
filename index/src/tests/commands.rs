//! Random commands and requests. They use few names and hashes, so that they often affect the same entries.

use crate::command::{Batch, ClusterMeta, Command, EntryAccesses, Probe, TenantLimits};
use crate::delta::{
    Chain, Delta, EngineDelta, EngineLoad, EntryGroup, Event, EventKind, PackedHashes, RemovedHashes, SingleHashes,
    Stats, Update,
};
use crate::engine::{EngineInfo, Registration, ReplicaId};
use crate::policy::{EvictionPolicy, PolicySet, Strategy, TenantChange, TenantPolicy};
use crate::shares::{EntryWeights, USUAL_WEIGHT};
use crate::template::{TemplateChange, TemplateId};
use crate::tests::TestRng;
use crate::tests::model::PROBE;

pub(super) const TENANTS: [&str; 3] = ["t1", "t2", "a-tenant"];
pub(super) const MODELS: [&str; 2] = ["m", "n"];
pub(super) const SCHEMES: [&str; 2] = ["vllm", "sglang"];
pub(super) const ADAPTERS: [&str; 3] = ["", "sql", "chat"];
pub(super) const REPLICAS: [&str; 4] = ["r1", "r2", "R3", "r-with-a-long-name"];

/// Generator of random commands, with the current cluster time.
pub(super) struct CommandGenerator {
    pub(super) rng: TestRng,
    pub(super) now: u64,
    sequence: u64,
    /// True if most commands use the same tenant, model, scheme and adapter and few hashes, so that replicas share
    /// entries.
    narrow: bool,
}

impl CommandGenerator {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: TestRng(seed), now: 1_000, sequence: 0, narrow: seed % 2 == 1 }
    }

    pub(super) fn hash(&mut self) -> Vec<u8> {
        if self.rng.one_in(3) {
            let mut chain = self.chain();
            return chain.swap_remove(self.rng.below(chain.len() as u64) as usize);
        }
        let n = self.rng.below(if self.narrow { 3 } else { 14 }) as u8;
        match n {
            0..8 => vec![n; 8],
            8 => vec![7; 7],
            9 => vec![9; 22],
            10 => vec![9; 23],
            11 => vec![1; 128],
            _ => vec![n, 3],
        }
    }

    /// Leading part of one of a few chains.
    pub(super) fn chain(&mut self) -> Vec<Vec<u8>> {
        let family = self.rng.below(if self.narrow { 2 } else { 3 }) as u8;
        let len = 1 + self.rng.below(6) as u8;
        let fork = self.rng.below(5) as u8;
        (0..len).map(|block| vec![block, if block > fork { family } else { 0 }, 5, 5, 5, 5, 5, 5]).collect()
    }

    pub(super) fn name<'a>(&mut self, from: &[&'a str]) -> &'a str {
        // Always choose among all replicas.
        if self.narrow && from[0] != REPLICAS[0] && !self.rng.one_in(8) {
            return from[0];
        }
        from[self.rng.below(from.len() as u64) as usize]
    }

    fn timestamp(&mut self) -> u64 {
        match self.rng.below(6) {
            0 => 0,
            1 => self.now + self.rng.below(1_000),
            2 => self.now.saturating_sub(self.rng.below(120)),
            3 => self.now - self.now % 40,
            _ => self.now.saturating_sub(self.rng.below(10)),
        }
    }

    fn count(&mut self) -> i32 {
        *self.rng.choose(&[16, 16, 16, 64, 64, 0, 100, i32::MAX])
    }

    fn entry(&mut self) -> EntryGroup {
        let bad = self.rng.below(40);
        let mut chain = None;
        let mut singles = SingleHashes::default();
        if self.rng.one_in(3) {
            let hash = match bad {
                0 => vec![],
                1 => vec![4; 129],
                _ => self.hash(),
            };
            singles.push(&hash, if bad == 2 { -1 } else { self.count() });
            while self.rng.one_in(3) {
                singles.push(&self.hash(), self.count());
            }
        }
        if singles.is_empty() || self.rng.one_in(4) {
            let mut hashes = if self.rng.one_in(4) { vec![self.hash(), self.hash()] } else { self.chain() };
            // Sometimes only a part of the chain, so that its blocks differ in age.
            if self.rng.one_in(2) {
                hashes.drain(..self.rng.below(hashes.len() as u64) as usize);
                hashes.truncate(1 + self.rng.below(4) as usize);
            }
            let mut counts: Vec<i32> = hashes.iter().map(|_| 16).collect();
            match bad {
                3 => hashes[0].clear(),
                4 => hashes[0] = vec![4; 129],
                5 => counts[0] = -16,
                6..10 => counts.fill(self.count()),
                _ => {}
            }
            chain = Chain::pack(&hashes, &counts);
        }
        if bad == 10 {
            (chain, singles) = (None, SingleHashes::default());
        }
        let tier = *self.rng.choose(&[1, 1, 1, 2, 3, 0, 4, 7, -1]);
        let adapter = if bad == 11 { "x".repeat(1025).into() } else { self.name(&ADAPTERS).into() };
        EntryGroup { adapter, tier, chain, singles }
    }

    fn stats(&mut self) -> Stats {
        let value =
            |rng: &mut TestRng| *rng.choose(&[0.0, 0.05, 0.1, 0.5, 0.75, 1.0, 2.0, -1.0, f32::NAN, f32::INFINITY]);
        Stats {
            cache_memory_bytes: self.rng.next() as i64,
            hit_rate: value(&mut self.rng),
            pressure: value(&mut self.rng),
            t2_hit_tokens: self.rng.below(10) as i64,
            t2_query_tokens: self.rng.below(10) as i64,
            load: EngineLoad {
                running_requests: *self.rng.choose(&[None, None, Some(7)]),
                kv_usage: *self.rng.choose(&[None, None, Some(0.5), Some(f32::NAN)]),
                ..EngineLoad::default()
            },
        }
    }

    fn names(&mut self) -> (String, String, String) {
        let bad = self.rng.below(60);
        let mut names = [self.name(&REPLICAS), self.name(&TENANTS), self.name(&MODELS)].map(str::to_owned);
        match bad {
            0..3 => names[bad as usize].clear(),
            3..6 => names[bad as usize - 3] = "i".repeat(1025),
            6 => names[1] = PROBE.to_owned(),
            7 => names[bad as usize % 3] = "i".repeat(1024),
            8 => names[1] = format!("made-up-{}", self.rng.below(5)),
            _ => {}
        }
        let [replica, tenant, model] = names;
        (replica, tenant, model)
    }

    fn delta(&mut self) -> Delta {
        if self.rng.one_in(3) {
            return self.engine_report();
        }
        let (replica, tenant, model) = self.names();
        if self.rng.one_in(4) {
            let kind = match self.rng.below(9) {
                0..6 => {
                    let hash = if self.rng.one_in(2) { self.hash() } else { self.chain().pop().unwrap() };
                    EventKind::PrefixEvicted { hash, adapter: self.name(&ADAPTERS).to_owned() }
                }
                6..8 => EventKind::ReplicaUpdated { timestamp_us: self.timestamp() },
                _ => EventKind::AllCleared,
            };
            return Delta::Event(Event { kind, replica, tenant, model });
        }
        let scheme = match self.rng.below(30) {
            0 => String::new(),
            1 => "s".repeat(1025),
            _ => self.name(&SCHEMES).to_owned(),
        };
        let entries = (0..self.rng.below(4)).map(|_| self.entry()).collect();
        let stats = self.rng.one_in(3).then(|| self.stats());
        let timestamp_us = self.timestamp();
        Delta::Update(Update { replica, tenant, model, scheme, timestamp_us, entries, stats })
    }

    /// Report of a registered engine. The caller sets epoch and sequence number.
    fn engine_report(&mut self) -> Delta {
        let (replica, tenant, model) = self.names();
        let scheme = self.name(&SCHEMES).to_owned();
        let removed = (0..self.rng.below(3)).map(|_| RemovedHashes {
            adapter: self.name(&ADAPTERS).into(),
            hashes: PackedHashes::pack(&self.chain()).unwrap(),
        });
        let removed = removed.collect();
        let mut entries: Vec<_> = (0..self.rng.below(4)).map(|_| self.entry()).collect();
        for entry in &mut entries {
            // Blocks of answers: some continue each other, and some are repeated.
            for _ in 0..self.rng.below(3) * 4 {
                entry.singles.push(&self.rng.below(40).to_be_bytes(), 16 * self.rng.below(12) as i32);
            }
        }
        let stats = self.rng.one_in(3).then(|| self.stats());
        let update = Update { replica, tenant, model, scheme, timestamp_us: 0, entries, stats };
        let (is_cleared, is_leaving) = (self.rng.one_in(8), self.rng.one_in(5));
        let period_us = *self.rng.choose(&[0, 1, 1, self.now / 2, u64::MAX]);
        Delta::Engine(Box::new(EngineDelta {
            epoch: 0,
            sequence: 0,
            period_us,
            is_cleared,
            removed,
            update,
            is_leaving,
        }))
    }

    fn registration(&mut self) -> Registration {
        let (replica, tenant, model) = self.names();
        Registration {
            number: 1 + self.rng.below(1_000),
            cluster_id: 1,
            id: ReplicaId { tenant, model, replica },
            is_new_cache: self.rng.one_in(2),
            info: EngineInfo {
                address: format!("http://10.0.0.{}:8000", self.rng.below(2)),
                block_tokens: *self.rng.choose(&[0, 7, 16, 16]),
                scheme: self.name(&SCHEMES).to_owned(),
                adapters: if self.rng.one_in(3) { vec!["sql".into()] } else { Vec::new() },
                is_from_node: self.rng.one_in(2),
                ..EngineInfo::default()
            },
        }
    }

    fn template_change(&mut self) -> TemplateChange {
        let (name, tenant, _) = self.names();
        let text = match self.rng.below(10) {
            0 => Some("x".repeat((64 << 10) + 1)),
            1..4 => None,
            _ => Some(format!("text {}", self.rng.below(2))),
        };
        TemplateChange { id: TemplateId { tenant, name }, text }
    }

    fn policies(&mut self) -> PolicySet {
        let mut set = PolicySet::default();
        for tenant in TENANTS.iter().chain(&[PROBE, "nobody"]) {
            if self.rng.one_in(2) {
                set.policies.insert(tenant.to_string(), self.policy());
            }
            if self.rng.one_in(if self.narrow { 1 } else { 3 }) {
                set.quotas.insert(tenant.to_string(), *self.rng.choose(&[0, 1, 3, 3, 5, 8, 100]));
            }
        }
        if self.rng.one_in(10) {
            set.quotas.insert("q".repeat(1025), 1);
        }
        set
    }

    fn policy(&mut self) -> TenantPolicy {
        let rng = &mut self.rng;
        TenantPolicy {
            ttl_us: *rng.choose(&[None, None, Some(0), Some(50), Some(90), Some(1_000)]),
            minimum_prefix_tokens: *rng.choose(&[None, None, Some(0), Some(33), Some(100)]),
            minimum_matched_tokens: *rng.choose(&[None, Some(0), Some(17), Some(-1)]),
            routing_floor_score: *rng.choose(&[None, Some(0.0), Some(-1.0), Some(5.0)]),
            lookup_timeout_ms: *rng.choose(&[None, Some(25)]),
            eviction: *rng.choose(&[EvictionPolicy::Lru, EvictionPolicy::Lfu, EvictionPolicy::Lfu]),
            affinity_routing: *rng.choose(&[None, None, Some(true), Some(false)]),
            strategy: match rng.below(3) {
                0 => Some(Strategy {
                    enable_chain_matching: !rng.one_in(3),
                    require_chain: rng.one_in(4),
                    enable_tenant_hot: !rng.one_in(3),
                }),
                _ => None,
            },
        }
    }

    fn meta(&mut self) -> ClusterMeta {
        let rng = &mut self.rng;
        ClusterMeta {
            feature_level: 1,
            default_ttl_us: *rng.choose(&[100, 100, 200, 1_000, 0]),
            max_entries: *rng.choose(&[0, 5, 12, 30, 60]),
            max_bytes: *rng.choose(&[0, 200, 2_000, 20_000]),
            slice_entries: *rng.choose(&[0, 1, 2, 5, 9]),
            session_ttl_us: *rng.choose(&[10, 100, 1_000_000]),
            tenant_limits: TenantLimits {
                entries_per_prefix: *rng.choose(&[0, 1, 2, 64]),
                max_replicas: *rng.choose(&[0, 2, 3, 4_096]),
            },
        }
    }

    pub(super) fn weights(&mut self) -> EntryWeights {
        let mut weights = EntryWeights::default();
        for tenant in TENANTS {
            if self.rng.one_in(2) {
                weights.0.insert(tenant.into(), *self.rng.choose(&[0, 20_000, 2 * USUAL_WEIGHT, 100 * USUAL_WEIGHT]));
            }
        }
        weights
    }

    fn entry_accesses(&mut self) -> EntryAccesses {
        let hashes = if self.rng.one_in(2) { self.chain() } else { vec![self.hash(), self.hash()] };
        let mut counts: Vec<u32> = hashes.iter().map(|_| self.rng.below(4) as u32).collect();
        if self.rng.one_in(20) {
            counts.fill(u32::MAX);
        }
        EntryAccesses {
            tenant: self.name(&TENANTS).to_owned(),
            model: self.name(&MODELS).to_owned(),
            scheme: self.name(&SCHEMES).to_owned(),
            adapter: self.name(&ADAPTERS).to_owned(),
            replica: self.name(&REPLICAS).to_owned(),
            hashes: PackedHashes::pack(&hashes).unwrap(),
            counts,
        }
    }

    /// Returns the next command and advances the time.
    pub(super) fn command(&mut self) -> Command {
        self.now += *self.rng.choose(&[0, 0, 1, 1, 3, 7, 20]);
        match self.rng.below(100) {
            0..70 => {
                let batches = (0..1 + self.rng.below(2)).map(|_| {
                    self.sequence += self.rng.below(3);
                    let session = u128::from(self.rng.below(3));
                    let deltas = (0..self.rng.below(4)).map(|_| self.delta()).collect();
                    Batch { session, sequence: self.sequence, deltas }
                });
                Command::Deltas(batches.collect())
            }
            70..76 => Command::RegisterEngine(Box::new(self.registration())),
            76..82 => Command::Sweep,
            82..85 => Command::SetPolicy(self.policies()),
            85..88 => Command::ClusterMeta(self.meta()),
            88 => Command::SetEntryWeights(self.weights()),
            89..94 => Command::AccessCounts((0..1 + self.rng.below(3)).map(|_| self.entry_accesses()).collect()),
            94..96 => Command::ChangeTemplate(self.template_change()),
            96 => Command::Audit,
            97 => Command::ChangeTenant(TenantChange {
                tenant: self.name(&TENANTS).to_owned(),
                quota: *self.rng.choose(&[None, Some(None), Some(Some(5))]),
                ttl_us: *self.rng.choose(&[None, Some(None), Some(Some(50))]),
            }),
            98 => Command::ClearReplicas((0..self.rng.below(8)).map(|_| self.registration().id).collect()),
            _ => Command::Probe(Probe {
                replica: self.name(&["__probe-a", "__probe-b", ""]).to_owned(),
                model: self.name(&MODELS).to_owned(),
                scheme: self.name(&SCHEMES).to_owned(),
                hash: self.hash(),
                present: self.rng.one_in(2),
            }),
        }
    }
}
