//! The rules of "Failed engines" in `docs/choose-reference.md`.

use crate::choose::{choose_for, expect_engine, report, retry, with_names};
use crate::driver::{Driver, Language};
use crate::failover::with_nodes;
use crate::fake_gateway::engine;
use crate::fake_node::{Behavior, FakeNode};
use prefixd_proto::gateway::Engine;
use serde_json::{Value, json};

/// Gives a model engines of its own, whose replica ids are the model's name and a number.
fn add_model(node: &FakeNode, model: &str, engines: usize) -> Value {
    node.set_engines(model, (0..engines).map(|number| engine(&format!("{model}{number}"))).collect());
    choose_for(model)
}

/// Sends a request whose attempts fail with these statuses. The status 0 stands for no response.
async fn fail(driver: &mut Driver, choice: &Value, statuses: &[u16]) {
    let (last, earlier) = statuses.split_last().unwrap();
    driver.call(choice.clone()).await;
    for status in earlier {
        driver.call(retry(*status)).await;
    }
    driver.run(json!({"op": "fail", "status": last})).await;
}

/// Asserts which engines a new request avoids, the latest failure first.
async fn expect_avoided(driver: &mut Driver, node: &FakeNode, choice: &Value, engines: &[&str]) {
    let earlier_calls = node.gateway().choices.len();
    driver.call(choice.clone()).await;
    report(driver, "cancel").await;
    let excluded = choice["exclude"].as_array().map_or(0, Vec::len);
    let avoided = &node.gateway().choices[earlier_calls].excluded_engines[excluded..];
    assert_eq!(avoided, engines, "the {} client, {choice}", driver.client);
}

pub async fn the_statuses_of_a_request_decide_the_blame(languages: &[Language]) {
    let cases: [(&[u16], &[usize]); 14] = [
        (&[0], &[0]),
        (&[500], &[0]),
        (&[400], &[]),
        (&[429, 429], &[]),
        (&[500, 500], &[]),
        (&[502, 502], &[]),
        (&[503, 503, 503], &[]),
        (&[0, 0], &[1, 0]),
        (&[0, 500], &[0]),
        (&[503, 500], &[0]),
        (&[500, 503], &[1, 0]),
        (&[429, 504], &[1]),
        (&[0, 503, 503], &[0]),
        (&[500, 0, 500], &[1]),
    ];
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        for (statuses, blamed) in cases {
            let model = format!("{statuses:?}");
            let choice = add_model(&nodes[0], &model, 8);
            fail(driver, &choice, statuses).await;
            let blamed: Vec<String> = blamed.iter().map(|number| format!("{model}{number}")).collect();
            expect_avoided(driver, &nodes[0], &choice, &Vec::from_iter(blamed.iter().map(String::as_str))).await;
        }
    })
    .await;
}

pub async fn at_most_half_of_the_engines_are_avoided(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        let node = &nodes[0];
        let [one, two, eight] = [("a", 1), ("b", 2), ("c", 8)].map(|(model, engines)| add_model(node, model, engines));
        for choice in [&one, &two, &two] {
            fail(driver, choice, &[503]).await;
        }
        fail(driver, &eight, &[0; 7]).await;
        expect_avoided(driver, node, &one, &[]).await;
        expect_avoided(driver, node, &two, &["b1"]).await;
        expect_avoided(driver, node, &eight, &["c6", "c5", "c4", "c3"]).await;

        let allowing = with_names(eight.clone(), "engines", &["c0", "c1", "c2", "c7"]);
        expect_avoided(driver, node, &allowing, &["c2", "c1"]).await;
        let excluding = with_names(eight.clone(), "exclude", &["c6", "c7"]);
        expect_avoided(driver, node, &excluding, &["c5", "c4", "c3"]).await;

        node.set(Behavior::WithoutGateway);
        let mut used = Vec::new();
        for _ in 0..4 {
            used.push(driver.call(eight.clone()).await["engine"].as_str().unwrap().to_owned());
        }
        used.sort();
        assert_eq!(used, ["c0", "c1", "c2", "c7"], "the fallback of the {} client", driver.client);
    })
    .await;
}

pub async fn engines_that_only_the_gateway_knows_are_avoided(languages: &[Language]) {
    with_nodes(languages, [Behavior::WithoutGateway], async |driver, _| {
        let choice = with_names(choose_for("m"), "engines", &["http://a:1", "b:1"]);
        // The engine of the latest failure is avoided, so the two engines take turns.
        let mut failed = Value::Null;
        for _ in 0..4 {
            let working = driver.call(choice.clone()).await["engine"].clone();
            assert_ne!(working, failed, "the {} client", driver.client);
            if !failed.is_null() {
                expect_engine(driver, choice.clone(), working.as_str()).await;
                report(driver, "complete").await;
            }
            driver.run(json!({"op": "fail", "status": 0})).await;
            failed = working;
        }
    })
    .await;
}

pub async fn models_share_the_failures_of_their_common_engines(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        let elsewhere = Engine { url: "http://elsewhere.invalid".into(), ..engine("e0") };
        nodes[0].set_engines("other", vec![elsewhere, engine("e1")]);
        for model in ["adapter", "other"] {
            expect_engine(driver, choose_for(model), Some("e0")).await;
        }
        fail(driver, &choose_for("base"), &[0]).await;
        expect_avoided(driver, &nodes[0], &choose_for("adapter"), &["e0"]).await;
        expect_avoided(driver, &nodes[0], &choose_for("other"), &[]).await;
    })
    .await;
}

pub async fn a_bad_request_withdraws_only_its_own_blame(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        let choice = add_model(&nodes[0], "a", 2);
        fail(driver, &choice, &[0]).await;
        // The retry gets the avoided engine, because no other is left.
        expect_engine(driver, choice.clone(), Some("a1")).await;
        expect_engine(driver, retry(503), Some("a0")).await;
        expect_engine(driver, retry(503), None).await;
        expect_avoided(driver, &nodes[0], &choice, &["a0"]).await;

        let choice = add_model(&nodes[0], "b", 2);
        for _ in 0..2 {
            expect_engine(driver, choice.clone(), Some("b0")).await;
        }
        driver.run(json!({"op": "fail", "status": 0})).await;
        expect_engine(driver, retry(500), Some("b1")).await;
        expect_engine(driver, retry(500), None).await;
        expect_avoided(driver, &nodes[0], &choice, &["b0"]).await;
    })
    .await;
}

pub async fn a_success_restores_the_blame(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        for (model, event, blamed) in
            [("a", "first_token", &["a1", "a0"][..]), ("b", "complete", &["b1", "b0"]), ("c", "cancel", &[])]
        {
            let choice = add_model(&nodes[0], model, 4);
            for operation in [choice.clone(), retry(503), retry(503)] {
                driver.call(operation).await;
            }
            report(driver, event).await;
            expect_avoided(driver, &nodes[0], &choice, blamed).await;
        }
    })
    .await;
}

pub async fn two_dead_engines_fail_one_request_that_retries_once(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        let choice = add_model(&nodes[0], "a", 4);
        fail(driver, &choice, &[502, 502]).await;
        for dead in ["a0", "a1"] {
            expect_engine(driver, choice.clone(), Some(dead)).await;
            expect_engine(driver, retry(502), Some("a2")).await;
            report(driver, "complete").await;
        }
        expect_engine(driver, choice, Some("a2")).await;
    })
    .await;
}
