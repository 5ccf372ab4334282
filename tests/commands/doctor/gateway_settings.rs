//! Lookups with other names, hashes or tokens than the engines have, policies that hide matches, ports of another tenant; and a sound set-up.

use super::deployment::{MODEL, TENANT, assert_names, doctor, engine_url, start_engine};
use prefixd::commands::doctor::TOKENIZER_TEXT;
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::ctl_ok;
use prefixd_harness::http::push_policies;
use prefixd_harness::in_process::get;
use prefixd_index::fingerprint;
use prefixd_proto::inferencecache::LookupRouteRequest;
use serde_json::{Value, json};
use std::path::Path;

/// Adds the ports for gateways to all nodes.
fn open_gateway_ports(cluster: &mut Cluster, tenant: &str) {
    for node in &mut cluster.nodes {
        node.flags.push(format!("--endpoint-picker-addr={}:9002", node.host));
        node.flags.push(format!("--route-addr={}:8090", node.host));
        node.flags.push(format!("--proxy-addr={}:8000", node.host));
        node.flags.push(format!("--default-tenant={tenant}"));
    }
}

/// The series of all nodes that count lookups, routed requests and their tokens.
async fn traffic(cluster: &Cluster) -> Vec<String> {
    let names = [
        "inferencecache_lookup_route",
        "prefixd_lookup_",
        "prefixd_route_requests_total",
        "prefixd_route_prompt_tokens",
        "gen_ai_",
    ];
    let mut series = Vec::new();
    for node in &cluster.nodes {
        let (_, page) = get(format!("{}:8080", node.host).parse().unwrap(), "/metrics").await;
        series.extend(page.lines().filter(|line| names.iter().any(|name| line.starts_with(name))).map(str::to_owned));
    }
    series.sort();
    series
}

/// Writes the files of a model with the token ids of the simulated engine, for the text that the command compares.
fn write_model(folder: &Path, template: &str) {
    let words = TOKENIZER_TEXT.split_whitespace().chain(["user", "assistant"]);
    let id = |word: &str| {
        let letters: Vec<u32> = word.chars().map(u32::from).collect();
        16 + fingerprint::content_hash(&letters) % 128_000
    };
    let mut vocabulary: serde_json::Map<String, Value> = words.map(|word| (word.to_owned(), json!(id(word)))).collect();
    vocabulary.insert("<end>".into(), json!(1));
    let tokenizer = json!({
        "version": "1.0", "added_tokens": [], "pre_tokenizer": {"type": "WhitespaceSplit"},
        "model": {"type": "WordLevel", "vocab": vocabulary, "unk_token": "<end>"},
    });
    std::fs::create_dir_all(folder).unwrap();
    std::fs::write(folder.join("tokenizer.json"), tokenizer.to_string()).unwrap();
    std::fs::write(folder.join("chat_template.jinja"), template).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn finds_nothing_wrong_with_a_sound_set_up() {
    let mut cluster = Cluster::new(3, &[]);
    open_gateway_ports(&mut cluster, TENANT);
    let models = cluster.root().join("models");
    write_model(&models.join(MODEL), "{% for m in messages %}{{ m.role }} {{ m.content }} <end> {% endfor %}assistant");
    cluster.nodes.iter_mut().for_each(|node| node.flags.push(format!("--tokenizer-models-dir={}", models.display())));
    cluster.start().await;
    let _engines = [start_engine(&cluster, 0, TENANT, MODEL).await, start_engine(&cluster, 1, TENANT, MODEL).await];
    let before = traffic(&cluster).await;
    let output = doctor(&cluster, &["--send-request"]).await;
    assert_eq!(traffic(&cluster).await, before, "the doctor has changed the figures");
    println!("{}", output.text());
    assert!(output.succeeded, "{}\n{}", output.text(), cluster.logs());
    let checks = [
        "nodes",
        "status",
        "clocks",
        "producers",
        "lookups",
        "engines",
        "features",
        "sidecars",
        "tokenizer",
        "lookups",
        "picker",
        "route",
        "proxy",
        "request",
    ];
    for (line, check) in output.stdout.lines().zip(checks) {
        assert!(line.starts_with(&format!("{check:9}  ok ")), "{check}:\n{}", output.text());
    }
    assert!(output.stdout.contains("the engine reused"), "{}", output.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn names_each_wrong_setting_of_a_gateway() {
    let mut cluster = Cluster::new(1, &[]);
    open_gateway_ports(&mut cluster, "other");
    cluster.start().await;
    let _engine = start_engine(&cluster, 0, TENANT, MODEL).await;
    let host = cluster.nodes[0].host.clone();
    let (picker, route) = (format!("{host}:9002"), format!("http://{host}:8090"));
    let (no_picker, no_route) = (format!("{host}:9003"), format!("http://{host}:8091"));
    let rows: [(&[&str], &str, &[&str]); 6] = [
        (&["--hash-scheme", "sglang"], "sidecars", &["reports hashes of the scheme \"vllm\"", "\"sglang\""]),
        (&["--block-tokens", "64"], "sidecars", &["blocks of 64 tokens, but", "blocks of 16", "send token_ids"]),
        (&["--picker", &no_picker], "picker", &["Connection refused", "--endpoint-picker-addr"]),
        (&["--picker", &picker], "picker", &["chooses no engine: no_engine", "--default-tenant=acme"]),
        (&["--route", &no_route], "route", &["Connection refused", "--route-addr"]),
        (&["--route", &route], "route", &["chooses no engine: no_engine", "/t/acme/v1/route"]),
    ];
    for (flags, check, parts) in rows {
        assert_names(&doctor(&cluster, flags).await, check, parts);
    }
    let output = doctor(&cluster, &["--block-tokens", "16", "--route", &format!("{route}/t/acme")]).await;
    assert!(output.succeeded, "{}", output.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn names_policies_and_quotas_that_hide_a_match() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.start().await;
    let engine = start_engine(&cluster, 0, TENANT, MODEL).await;
    let policy = |policy: Value| json!({"version": 7, "policies": [policy]});
    let quota = json!({"version": 7, "tenants": [{"tenantID": TENANT, "maxIndexEntries": 3}]});
    let rows: [(Value, &[&str]); 5] = [
        (
            policy(json!({"namespace": TENANT, "minimumMatchedTokens": 4096})),
            &["minimum_matched_tokens is 4096", "Lower the limit"],
        ),
        (policy(json!({"namespace": TENANT, "minimumPrefixTokens": 4096})), &["minimum_prefix_tokens is 4096"]),
        (policy(json!({"namespace": TENANT, "routingFloorScore": 1e6})), &["routing_floor_score is 1000000"]),
        (
            policy(json!({"namespace": TENANT, "strategy": {"requireChain": true}})),
            &["require_chain", "Send block_hashes"],
        ),
        (quota, &["its quota of 3 prefixes", "prefixd ctl tenant set"]),
    ];
    for (document, parts) in rows {
        push_policies(&cluster.nodes[0].host, &document).await.unwrap();
        // Quotas take effect at the next sweep.
        ctl_ok(&cluster, 0, &["sweep"]).await;
        assert_names(&doctor(&cluster, &[]).await, "lookups", parts);
    }
    drop(engine);
}

#[tokio::test(flavor = "multi_thread")]
async fn names_a_tokenizer_that_differs_from_the_engine() {
    let mut cluster = Cluster::new(1, &[]);
    let models = cluster.root().join("models");
    write_model(&models.join(MODEL), "{% for m in messages %}{{ m.content }} <end> {% endfor %}");
    cluster.nodes[0].flags.push(format!("--tokenizer-models-dir={}", models.display()));
    cluster.start().await;
    let _engine = start_engine(&cluster, 0, TENANT, MODEL).await;
    let output = doctor(&cluster, &["--engine", &engine_url(&cluster, 0)]).await;
    assert_names(&output, "tokenizer", &["different token ids starting at token 0", "--tokenizer-models-dir"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn names_a_model_whose_tokenizer_is_missing_or_differs_between_nodes() {
    let mut cluster = Cluster::new(2, &["--reload-interval=100ms"]);
    let folders = ["first", "second"].map(|name| cluster.root().join(name));
    for (node, folder) in cluster.nodes.iter_mut().zip(&folders) {
        write_model(&folder.join("other"), "");
        node.flags.push(format!("--tokenizer-models-dir={}", folder.display()));
    }
    cluster.start().await;
    let _engine = start_engine(&cluster, 0, TENANT, MODEL).await;
    let says = async |text: &str| {
        let output = doctor(&cluster, &["--model", MODEL]).await;
        if output.stdout.contains(text) { Ok(()) } else { Err(output.text()) }
    };
    cluster.wait("no tokenizer", async || says("the nodes have no tokenizer for").await).await;
    write_model(&folders[0].join(MODEL), "a");
    cluster.wait("one tokenizer", async || says("only some nodes have a tokenizer").await).await;
    write_model(&folders[1].join(MODEL), "b");
    cluster.wait("two tokenizers", async || says("differ between the nodes").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shows_the_wrong_tenant_of_lookups_at_another_node() {
    let mut cluster = Cluster::new(2, &[]);
    cluster.start().await;
    let _engine = start_engine(&cluster, 0, TENANT, MODEL).await;
    let request = LookupRouteRequest { tenant_id: "amce".into(), model_id: MODEL.into(), ..Default::default() };
    let is_reported = async || {
        cluster.nodes[1].client().lookup_route(request.clone()).await.unwrap();
        let status = ctl_ok(&cluster, 0, &["status"]).await;
        if status.contains("names_unknown") { Ok(()) } else { Err(status) }
    };
    cluster.wait("the finding", is_reported).await;
    let output = doctor(&cluster, &[]).await;
    let names = "name the tenant \"amce\", but producers report only \"acme\"";
    assert!(output.succeeded && output.stdout.contains(names), "{}", output.text());

    let (_, public_page) = get(format!("{}:8080", cluster.nodes[0].host).parse().unwrap(), "/").await;
    assert!(public_page.contains("use different names"), "{public_page}");
    assert!(!public_page.contains("amce") && !public_page.contains(TENANT), "{public_page}");
}
