use super::*;

fn request(model: &str, messages: &str) -> ChooseRequest {
    ChooseRequest { body: format!(r#"{{"messages":[{messages}],"model":"{model}"}}"#).into(), ..Default::default() }
}

/// Records that a model has the engines e0 to e3.
fn learn(fallback: &Fallback, model: &str, now: Instant) {
    let engine = |i| Engine { replica_id: format!("e{i}"), url: format!("http://host:{i}"), ..Default::default() };
    let engines = (0..4).map(engine).collect();
    let mut response = ChooseResponse { engines_version: 7, engines, ..Default::default() };
    fallback.record_answer(&ModelKey::new(&request(model, "")), &mut response, now);
}

fn choose(fallback: &Fallback, request: &ChooseRequest, failed: &[String]) -> Option<String> {
    fallback.choose(&ModelKey::new(request), request, failed).map(|(engine, _)| engine.url)
}

#[test]
fn engines_are_named_by_id_url_or_address() {
    let fallback = Fallback::default();
    learn(&fallback, "a", Instant::now());
    let mut request = request("a", "");
    request.excluded_engines = vec!["e0".into(), "http://host:1/v1".into(), "host:2".into()];
    assert_eq!(choose(&fallback, &request, &["e3".into()]).unwrap(), "http://host:3");
    request.allowed_engines = vec!["host:0".into()];
    assert_eq!(choose(&fallback, &request, &[]), None);
    request.allowed_engines = vec!["other:80".into()];
    assert_eq!(choose(&fallback, &request, &[]).unwrap(), "http://other:80");
}

#[test]
fn a_conversation_stays_with_its_engine_until_that_is_busy() {
    let fallback = Fallback::default();
    learn(&fallback, "a", Instant::now());
    let mut used = HashSet::new();
    for number in 0..40 {
        let first = format!(r#"{{"role":"system","content":"s"}},{{"role":"user","content":"{number}"}}"#);
        let engine = choose(&fallback, &request("a", &first), &[]);
        assert_eq!(choose(&fallback, &request("a", &format!(r#"{first},{{"role":"user"}}"#)), &[]), engine);
        used.insert(engine);
    }
    assert_eq!(used.len(), 4);

    let same = request("a", r#"{"role":"user"}"#);
    let open: Vec<_> = (0..12).map(|_| fallback.choose(&ModelKey::new(&same), &same, &[]).unwrap()).collect();
    assert_eq!(open.iter().map(|(engine, _)| &engine.url).collect::<HashSet<_>>().len(), 4);
}

#[test]
fn the_least_recently_used_model_is_forgotten() {
    let fallback = Fallback::default();
    let start = Instant::now();
    for number in 0..=MAX_MODELS {
        learn(&fallback, &number.to_string(), start + Duration::from_secs(number as u64));
    }
    assert_eq!(choose(&fallback, &request("0", ""), &[]), None);
    assert!(choose(&fallback, &request("1", ""), &[]).is_some());
}

#[test]
fn unknown_models_have_few_choosers_and_displace_no_engines() {
    let fallback = Fallback::default();
    learn(&fallback, "a", Instant::now());
    for number in 0..2 * MAX_MODELS {
        let request = ChooseRequest { allowed_engines: vec!["host:1".into()], ..request(&number.to_string(), "") };
        assert!(choose(&fallback, &request, &[]).is_some());
    }
    assert_eq!(fallback.lock().choosers.len(), MAX_MODELS);
    assert!(choose(&fallback, &request("a", ""), &[]).is_some());
}

#[test]
fn one_request_at_a_time_waits_for_the_nodes_during_an_outage() {
    let fallback = Fallback::default();
    let (start, timeout) = (Instant::now(), Duration::from_secs(2));
    fallback.record_unanswered(0, start, start);
    assert!(fallback.skips_nodes(start, timeout));
    assert!(!fallback.skips_nodes(start + OUTAGE_PAUSE, timeout));
    assert!(fallback.skips_nodes(start + OUTAGE_PAUSE, timeout));
    learn(&fallback, "a", start);
    assert!(!fallback.skips_nodes(start + OUTAGE_PAUSE, timeout));
}

#[test]
fn calls_that_a_stall_of_the_client_has_ended_are_no_outage() {
    let fallback = Fallback::default();
    let (start, timeout) = (Instant::now(), Duration::from_millis(500));
    let resumed = start + 3 * timeout;
    fallback.record_unanswered(0, start + timeout, resumed);
    fallback.record_unanswered(0, start + 2 * timeout, resumed);
    assert!(!fallback.skips_nodes(resumed, timeout));

    // A client that is always late still notices an outage.
    let late = resumed + 2 * timeout;
    fallback.record_unanswered(0, resumed + timeout, late);
    assert!(fallback.skips_nodes(late, timeout));
    fallback.record_refusal();
    assert!(!fallback.skips_nodes(late, timeout));
}

#[test]
fn each_error_code_is_logged_once() {
    let fallback = Fallback::default();
    let codes = [Code::Unavailable, Code::Unavailable, Code::Internal];
    assert_eq!(codes.map(|code| fallback.should_log(code)), [true, false, true]);
}

#[test]
fn an_empty_cluster_leaves_the_engines_for_a_minute_after_their_last_listing() {
    let fallback = Fallback::default();
    let (request, start) = (request("a", ""), Instant::now());
    let key = ModelKey::new(&request);
    learn(&fallback, "a", start);
    let confirmed = start + 2 * EMPTY_CLUSTER_GRACE;
    fallback.record_answer(&key, &mut ChooseResponse { engines_version: 7, ..Default::default() }, confirmed);
    let mut empty = ChooseResponse { reason: "no_engine".into(), ..Default::default() };
    fallback.record_answer(&key, &mut empty, confirmed + EMPTY_CLUSTER_GRACE / 2);
    assert!(choose(&fallback, &request, &[]).is_some());
    fallback.record_answer(&key, &mut empty, confirmed + EMPTY_CLUSTER_GRACE);
    assert_eq!(choose(&fallback, &request, &[]), None);
}
