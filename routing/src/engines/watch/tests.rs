use super::*;
use crate::engines::health::Condition;
use crate::engines::waking::Waking;
use axum::routing::any;
use futures::future::join_all;
use prefixd_test_simulation::simulation;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;
use std::net::SocketAddr;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

fn run(test: impl Future<Output = ()>) {
    simulation::run(0, Duration::from_millis(1), test);
}

/// Starts a stub engine of a kind, with the model `m`.
fn start(port: u16, owner: &str) -> (Arc<Engine>, StubEngine) {
    let address = SocketAddr::from(([10, 0, 0, 1], port));
    let stub = StubEngine::unbound(address);
    stub.set_page("/v1/models", json!({"data": [{"id": "m", "owned_by": owner}]}));
    stub.route_other_paths(any(async || ""));
    tokio::spawn(simulation::serve(address, stub.service()));
    (Arc::new(Engine::new(address, &address.into())), stub)
}

/// Waits, and then runs the probes that are due.
async fn tick(engines: &[Arc<Engine>], delay: Duration, are_waking: bool) {
    sleep(delay).await;
    let client = HttpClient::default();
    join_all(due_for_probe(engines, are_waking).iter().map(|engine| engine.probe(&client, 0))).await;
}

#[test]
fn a_thousand_engines_are_probed_before_their_load_expires() {
    run(async {
        let engines: Vec<_> = (1..=1_000).map(|port| start(port, "vllm").0).collect();
        for delay in [TICK, 2 * TICK] {
            for _ in 0..25 {
                tick(&engines, delay, false).await;
            }
            assert!(engines.iter().all(|engine| engine.probe_age(Instant::now()).unwrap() < 4 * SECOND));
        }
    });
}

#[test]
fn thousands_of_unreachable_engines_do_not_delay_the_probes_of_a_healthy_one() {
    run(async {
        let mut engines = vec![start(1, "vllm").0];
        for port in 2..4_096 {
            let address = SocketAddr::from(([10, 0, 0, 1], port));
            engines.push(Arc::new(Engine::new(address, &address.into())));
        }
        for _ in 0..40 {
            tick(&engines, TICK, false).await;
            assert!(engines[0].probe_age(Instant::now()).unwrap() < 4 * SECOND);
        }
    });
}

#[test]
fn a_request_waits_for_the_probe_of_an_engine_that_may_have_resumed() {
    run(async {
        let (engine, stub) = start(1, "vllm");
        let engines = [engine];
        let waking = Waking::default();
        waking.record();
        for (is_paused, expected) in [(true, Condition::Paused), (false, Condition::Healthy)] {
            stub.set_page("/is_paused", json!({"is_paused": true}));
            tick(&engines, TICK, true).await;
            stub.set_page("/is_paused", json!({"is_paused": is_paused}));
            sleep(TICK / 2).await;
            let request = async {
                let started = Instant::now();
                waking.wait_for_probes(engines.to_vec(), "m").await;
                assert_eq!(engines[0].condition(), expected);
                assert!(started.elapsed() < TICK);
            };
            tokio::join!(request, tick(&engines, TICK / 2, true));
        }
    });
}

#[test]
fn the_slots_of_an_idle_llama_cpp_are_read_only_on_demand() {
    run(async {
        let engines = [start(1, "llamacpp").0];
        let read_at = || engines[0].load_reading().unwrap().read_at;
        tick(&engines, TICK, false).await;
        let first = read_at();
        tick(&engines, 20 * SECOND, false).await;
        assert_eq!(read_at(), first);
        engines[0].record_demand();
        tick(&engines, SECOND, false).await;
        assert!(read_at() > first);
    });
}

#[test]
fn each_probe_finds_the_loaded_models_of_router_mode() {
    run(async {
        let (engine, stub) = start(1, "llamacpp");
        let engines = [engine];
        for (status, must_load) in [("unloaded", true), ("loading", false), ("loaded", false), ("sleeping", true)] {
            let model = json!({"id": "m", "owned_by": "llamacpp", "status": {"value": status}});
            stub.set_page("/v1/models", json!({"data": [model]}));
            tick(&engines, SECOND, false).await;
            assert_eq!(engines[0].must_load("m"), must_load, "{status}");
        }
    });
}
