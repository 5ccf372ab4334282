//! The rules of "Allowed and excluded engines" in `docs/choose-reference.md`.

use crate::choose::{choose_for, expect_engine, retry, with_names};
use crate::driver::{Driver, Language};
use crate::failover::with_nodes;
use crate::fake_node::Behavior;
use prefixd_proto::gateway::Engine;
use serde_json::{Value, json};

/// The lists in which a name matches an engine.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Match {
    Both,
    OnlyExcluded,
    Neither,
}

/// The replica id and the URL of an engine, a name, and whether it matches.
const CASES: [(&str, &str, &str, Match); 27] = [
    ("e", "http://host:8000", "e", Match::Both),
    ("e", "http://host:8000", "E", Match::Neither),
    ("e", "http://host:8000", "host", Match::Neither),
    ("e", "http://host:8000", "Host:8000", Match::Both),
    ("e", "http://host:8000", "http://HOST:8000/v1/", Match::Both),
    ("e", "http://host:8000", "https://host:8000", Match::Both),
    ("e", "http://host:8000", "http://host:8001", Match::Neither),
    ("e", "http://host:8000", "http://host:8000/a", Match::Neither),
    ("e", "http://host:8000", "http://host:8000@other", Match::Neither),
    ("e", "http://host", "http://host:80", Match::Both),
    ("e", "https://host", "host:443", Match::Both),
    ("e", "https://host", "http://host", Match::Neither),
    ("e", "http://127.0.0.1:1", "http://LocalHost:1", Match::Both),
    ("e", "http://[::1]", "[::1]:80", Match::Both),
    ("e", "http://host:1/a", "http://host:1/a/v1", Match::Both),
    ("e", "http://host:1/a", "http://host:1/A", Match::Neither),
    ("e", "http://host:1/a", "http://host:1", Match::Neither),
    ("e", "http://host:1/a", "host:1", Match::Neither),
    ("e", "http://host:1/a", "host:1/a", Match::Neither),
    ("host:1/0", "http://host:1", "host:1/0", Match::Both),
    ("host:1/0", "http://host:1", "host:1/1", Match::Neither),
    ("good:1", "http://other:1", "good:1", Match::Both),
    ("good:1", "http://other:1", "http://good:1", Match::Neither),
    ("http://good:1", "http://other:1", "http://good:1", Match::OnlyExcluded),
    ("http://good:1", "", "Good:1", Match::Both),
    ("good:1", "", "http://good:1/v1", Match::Both),
    ("good:1/0", "", "http://good:1/0", Match::Neither),
];

/// Returns true if the choice is a known engine. An engine for which only its name stands has no headers.
async fn gets_known_engine(driver: &mut Driver, choice: Value) -> bool {
    driver.call(choice).await["headers"]["x-known"] == "true"
}

pub async fn the_fallback_matches_names_like_the_nodes(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        for (model, (id, url, ..)) in CASES.into_iter().enumerate() {
            let headers = [("x-known".to_owned(), "true".to_owned())].into();
            nodes[0].set_engines(&model.to_string(), vec![Engine { replica_id: id.into(), url: url.into(), headers }]);
            expect_engine(driver, choose_for(&model.to_string()), Some(id)).await;
        }
        nodes[0].set(Behavior::WithoutGateway);
        for (model, case @ (.., name, expected)) in CASES.into_iter().enumerate() {
            let choice = |list| with_names(choose_for(&model.to_string()), list, &[name]);
            let is_allowed = gets_known_engine(driver, choice("engines")).await;
            let is_excluded = !gets_known_engine(driver, choice("exclude")).await;
            let expected = (expected == Match::Both, expected != Match::Neither);
            assert_eq!((is_allowed, is_excluded), expected, "the {} client: {case:?}", driver.client);
        }
    })
    .await;
}

pub async fn an_unknown_name_stands_for_its_engine(languages: &[Language]) {
    with_nodes(languages, [Behavior::WithoutGateway], async |driver, _| {
        for (names, url) in [
            (&["http://host:1/a/v1/"][..], "http://host:1/a"),
            (&["host:1", "http://HOST:1/v1"], "http://host:1"),
            (&["", "replica"], ""),
        ] {
            let answer = driver.call(with_names(choose_for("m"), "engines", names)).await;
            assert_eq!(answer["url"], url, "the {} client: {answer}", driver.client);
            expect_engine(driver, retry(429), None).await;
        }
    })
    .await;
}

pub async fn an_empty_list_allows_no_engine(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose_for("m"), Some("e0")).await;
        let choice = with_names(choose_for("m"), "engines", &[]);
        driver.expect(choice, json!({"engine": null, "reason": "none_allowed"})).await;
        expect_engine(driver, retry(0), None).await;
        assert_eq!(nodes[0].gateway().choices.len(), 1, "the {} client", driver.client);
    })
    .await;
}
