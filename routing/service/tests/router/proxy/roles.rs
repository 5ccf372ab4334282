//! Roles from `--engines` and from operators, at the frontends for gateways and in drains.

use super::engine_admin::run;
use super::site::{LONG_MODEL, Site};
use crate::gateway::{body, headers, post_json, process_in};
use crate::overview;
use prefixd_proto::inferencecache::LookupPdRouteRequest;
use prefixd_routing_protocols::ext_proc::processing_request::Request as Part;
use serde_json::{Value, json};

const PREFILL: &str = "x-prefiller-host-port";
const FRONTENDS: [(&str, &str); 4] = [
    ("route_addr", "127.0.0.1:0"),
    ("endpoint_picker_addr", "127.0.0.1:0"),
    ("endpoint_picker_tls", "false"),
    ("insecure_anonymous_clients", "true"),
];

fn token_ids(conversation: u32, tokens: u32) -> Vec<u32> {
    (conversation..conversation + tokens).collect()
}

fn completion(conversation: u32, tokens: u32) -> String {
    json!({"model": LONG_MODEL, "prompt": token_ids(conversation, tokens)}).to_string()
}

async fn route(site: &Site, conversation: u32, tokens: u32) -> Value {
    post_json(site.server.bound.extension["route"], "/v1/route?pool=a", completion(conversation, tokens)).await.1
}

#[tokio::test(flavor = "multi_thread")]
async fn all_frontends_choose_the_same_engines_without_events() {
    let site = Site::start(&["a:decode=long", "a:prefill=long", "a:prefill=long", "b=long"], &FRONTENDS).await;
    let decode = site.engines[0].to_string();
    let mut client = site.server.client().await;
    let mut look_up = async |pool: &str, tokens| {
        let request = LookupPdRouteRequest {
            tenant_id: "default".into(),
            model_id: LONG_MODEL.into(),
            pd_topology_ref: pool.into(),
            token_ids: token_ids(0, tokens),
            ..Default::default()
        };
        client.lookup_pd_route(request).await.unwrap().into_inner()
    };
    let first = look_up("", 30_000).await;
    assert_eq!(first.decode_address, decode);
    assert_ne!(first.prefill_address, decode);
    assert_eq!(first.transport_hint, "NIXL");

    let second = route(&site, 0, 33_000).await;
    assert_eq!(second["endpoint"], decode);
    assert_eq!(second["headers"][PREFILL], first.prefill_address);

    let mut head = headers(false, None, None);
    let Some(Part::RequestHeaders(fields)) = &mut head.request else { unreachable!() };
    fields.headers.as_mut().unwrap().headers[1].raw_value = "/v1/completions".into();
    let third =
        format!("{:?}", process_in(&site.server, Some("a"), vec![head, body(&completion(0, 36_000), true)]).await);
    assert!(third.contains(&decode) && third.contains(&first.prefill_address));

    let fourth = look_up("a", 39_000).await;
    assert_eq!(fourth.prefill_address, first.prefill_address);
    assert_eq!(fourth.reason_code, "PREFIX_MATCH");
    assert_eq!(look_up("b", 1_000).await.prefill_address, site.engines[3].to_string());

    let rows = overview(&site.server).await.index.engines;
    assert_eq!(rows.iter().filter(|row| row.role.as_deref() == Some("prefill")).count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_draining_engine_of_either_role_keeps_only_its_conversations() {
    let engines = ["a:decode=long", "a:decode=long", "a:prefill=long", "a:prefill=long"];
    for header in [PREFILL, "x-gateway-destination-endpoint"] {
        let site = Site::with_tokens(&engines, "admin admin:default", &FRONTENDS).await;
        let engine_of = async |conversation, tokens| route(&site, conversation, tokens).await["headers"][header].take();
        let home = engine_of(0, 30_000).await;
        run(&site, "drain", json!({"engine": home, "deadline_seconds": 86_400})).await;
        assert_ne!(engine_of(1, 30_000).await, home, "{header}");
        assert_eq!(engine_of(0, 33_000).await, home, "{header}");
        run(&site, "drain", json!({"engine": home, "deadline_seconds": 0})).await;
        assert_ne!(engine_of(0, 36_000).await, home, "{header}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs 2,000 open files, because the node and all engines are in one process"]
async fn each_sample_of_a_large_pool_has_both_roles() {
    let site = Site::start(&[vec!["a:prefill=long"], vec!["a:decode=long"; 130]].concat(), &FRONTENDS).await;
    for conversation in 0..10 {
        assert_eq!(route(&site, conversation, 1_000).await["headers"][PREFILL], site.engines[0].to_string());
    }
}
