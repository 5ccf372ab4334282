use super::*;
use crate::engines::addresses::Addresses;
use crate::engines::pool::Reports;
use crate::limits::MemoryLimits;
use crate::{Freshness, IndexView};
use prefixd_index::Index;
use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::Delta;
use prefixd_index::engine::{EngineInfo, Registration, ReplicaId};
use prefixd_proto::engine::ReportRequest;
use prefixd_proto::inferencecache::CacheStateUpdate;
use prefixd_proto::ingest::DropCounts;

/// The tenant `t`, which reads this index.
fn tenant_of(index: &Index) -> Tenant {
    let view = Arc::new(index.view());
    let read: ReadIndex = Arc::new(move || IndexView {
        view: Arc::clone(&view),
        now_us: 1,
        freshness: Freshness::Current,
        match_rule: Default::default(),
    });
    let config = Arc::new(EngineConfig {
        tuning: Default::default(),
        default_tenant: "t".into(),
        pools: Default::default(),
        pods: Arc::default(),
        may_contact_engines: true,
        block_tokens: None,
        networks: Default::default(),
        own_ports: Vec::new(),
        separates_tenants: false,
        trusts_clients: false,
        has_proxy: false,
        memory: MemoryLimits::new(1 << 30),
        key: Arc::new(|| None),
        replica_timeout: Duration::ZERO,
    });
    let addresses = Arc::new(Addresses::new(Arc::clone(&config), Arc::clone(&read)));
    let inventory = Inventory::new("t", Arc::clone(&config), addresses, Arc::default(), Instant::now());
    Tenant::new("t", inventory, read, config)
}

/// Registers an engine of the tenant `t`, and returns the epoch.
fn register(index: &mut Index, replica: &str, port: u16) -> u64 {
    let log_index = index.applied_index() + 1;
    let registration = Registration {
        number: log_index,
        cluster_id: 1,
        id: ReplicaId { tenant: "t".into(), model: "m".into(), replica: replica.into() },
        is_new_cache: true,
        info: EngineInfo { address: format!("http://127.0.0.1:{port}"), scheme: "vllm".into(), ..Default::default() },
    };
    let command = Command::RegisterEngine(Box::new(registration));
    index.apply(log_index, &StampedCommand { stamp_us: 1, command });
    log_index
}

/// Applies the first report of a registration.
fn report(index: &mut Index, replica: &str, epoch: u64, leaving: bool) {
    let log_index = index.applied_index() + 1;
    let update = CacheStateUpdate {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica_id: replica.into(),
        hash_scheme: "vllm".into(),
        ..Default::default()
    };
    let request = ReportRequest { epoch, sequence: 1, update: Some(update), leaving, ..Default::default() };
    let delta = prefixd_proto::engines::report(request, &mut DropCounts::default()).unwrap();
    let batch = Batch { session: 1, sequence: log_index, deltas: vec![Delta::Engine(Box::new(delta))] };
    index.apply(log_index, &StampedCommand { stamp_us: 1, command: Command::Deltas(vec![batch]) });
}

#[tokio::test(start_paused = true)]
async fn the_first_report_of_a_restarted_engine_causes_an_early_refresh() {
    let mut index = Index::new(0);
    let tenant = tenant_of(&index);
    let first_epoch = register(&mut index, "engine", 1);
    report(&mut index, "engine", first_epoch, true);

    let second_epoch = register(&mut index, "engine", 1);
    tenant.refresh_early();
    assert_ne!(tenant.pools().registered[0].reports, Reports::Current);

    report(&mut index, "engine", second_epoch, false);
    tenant.refresh_early();
    assert_eq!(tenant.pools().registered[0].reports, Reports::Current);
}

#[tokio::test(start_paused = true)]
async fn registrations_cause_a_limited_number_of_early_refreshes() {
    let mut index = Index::new(0);
    let tenant = tenant_of(&index);
    for port in 1..=50 {
        register(&mut index, &format!("engine-{port}"), port);
        tenant.refresh_early();
    }
    assert_eq!(tenant.pools().len(), MAX_EARLY_REFRESHES_PER_SECOND as usize);

    tokio::time::advance(Duration::from_secs(2)).await;
    tenant.refresh_early();
    // Unlike `Tenant::pools`, reading the field causes no regular refresh.
    assert_eq!(tenant.pools.load().len(), 50);
}
