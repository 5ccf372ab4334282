//! Simulated engines in the test's process, which start again after a crash.

use super::plan::EnginePlan;
use super::requests::MODEL;
use super::setup::Setup;
use prefixd_simulator::engine::Config;
use prefixd_test_simulation::cluster::{Cluster, RESTART_DELAY};
use prefixd_test_simulation::engine::{self, Behavior, Control};
use prefixd_test_support::ports::reserve_addr;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// An engine. Outside a simulation it has a thread of its own, and stops when the value is dropped.
pub struct Engine {
    pub addr: SocketAddr,
    pub control: Arc<Control>,
    stop: CancellationToken,
}

impl Engine {
    /// Lets an engine outside a simulation close its ports and all its connections, without waiting for that.
    pub fn stop(&self) {
        self.stop.cancel();
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Starts engines, and waits until they listen.
pub async fn start(plans: &[EnginePlan]) -> Vec<Engine> {
    let mut fleet = Vec::new();
    for plan in plans {
        fleet.push(start_at(reserve_addr(), MODEL, plan.clone()).await);
    }
    fleet
}

/// Starts one engine, and waits until it listens.
pub async fn start_at(addr: SocketAddr, model: &str, mut plan: EnginePlan) -> Engine {
    let control = Arc::<Control>::default();
    let stop = CancellationToken::new();
    let (listens, listening) = oneshot::channel();
    if plan.behavior.connector.is_some() {
        plan.behavior.side_channel_port = reserve_addr().port();
    }
    let config = config(&plan, addr, model);
    let thread = EngineThread { config, behavior: plan.behavior, control: Arc::clone(&control), stop: stop.clone() };
    std::thread::spawn(move || thread.run(listens));
    listening.await.unwrap();
    Engine { addr, control, stop }
}

/// Starts engines within a simulation. Each fleet needs a `subnet` of its own.
pub fn simulate(plans: &[EnginePlan], cluster: &Cluster, subnet: u8) -> Vec<Engine> {
    let mut fleet = Vec::new();
    for (plan, host) in plans.iter().zip(0..) {
        let addr = SocketAddr::from(([10, subnet, 0, host], 8000));
        let behavior = Behavior { side_channel_port: 5600, ..plan.behavior.clone() };
        let control = cluster.start_engine(config(plan, addr, MODEL), behavior);
        fleet.push(Engine { addr, control, stop: CancellationToken::new() });
    }
    fleet
}

/// Returns the value of `--engines`.
pub fn engines_flag(fleet: &[Engine], setup: Setup) -> String {
    let entries: Vec<String> =
        fleet.iter().enumerate().map(|(number, engine)| setup.entry(number, engine.addr)).collect();
    entries.join(",")
}

fn config(plan: &EnginePlan, addr: SocketAddr, model: &str) -> Config {
    Config { addr, model: model.to_owned(), profile: plan.profile }
}

/// What the thread of an engine needs for each start.
struct EngineThread {
    config: Config,
    behavior: Behavior,
    control: Arc<Control>,
    stop: CancellationToken,
}

impl EngineThread {
    /// Runs the engine until it is stopped. `listens` is notified of the first start.
    fn run(self, listens: oneshot::Sender<()>) {
        let mut listens = Some(listens);
        while !self.stop.is_cancelled() {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let server = engine::bind(&self.config, self.behavior.clone(), Arc::clone(&self.control));
                let server = server.await.unwrap();
                if let Some(listens) = listens.take() {
                    listens.send(()).unwrap();
                }
                self.stop.run_until_cancelled(server).await;
            });
            // This closes all connections, like the end of a process.
            drop(runtime);
            std::thread::sleep(RESTART_DELAY);
        }
    }
}
