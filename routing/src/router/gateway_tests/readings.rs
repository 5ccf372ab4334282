//! What the heartbeats of a sidecar tell a node that contacts no engine.

use super::*;
use prefixd_proto::engine::engine_reading::Health;

#[tokio::test(start_paused = true)]
async fn an_engine_is_avoided_while_its_sidecar_finds_it_unhealthy() {
    for health in [Health::Unreachable, Health::Hanging, Health::Unhealthy, Health::Asleep, Health::Paused] {
        let mut site = Site::with_engines(&["a"]);
        let sidecar = site.start_sidecar("b");
        for (health, expected) in [(Health::Ready, "a b"), (health, "a"), (Health::Ready, "a b"), (health, "a")] {
            sidecar.change(|reading| reading.set_health(health));
            sleep(2 * SECOND).await;
            assert_eq!(site.chosen().await, expected, "{health:?}");
        }
        drop(sidecar);
        sleep(10 * SECOND).await;
        assert_eq!(site.chosen().await, "a b", "the last reading was {health:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_reading_counts_once() {
    let mut site = Site::with_engines(&["a"]);
    let sidecar = site.start_sidecar("b");
    site.chosen().await;
    for _ in 0..5 {
        sidecar.change(|reading| *reading = EngineReading { health: Health::Hanging.into(), ..Default::default() });
        assert_eq!(site.chosen().await, "a b");
    }
}

#[tokio::test(start_paused = true)]
async fn the_ledger_gets_the_counters_and_the_start_of_the_engine() {
    let mut site = Site::new(false);
    let sidecar = site.start_sidecar("a");
    sidecar.change(|reading| {
        reading.uptime_ms = Some(500);
        reading.ranks[0] =
            RankReading { generated_tokens: Some(7), steps: Some(3), computed_tokens: 9, ..reading.ranks[0] };
    });
    site.chosen().await;
    let engine = &site.router.pools().default_tenant().inventory.engines()[0];
    let work = engine.reading(None).unwrap().work.unwrap();
    assert_eq!((work.generated_tokens, work.steps, work.computed_tokens), (7.0, Some(3.0), 9.0));
    assert!(engine.started_us() >= 500_000, "{}", engine.started_us());
}

#[tokio::test(start_paused = true)]
async fn a_prompt_goes_to_an_engine_whose_context_it_fits() {
    let mut site = Site::new(false);
    let sidecars = ["long", "short"].map(|replica| site.start_sidecar(replica));
    for (sidecar, tokens) in sidecars.iter().zip([4_096, 512]) {
        sidecar.request.lock().context_tokens = tokens;
    }
    assert_eq!(site.chosen().await, "long");
    drop(sidecars);
    sleep(60 * SECOND).await;
    assert_eq!(site.chosen().await, "long");
}

#[tokio::test(start_paused = true)]
async fn a_prompt_goes_to_its_cache_while_all_engines_are_paused() {
    let mut site = Site::new(false);
    let sidecars = ["a", "b"].map(|replica| site.start_sidecar(replica));
    let epoch = sidecars[1].request.lock().epoch;
    site.report(ReportRequest { epoch, ..report("b", &tokens(1)) });
    for sidecar in &sidecars {
        sidecar.change(|reading| reading.set_health(Health::Paused));
    }
    assert_eq!(site.chosen().await, "a b");
    let route = site.route(&completion(1)).await;
    assert_eq!((&*route.replica.id, route.reason), ("b", Reason::CachedPrefix));
}
