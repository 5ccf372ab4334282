//! `prefixd ctl engine` on a node without any setting.

use super::*;
use prefixd_harness::command_line::prefixd;
use prefixd_proto::engine::RegisterRequest;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::gateway::ChooseRequest;
use prefixd_proto::gateway::gateway_client::GatewayClient;
use prefixd_routing_service::settings::SETTINGS;

async fn register(server: &Server, name: &str) {
    let replica = wire::RegisteredReplica {
        replica_id: name.into(),
        address: format!("http://{name}.invalid:8000"),
        hash_scheme: "vllm".into(),
        ..Default::default()
    };
    let request = RegisterRequest {
        tenant_id: "default".into(),
        model_id: "m".into(),
        replica: Some(replica),
        new_cache: true,
        registration_id: 1,
    };
    EngineReportsClient::new(server.channel().await).register(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_settings_lists_and_drains_engines() {
    let router = NodeExtension { settings: &SETTINGS, start: prefixd_routing_service::start };
    let server = Server::launch(&[], Default::default(), Some(router)).await.wait_ready().await;
    register(&server, "a").await;
    register(&server, "b").await;
    let admin = server.bound.node.to_string();
    let ctl = async |words: &[&str]| prefixd(&[&["ctl", "--admin", &admin, "--json"], words].concat()).await;
    assert_eq!(ctl(&["engine", "list"]).await.json()["engines"].as_array().unwrap().len(), 2);

    let drained = ctl(&["engine", "drain", "a", "--deadline", "1s", "--wait"]).await.json();
    assert_eq!(drained["engines"][0]["state"], "drained");
    for request_id in 1..=8 {
        let token_ids = vec![request_id as u32; 100];
        let request = ChooseRequest {
            tenant_id: "default".into(),
            request_id,
            model: "m".into(),
            token_ids,
            ..Default::default()
        };
        let response = GatewayClient::new(server.channel().await).choose(request).await.unwrap().into_inner();
        assert_eq!(response.engine.unwrap().replica_id, "b");
    }
    ctl(&["engine", "drain", "b", "--wait"]).await.assert_refused(&["last healthy engine"]);
    assert_eq!(ctl(&["engine", "undrain", "a"]).await.json()["engines"][0]["state"], "active");

    ctl(&["engine", "add", "http://127.0.0.1:1"]).await.assert_refused(&["contacts no engine"]);
    server.stop().await;
}
