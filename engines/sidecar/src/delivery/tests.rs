use super::*;
use crate::budget::Budget;
use crate::stats::EngineStats;
use crate::subscription::Update;
use prefixd_proto::engine::CacheCounters;
use prefixd_proto::inferencecache::ReplicaStats;
use std::future::ready;

/// A cluster that answers reports slowly, and records whether each answered one was a leaving report.
#[derive(Default)]
struct SlowCluster(parking_lot::Mutex<Vec<bool>>);

impl Cluster for SlowCluster {
    fn register(&self, _: RegisterRequest) -> BoxFuture<'_, Result<RegisterResponse, CallError>> {
        std::future::pending().boxed()
    }

    fn report(&self, request: ReportRequest) -> BoxFuture<'_, Result<ReportResponse, CallError>> {
        Box::pin(async move {
            // A concurrent leaving report would overtake the other one.
            if !request.leaving {
                tokio::time::sleep(LEAVE_TIMEOUT / 2).await;
            }
            self.0.lock().push(request.leaving);
            Ok(ReportResponse::default())
        })
    }

    fn heartbeat(&self, _: engine::HeartbeatRequest) -> BoxFuture<'_, Option<HeartbeatResponse>> {
        std::future::pending().boxed()
    }

    fn find_ancestors(&self, _: FindAncestorsRequest) -> BoxFuture<'_, engine::FindAncestorsResponse> {
        std::future::pending().boxed()
    }

    fn replaced<'a>(&'a self, _: &'a Identity) -> BoxFuture<'a, ()> {
        std::future::pending().boxed()
    }

    fn has_next_subscriber(&self) -> bool {
        false
    }
}

#[tokio::test(start_paused = true)]
async fn the_leaving_report_waits_for_the_report_in_flight() {
    let cluster = Arc::new(SlowCluster::default());
    let mut reporter = Reporter::new(Identity::default(), Instant::now());
    reporter.on_registered(&RegisterResponse { epoch: 1, period: 1, ..Default::default() });
    let in_flight = report(cluster.clone(), ReportRequest::default(), Arc::default()).boxed();
    leave(&*cluster, reporter, Some(in_flight)).await;
    assert_eq!(*cluster.0.lock(), [false, true]);
}

/// What a node knows of a replica.
#[derive(Clone, Debug, Default)]
struct Known {
    /// Number of registrations.
    epoch: u64,
    /// `None` if the replica isn't registered.
    address: Option<String>,
    /// Epoch of the latest accepted report.
    reported_epoch: u64,
    heartbeat: engine::HeartbeatRequest,
}

/// A cluster that answers at once.
#[derive(Default)]
struct QuickCluster(watch::Sender<Known>);

impl QuickCluster {
    async fn wait_for(&self, what: &str, condition: impl FnMut(&Known) -> bool) {
        let mut known = self.0.subscribe();
        let is_met = tokio::time::timeout(Duration::from_secs(30), known.wait_for(condition)).await.is_ok();
        assert!(is_met, "{what}: {:?}", *self.0.borrow());
    }
}

impl Cluster for QuickCluster {
    fn register(&self, request: RegisterRequest) -> BoxFuture<'_, Result<RegisterResponse, CallError>> {
        self.0.send_modify(|known| {
            known.epoch += 1;
            known.address = request.replica.map(|replica| replica.address);
        });
        ready(Ok(RegisterResponse { epoch: self.0.borrow().epoch, ..Default::default() })).boxed()
    }

    fn report(&self, request: ReportRequest) -> BoxFuture<'_, Result<ReportResponse, CallError>> {
        let mut result = ReportResult::NotRegistered;
        if self.0.borrow().address.is_some() {
            self.0.send_modify(|known| known.reported_epoch = request.epoch);
            result = ReportResult::Accepted;
        }
        ready(Ok(ReportResponse { result: result.into(), ..Default::default() })).boxed()
    }

    fn heartbeat(&self, request: engine::HeartbeatRequest) -> BoxFuture<'_, Option<HeartbeatResponse>> {
        self.0.send_modify(|known| known.heartbeat = request);
        let needs_report = self.0.borrow().address.is_none();
        ready(Some(HeartbeatResponse { needs_report, ..Default::default() })).boxed()
    }

    fn find_ancestors(&self, _: FindAncestorsRequest) -> BoxFuture<'_, engine::FindAncestorsResponse> {
        std::future::pending().boxed()
    }

    fn replaced<'a>(&'a self, _: &'a Identity) -> BoxFuture<'a, ()> {
        std::future::pending().boxed()
    }

    fn has_next_subscriber(&self) -> bool {
        false
    }
}

#[tokio::test]
async fn each_address_each_lost_registration_and_each_reading_reaches_the_cluster() {
    let cluster = Arc::new(QuickCluster::default());
    let (updates, received) = mpsc::channel(1);
    let identity = watch::Sender::new(Identity::default());
    let stats = watch::Sender::default();
    let inputs = Inputs {
        updates: received,
        share: Arc::new(Budget::default()).share(),
        identity: identity.subscribe(),
        stats: stats.subscribe(),
        stop: CancellationToken::new(),
    };
    let reporter = Reporter::new(Identity::default(), Instant::now());
    tokio::spawn(run(reporter, None, cluster.clone(), inputs, Arc::default()));
    updates.send(Received::Update(Update::Current)).await.unwrap();
    for round in 1..=3 {
        let address = format!("http://engine-{round}");
        let is_reported =
            |known: &Known| known.address.as_ref() == Some(&address) && known.reported_epoch == known.epoch;
        identity.send_modify(|identity| identity.replica.address.clone_from(&address));
        cluster.wait_for("the new address", is_reported).await;

        cluster.0.send_modify(|known| known.address = None);
        let load = ReplicaStats { running_requests: Some(round), ..Default::default() };
        let measured = EngineStats { stats: load.clone(), counters: Some(CacheCounters::default()) };
        stats.send_replace(Measurements { stats: Some(measured), reading: None });
        cluster.wait_for("another registration", is_reported).await;
        let is_current = |known: &Known| known.heartbeat.epoch == known.epoch;
        cluster.wait_for("the load", |known| is_current(known) && known.heartbeat.stats.as_ref() == Some(&load)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_is_retried_until_it_is_answered() {
    let attempts = std::cell::Cell::new(0);
    let call = || {
        attempts.set(attempts.get() + 1);
        ready(if attempts.get() < 5 { Err(CallError::Unavailable("no leader".into())) } else { Ok(()) }).boxed()
    };
    until_answered("engine", &Counters::default(), call).await.unwrap();
}
