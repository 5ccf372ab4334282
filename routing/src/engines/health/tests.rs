use super::Condition::*;
use super::*;

/// Metrics of an engine that has requests and computes nothing.
const STUCK: Activity = Activity { has_advanced: false, counts_tokens: true, has_work: true, is_stuck: true };

fn alone(tokens: u32) -> TimedPrefill {
    TimedPrefill { tokens, tokens_ahead: 0 }
}

/// A healthy engine in virtual time.
struct Watched {
    health: Health,
    now: Instant,
    canaries: u32,
    may_run_on_cpus: bool,
}

impl Watched {
    fn new() -> Self {
        let mut watched = Self { health: Health::default(), now: Instant::now(), canaries: 0, may_run_on_cpus: false };
        watched.health.record_probe(Healthy, watched.now);
        watched
    }

    fn with_request() -> Self {
        let mut watched = Self::new();
        watched.health.open_request(&Caller::default(), watched.now);
        watched
    }

    /// Lets time pass, in which canaries have this result, or none.
    fn pass(&mut self, seconds: u32, prefill_tokens: u32, metrics: Option<Activity>, canary: Option<Canary>) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            if let Some(metrics) = metrics {
                self.health.record_activity(metrics, self.now);
            }
            if self.health.needs_review(self.now) {
                self.health.review(prefill_tokens, self.may_run_on_cpus, self.now);
            }
            if self.health.start_canary(self.now).is_some() {
                self.canaries += 1;
                if let Some(result) = canary {
                    self.health.record_canary(result, self.now);
                }
            }
        }
    }

    fn verdict(&self) -> (Condition, Silence) {
        (self.health.condition(), self.health.silence(self.now))
    }
}

#[test]
fn probes_take_an_engine_out_and_back() {
    let rows: [(&[Condition], Condition); 7] = [
        (&[Unreachable, Unreachable], NeverReached),
        (&[Healthy, Unreachable], Unreachable),
        (&[Healthy, Unhealthy], Unhealthy),
        (&[Healthy, Asleep, Healthy], Healthy),
        (&[Healthy, Hanging], Healthy),
        (&[Healthy, Hanging, Healthy, Hanging], Healthy),
        (&[Healthy, Hanging, Hanging], Hanging),
    ];
    for (probes, expected) in rows {
        let mut health = Health::default();
        for found in probes {
            health.record_probe(*found, Instant::now());
        }
        assert_eq!(health.condition(), expected, "{probes:?}");
    }
}

#[test]
fn takes_over_an_ejection_but_trusts_its_own_probes() {
    let mut engine = Watched::new();
    engine.health.record_peer_fault(Unreachable, engine.now);
    assert_eq!(engine.health.condition(), Healthy);
    engine.health.record_peer_fault(Ejected, engine.now);
    engine.pass(1, 0, None, None);
    assert_eq!((engine.health.condition(), engine.canaries), (Ejected, 1));
    let mut starting = Health::default();
    starting.record_peer_fault(Asleep, engine.now);
    assert_eq!(starting.condition(), Asleep);
}

#[test]
fn slow_probes_do_not_count_while_there_is_progress() {
    let mut engine = Watched::with_request();
    engine.health.record_progress(engine.now);
    for expected in [Healthy, Healthy, Hanging] {
        engine.pass(2, 0, None, None);
        engine.health.record_probe(Hanging, engine.now);
        assert_eq!(engine.verdict(), (expected, Silence::Short));
    }
    engine.pass(14, 0, None, None);
    assert_eq!(engine.verdict(), (Hanging, Silence::Long));
}

#[test]
fn only_a_failed_canary_after_a_failed_request_ejects() {
    let caller = Caller { authorization: Some("Bearer k".into()), model: Some("m".into()) };
    for (result, expected) in [(Canary::Passed, Healthy), (Canary::Refused, Healthy), (Canary::Failed, Ejected)] {
        let mut engine = Watched::new();
        engine.health.record_failure(&caller);
        assert_eq!(engine.health.condition(), Healthy);
        assert_eq!(engine.health.start_canary(engine.now), Some(caller.clone()));
        engine.health.record_canary(result, engine.now);
        engine.pass(2, 0, None, Some(Canary::Passed));
        assert_eq!(engine.health.condition(), expected);
        engine.pass(1, 0, None, Some(Canary::Passed));
        assert_eq!((engine.health.condition(), engine.health.caller()), (Healthy, &Caller::default()));
    }
    let mut engine = Watched::with_request();
    engine.pass(10, 0, None, Some(Canary::Failed));
    assert!(engine.canaries > 0 && engine.health.condition() == Healthy);
}

#[test]
fn an_engine_that_fails_only_canaries_returns() {
    let mut engine = Watched::new();
    engine.health.record_failure(&Caller::default());
    engine.pass(30, 0, None, Some(Canary::Failed));
    assert_eq!(engine.health.condition(), Ejected);
    engine.pass(5, 0, None, Some(Canary::Failed));
    assert_eq!(engine.health.condition(), Healthy);
}

#[test]
fn a_lost_request_causes_a_canary_only_without_progress() {
    let mut engine = Watched::new();
    engine.health.record_progress(engine.now);
    engine.health.record_lost_request(&Caller::default());
    engine.pass(4, 0, None, None);
    assert_eq!(engine.canaries, 0);
    engine.pass(60, 0, None, None);
    assert_eq!((engine.canaries, engine.health.condition()), (1, Healthy), "the engine may only be busy");
}

#[test]
fn a_busy_engine_is_healthy() {
    let generating = Activity { has_advanced: true, ..STUCK };
    for (prefill_tokens, metrics, canary) in
        [(100_000, Some(STUCK), None), (10, Some(generating), None), (10, None, Some(Canary::Passed))]
    {
        let mut engine = Watched::with_request();
        for _ in 0..90 {
            engine.pass(1, prefill_tokens, metrics, canary);
            assert_eq!(engine.verdict(), (Healthy, Silence::Short), "{prefill_tokens}, {metrics:?}");
        }
    }
    let mut slow = Watched::with_request();
    slow.health.record_prefill(alone(1_000), Duration::from_secs(5));
    slow.pass(60, 4_000, Some(STUCK), None);
    assert_eq!(slow.verdict(), (Healthy, Silence::Short));
}

#[test]
fn a_stalled_engine_loses_new_requests_soon_and_running_ones_late() {
    for canary in [None, Some(Canary::Refused)] {
        let mut engine = Watched::with_request();
        for (seconds, silence) in [(6, Silence::Short), (40, Silence::Short), (5, Silence::Long), (180, Silence::Final)]
        {
            engine.pass(seconds, 1_000, Some(STUCK), canary);
            assert_eq!(engine.verdict(), (NoProgress, silence), "{canary:?}");
        }
        engine.health.record_progress(engine.now);
        assert_eq!(engine.verdict(), (Healthy, Silence::Short));
    }
    let mut without_metrics = Watched::with_request();
    without_metrics.pass(200, 1_000, None, None);
    assert_eq!(without_metrics.verdict(), (NoProgress, Silence::Short), "it may only be full");
}

fn caller(key: &str) -> Caller {
    Caller { authorization: Some(key.into()), model: None }
}

#[test]
fn only_a_dead_or_stuck_engine_is_down() {
    for (found, is_down) in [(Healthy, false), (Asleep, false), (Unreachable, true), (Unhealthy, true), (Hanging, true)]
    {
        let Watched { mut health, now, .. } = Watched::new();
        health.record_probe(found, now);
        health.record_probe(found, now);
        assert_eq!(health.was_down_since(now), is_down, "{found:?}");
        assert!(!health.was_down_since(now + Duration::from_secs(1)), "{found:?}");
        assert_eq!(health.has_timed_out(), found == Hanging);
        assert_eq!(health.condition().problem().is_none(), found == Healthy);
    }
    let mut stalled = Watched::with_request();
    let start = stalled.now;
    for (seconds, is_down) in [(224, false), (1, true)] {
        stalled.pass(seconds, 0, Some(STUCK), None);
        assert_eq!(stalled.health.was_down_since(start), is_down);
    }
}

#[test]
fn running_requests_leave_every_kind_of_silent_engine() {
    let without_work = Some(Activity::default());
    let without_counter = Some(Activity { counts_tokens: false, ..STUCK });
    for (found, metrics, seconds) in
        [(Asleep, None, 45), (Unhealthy, None, 45), (Healthy, without_work, 45), (Healthy, without_counter, 240)]
    {
        let mut engine = Watched::with_request();
        engine.health.record_probe(found, engine.now);
        for (seconds, expected) in [(seconds - 1, Silence::Short), (1, Silence::Long)] {
            engine.pass(seconds, 0, metrics, None);
            assert_eq!(engine.health.silence(engine.now), expected, "{found:?}, {metrics:?}");
        }
    }
}

#[test]
fn a_restarted_engine_owes_progress_only_for_open_requests() {
    for (mut engine, expected) in [(Watched::new(), Healthy), (Watched::with_request(), NoProgress)] {
        engine.pass(10, 0, Some(STUCK), None);
        engine.health.record_probe(Unreachable, engine.now);
        engine.health.record_probe(Healthy, engine.now);
        assert_eq!(engine.health.condition(), Healthy);
        engine.pass(10, 0, None, None);
        assert_eq!(engine.health.condition(), expected);
    }
}

#[test]
fn an_unanswered_request_causes_a_canary_unless_the_engine_has_no_work() {
    let without_work = Some(Activity { has_work: false, ..STUCK });
    let without_counter = Some(Activity { counts_tokens: false, ..STUCK });
    for (was_unanswered, metrics, canaries) in
        [(false, None, 0), (true, None, 1), (true, without_counter, 1), (true, without_work, 0)]
    {
        let mut engine = Watched::with_request();
        engine.health.close_request(was_unanswered);
        engine.pass(10, 0, metrics, None);
        assert_eq!(engine.canaries, canaries, "{was_unanswered}, {metrics:?}");
    }
}

#[test]
fn a_refused_canary_confirms_a_stall_only_if_it_is_recent_and_the_metrics_agree() {
    let mut full = Watched::with_request();
    for _ in 0..20 {
        full.pass(1, 0, None, Some(Canary::Refused));
        assert_eq!(full.health.condition(), Healthy);
    }
    assert_eq!(full.canaries, 4, "one canary in five seconds");
    let mut refused_earlier = Watched::with_request();
    refused_earlier.health.record_canary(Canary::Refused, refused_earlier.now);
    refused_earlier.pass(4, 0, Some(STUCK), None);
    assert_eq!(refused_earlier.health.condition(), Healthy);
}

#[test]
fn a_stall_outlasts_a_canary_that_does_not_pass() {
    for (mut engine, result) in [(Watched::new(), Canary::Unanswered), (Watched::with_request(), Canary::Refused)] {
        engine.pass(10, 0, Some(STUCK), None);
        engine.health.record_canary(result, engine.now);
        assert_eq!(engine.health.condition(), NoProgress, "{result:?}");
    }
}

#[test]
fn a_canary_uses_the_key_of_the_oldest_silent_request() {
    let mut engine = Watched::new();
    engine.pass(1, 0, Some(STUCK), None);
    assert!(engine.health.open_request(&caller("first"), engine.now));
    assert!(!engine.health.open_request(&caller("second"), engine.now));
    assert_eq!(engine.health.caller(), &caller("first"));
}

#[test]
fn other_clients_do_not_replace_the_key_that_made_an_engine_suspect() {
    let eject = |health: &mut Health, caller: &Caller| {
        health.record_failure(caller);
        health.record_canary(Canary::Failed, Instant::now());
    };
    let causes: [fn(&mut Health, &Caller); 3] = [Health::record_failure, Health::record_lost_request, eject];
    for cause in causes {
        let Watched { mut health, now, .. } = Watched::new();
        cause(&mut health, &caller("first"));
        health.open_request(&caller("second"), now);
        health.close_request(false);
        health.record_lost_request(&caller("third"));
        assert_eq!(health.caller(), &caller("first"));
    }
}

#[test]
fn the_prefill_time_rises_at_once_and_falls_slowly() {
    let mut health = Health::default();
    for (measured_ms, expected) in [(2_000, 2), (9_250, 9), (1_000, 8)] {
        health.record_prefill(alone(1_000), Duration::from_millis(measured_ms));
        assert_eq!(health.time_to_compute(1_000), Duration::from_secs(expected));
    }
}

#[test]
fn the_jitter_of_a_short_prompt_hardly_changes_the_time_of_a_long_one() {
    let mut health = Health::default();
    health.record_prefill(alone(20_000), Duration::from_secs(10));
    health.record_prefill(alone(400), Duration::from_millis(200 + 160));
    assert_eq!(health.time_to_compute(20_000), Duration::from_secs(11));
}

#[test]
fn a_prefill_that_may_have_waited_gives_the_first_estimate_and_corrects_an_impossible_one() {
    let mut health = Health::default();
    let behind_others = TimedPrefill { tokens: 1_000, tokens_ahead: 4_000 };
    for (measured_ms, expected_ms) in [(3_000, 3_000), (15_000, 3_000), (50_250, 10_000), (2_000, 9_000)] {
        health.record_prefill(behind_others, Duration::from_millis(measured_ms));
        assert_eq!(health.time_to_compute(1_000), Duration::from_millis(expected_ms), "after {measured_ms} ms");
    }
}

#[test]
fn an_untimed_prefill_on_cpus_may_take_minutes_unless_the_engine_hangs() {
    let mut slow = Watched { may_run_on_cpus: true, ..Watched::with_request() };
    slow.pass(100, 2_000, None, None);
    assert_eq!(slow.verdict(), (Healthy, Silence::Short));
    slow.pass(10, 2_000, None, None);
    assert_eq!(slow.verdict(), (NoProgress, Silence::Short));

    let mut frozen = Watched { may_run_on_cpus: true, ..Watched::with_request() };
    frozen.health.record_probe(Hanging, frozen.now);
    frozen.health.record_probe(Hanging, frozen.now);
    frozen.pass(30, 2_000, None, None);
    assert_eq!(frozen.verdict(), (Hanging, Silence::Long));
}

#[test]
fn a_pause_does_not_count_as_silence() {
    let mut engine = Watched::with_request();
    engine.pass(10, 0, Some(STUCK), None);
    for _ in 0..500 {
        engine.health.record_probe(Paused, engine.now);
        engine.pass(1, 0, Some(STUCK), None);
        assert_eq!(engine.verdict(), (Paused, Silence::Short));
    }
    engine.health.record_probe(Healthy, engine.now);
    assert_eq!(engine.verdict(), (Healthy, Silence::Short));
    assert_eq!(engine.health.down_at, None);
    engine.pass(45, 0, Some(STUCK), None);
    assert_eq!(engine.verdict(), (NoProgress, Silence::Long));
}

#[test]
fn an_engine_is_stopping_only_if_a_canary_confirms_an_abort() {
    for (canary, expected) in [(Canary::Passed, Healthy), (Canary::Failed, Stopping)] {
        let mut engine = Watched::new();
        engine.health.record_abort(&Caller::default());
        engine.pass(5, 0, None, Some(canary));
        assert_eq!(engine.verdict(), (expected, Silence::Short));
        engine.pass(3, 0, None, Some(Canary::Passed));
        assert_eq!(engine.health.condition(), Healthy);
    }
}
