//! Simulated engines in the test's process, which start again after a crash.

use super::plan::EnginePlan;
use super::requests::MODEL;
use crate::ports::reserve_addr;
use prefixd_simulator::engine::{self, Config, Control};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Time from a crash to the next start.
const RESTART_DELAY: Duration = Duration::from_secs(6);

/// An engine on a thread of its own. It stops when the value is dropped.
pub struct Engine {
    pub addr: SocketAddr,
    pub control: Arc<Control>,
    _stop: DropGuard,
}

/// Starts engines, and waits until they listen.
pub async fn start(plans: &[EnginePlan]) -> Vec<Engine> {
    let mut fleet = Vec::new();
    for plan in plans {
        let addr = reserve_addr();
        let control = Arc::<Control>::default();
        let stop = CancellationToken::new();
        let (listens, listening) = oneshot::channel();
        let mut plan = plan.clone();
        if plan.behavior.connector.is_some() {
            plan.behavior.side_channel_port = reserve_addr().port();
        }
        let thread = EngineThread { plan, addr, control: Arc::clone(&control), stop: stop.clone() };
        std::thread::spawn(move || thread.run(listens));
        listening.await.unwrap();
        fleet.push(Engine { addr, control, _stop: stop.drop_guard() });
    }
    fleet
}

/// What the thread of an engine needs for each start.
struct EngineThread {
    plan: EnginePlan,
    addr: SocketAddr,
    control: Arc<Control>,
    stop: CancellationToken,
}

impl EngineThread {
    /// Runs the engine until it is stopped. `listens` is notified of the first start.
    fn run(self, listens: oneshot::Sender<()>) {
        let config = Config {
            addr: self.addr,
            model: MODEL.to_owned(),
            cache_tokens: 100_000,
            prefill_rate: self.plan.prefill_rate,
            decode_rate: self.plan.decode_rate,
        };
        let mut listens = Some(listens);
        while !self.stop.is_cancelled() {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let server = engine::bind_with(&config, self.plan.behavior.clone(), Arc::clone(&self.control));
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
