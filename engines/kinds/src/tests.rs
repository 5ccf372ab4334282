use crate::models::parse_models;
use crate::{Kind, Pages, Usage};
use serde_json::json;

#[test]
fn each_kind_is_recognized_by_its_own_page_only() {
    for (path, body, expected) in [
        ("/metrics", "vllm:num_requests_running 0", Some(Kind::Vllm)),
        ("/metrics", "sglang:num_running_reqs 0", Some(Kind::Sglang)),
        ("/props", r#"{"build_info": "b9222"}"#, Some(Kind::LlamaCpp)),
        ("/api/ps", r#"{"models": []}"#, Some(Kind::Ollama)),
        ("/metrics", "process_start_time_seconds 1", None),
        ("/kv_event_sources", r#"{"error": "unexpected endpoint"}"#, None),
    ] {
        let pages = Pages::repeated(&[path], body);
        let found: Vec<Kind> = Kind::KNOWN.into_iter().filter(|kind| kind.has_signature(&pages)).collect();
        assert_eq!(found, Vec::from_iter(expected), "{body}");
    }
}

#[test]
fn names_resolve_as_in_the_engine() {
    let list = json!({"data": [{"id": "tiny:latest", "aliases": ["small"]}, {"id": "sql", "parent": "tiny:latest"}]});
    let models = parse_models(list.to_string().as_bytes()).unwrap();
    for (kind, name, expected) in [
        (Kind::Ollama, "TINY", Some("tiny:latest")),
        (Kind::Ollama, "tiny:7b", None),
        (Kind::Ollama, "library/tiny", Some("tiny:latest")),
        (Kind::LlamaCpp, "small", Some("tiny:latest")),
        (Kind::Vllm, "tiny", None),
        (Kind::Vllm, "sql", Some("sql")),
        (Kind::Sglang, "sql", Some("tiny:latest")),
        (Kind::Sglang, "tiny:latest:sql", Some("sql")),
        (Kind::Sglang, "any:sql", Some("sql")),
        (Kind::Sglang, "any:other", None),
    ] {
        assert_eq!(kind.resolve(name, &models).map(|model| &*model.id), expected, "{kind:?} {name}");
    }
}

#[test]
fn reads_the_usage_of_native_responses() {
    for (kind, tail, cached_tokens) in [
        (Kind::LlamaCpp, r#""timings":{"cache_n":4,"prompt_n":5,"predicted_n":2},"text":"\"cache_n\":7"}"#, Some(4)),
        (Kind::Sglang, r#""meta_info":{"prompt_tokens": 9,"completion_tokens":2,"cached_tokens":4}}"#, Some(4)),
        (Kind::Ollama, r#""eval_count":2,"prompt_eval_count":9}"#, None),
    ] {
        let expected = Usage { prompt_tokens: Some(9), cached_tokens, output_tokens: Some(2) };
        assert_eq!(kind.usage(tail.as_bytes(), Usage::default()), expected, "{kind:?}");
    }
}

#[test]
fn sglang_has_load_and_ranks_without_flags() {
    let rank = |rank: u32| {
        json!({"dp_rank": rank, "num_running_reqs": 3, "num_waiting_reqs": rank, "num_used_tokens": 25,
               "max_total_num_tokens": 100, "total_prefill_steps": 2, "decode_moments": [5.0, 9.0]})
    };
    let page = json!({"process_start_time": 7.0, "loads": [rank(0), rank(1)]});
    let metrics = Kind::Sglang.load(&Pages::repeated(&["/v1/loads"], page.to_string())).unwrap();
    let second = &metrics.ranks[&1];
    assert_eq!(
        [second.waiting, second.kv_usage, second.work_counter, metrics.started_at],
        [1.0, 0.25, 7.0, 7.0].map(Some)
    );
}

#[test]
fn a_list_of_models_may_be_null_but_not_absent() {
    assert!(parse_models(br#"{"data": null}"#).unwrap().is_empty());
    assert!(parse_models(b"{}").is_none());
}

#[test]
fn a_pause_is_distinguished_from_a_failure() {
    for (kind, is_ready, status, body, expected) in [
        (Kind::Vllm, true, 200, r#"{"is_paused": true}"#, true),
        (Kind::Vllm, true, 200, r#"{"is_paused": false}"#, false),
        (Kind::Vllm, false, 200, r#"{"is_paused": true}"#, false),
        (Kind::Vllm, true, 404, "", false),
        (Kind::Sglang, false, 200, "", true),
        (Kind::Sglang, false, 503, "", false),
        (Kind::Sglang, true, 200, "", false),
    ] {
        let is_paused = kind.pause_page(is_ready).is_some() && kind.is_paused(status, body.as_bytes());
        assert_eq!(is_paused, expected, "{kind:?}, {is_ready}, {status}, {body}");
    }
}
