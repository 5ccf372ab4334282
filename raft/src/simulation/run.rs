//! Runs one seed of a scenario. The main scenario is here: a cluster is created, and clients write while faults happen
//! and an operator acts. Then the faults end, and all nodes must recover and agree.

use crate::config::BootstrapMode;
use crate::simulation::checker::{self, Operation};
use crate::simulation::clients::{self, CLIENTS};
use crate::simulation::executor::{self, chance, pause_ms, pick, wait_until};
use crate::simulation::operator::{self, PAUSE};
use crate::simulation::process::{self, Process};
use crate::simulation::world::{Conditions, Invariant, Outcome, RunOptions, World, check, world};
use crate::simulation::{faults, hosts, policy_changes};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::Writer;

/// Longest time from the end of the faults until all nodes agree.
const RECOVERY_LIMIT: Duration = Duration::from_secs(180);
/// Longest duration of any scenario.
const RUN_LIMIT: Duration = Duration::from_secs(900);

/// Plays a scenario in a new world.
pub(super) fn run(options: RunOptions, scenario: impl Future<Output = ()> + 'static) -> Outcome {
    let _logging = options.is_verbose.then(print_logs);
    executor::run(options.seed, process::on_error, async {
        World::begin(options);
        executor::spawn(checker::run());
        let has_ended = timeout(RUN_LIMIT, scenario).await.is_ok();
        check(Invariant::Progress, has_ended, operator::describe_hosts);
        executor::stop();
    });
    World::end()
}

/// Prints the logs of the nodes on this thread, each line with the simulated time and the host.
fn print_logs() -> DefaultGuard {
    let time_and_host: fn(&mut Writer<'_>) -> fmt::Result = |line| {
        let Some(process) = executor::is_running().then(Process::try_current).flatten() else { return Ok(()) };
        write!(line, "{:>9.3?} n{}", executor::elapsed(), process.host.number)
    };
    let lines = tracing_subscriber::fmt().with_timer(time_and_host).with_ansi(false).with_writer(std::io::stderr);
    tracing::subscriber::set_default(lines.with_env_filter("prefixd=info").finish())
}

/// Starts the hosts in use, and returns their leader once the cluster has settled.
pub(super) async fn start_cluster() -> Rc<Process> {
    process::start_all();
    let is_ready = |host: &Rc<hosts::Host>| host.member().is_some_and(|process| process.node().unwrap().is_ready());
    wait_until(PAUSE, || hosts::in_use().iter().all(is_ready) && operator::is_complete()).await;
    // The first leader adds the addresses to the membership.
    pause_ms(2_500..=3_500).await;
    process::leader().unwrap()
}

/// Plays the main scenario.
pub(super) fn run_cluster(options: RunOptions) -> Outcome {
    run(options, cluster())
}

async fn cluster() {
    hosts::configure_alike(pick(&[3, 3, 3, 5]), BootstrapMode::Peers);
    let lasting = Conditions {
        loss: pick(&[0.0, 0.002, 0.02]),
        changes_addresses: chance(0.4),
        lists_members: chance(0.5),
        ..Conditions::default()
    };
    let deaths_at_writes = if world().parameters.has_disk_faults { 0.05 } else { 0.0 };
    let longest_hold_up = Duration::from_secs(4);
    world().conditions.set(Conditions { hold_ups: 0.003, longest_hold_up, deaths_at_writes, ..lasting });
    process::start_all();
    pause_ms(0..=5_000).await;
    clients::start(0..CLIENTS);
    if chance(0.5) {
        executor::spawn(policy_changes::run());
    }
    let stopping = CancellationToken::new();
    let has_operator = chance(0.5);
    let operating = async {
        if has_operator {
            operator::run(stopping.clone()).await;
        }
    };
    let causing_faults = async {
        faults::run().await;
        world().conditions.set(lasting);
        stopping.cancel();
        sleep(RECOVERY_LIMIT).await;
        check(Invariant::Recovery, false, operator::describe_hosts);
    };
    let recovering = async {
        operating.await;
        stopping.cancelled().await;
        wait_until_all_agree(has_operator).await;
    };
    tokio::select! {
        biased;
        () = causing_faults => {}
        () = recovering => {}
    }
    // Clients go on a little, so that the recovered nodes are checked as well.
    sleep(Duration::from_secs(1)).await;
}

/// Waits until every node is a voter, has acknowledged an update, and has applied the updates of the others.
async fn wait_until_all_agree(has_operator: bool) {
    for host in hosts::in_use() {
        loop {
            if has_operator {
                operator::restore_cluster().await;
            }
            if let Some(process) = host.member().filter(|_| operator::is_complete())
                && clients::send(&process, host.number % CLIENTS, Operation::Add(vec![0])).await
            {
                break;
            }
            sleep(PAUSE).await;
        }
    }
    let applied_indexes = || process::members().into_iter().map(|process| process.node().unwrap().applied_index());
    let target = applied_indexes().max();
    wait_until(PAUSE, || applied_indexes().min() >= target).await;
}
