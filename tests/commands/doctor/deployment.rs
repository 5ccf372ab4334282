//! Nodes, simulated engines with their sidecars, and runs of the command.

use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::command_line::{Output, prefixd};
use prefixd_proto::inferencecache::{GetCacheStateRequest, GetCacheStateResponse};
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::{Value, json};
use std::fs::File;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Tenant of the engines and the gateway.
pub const TENANT: &str = "acme";
/// Model of the engines and the gateway.
pub const MODEL: &str = "simulated";

/// Process of `prefixd` beside the nodes. It is killed when the value is dropped.
pub struct Process(Child);

impl Process {
    /// Starts `prefixd` with these arguments. Its output is in the cluster's folder.
    pub fn start(cluster: &Cluster, arguments: &[&str]) -> Self {
        let log = File::options().create(true).append(true).open(cluster.root().join("processes.log")).unwrap();
        let mut command = Command::new(prefixd_harness::binary());
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        Self(command.spawn().unwrap())
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Fails only if the process has ended.
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// gRPC addresses of the nodes, as in `--server`.
pub fn servers(cluster: &Cluster) -> String {
    cluster.nodes.iter().map(|node| format!("{}:9090", node.host)).collect::<Vec<_>>().join(",")
}

/// URL of an engine. All have other ports, because that is part of their default replica id.
pub fn engine_url(cluster: &Cluster, number: u16) -> String {
    format!("http://{}:{}", cluster.addresses.host(15), 8000 + number)
}

/// Starts a simulated engine with its sidecar for a tenant and a model, and waits until the nodes know a chat that it has cached.
pub async fn start_engine(cluster: &Cluster, number: u16, tenant: &str, model: &str) -> Process {
    let (url, servers) = (engine_url(cluster, number), servers(cluster));
    let address = url.trim_start_matches("http://");
    let arguments = ["simulated-engine", "--addr", address, "--server", &servers, "--tenant", tenant, "--model", model];
    let engine = Process::start(cluster, &arguments);
    let chat = || post(format!("{url}/v1/chat/completions"), json!({"messages": messages(number), "max_tokens": 1}));
    cluster.wait("an answer of the engine", chat).await;
    wait_for_state(cluster, tenant, model, "a cached chat", |state| {
        state.summary.is_some_and(|summary| summary.total_prefixes > 0) && !state.registered_replicas.is_empty()
    })
    .await;
    engine
}

/// Chat of 200 words that differs for each engine.
fn messages(number: u16) -> Value {
    let words: Vec<String> = (0..200).map(|word| format!("word-{number}-{word}")).collect();
    json!([{"role": "user", "content": words.join(" ")}])
}

/// Waits until all running nodes have this state of a tenant and model.
pub async fn wait_for_state(
    cluster: &Cluster,
    tenant: &str,
    model: &str,
    what: &str,
    is_reached: impl Fn(&GetCacheStateResponse) -> bool,
) {
    let attempt = async || {
        for node in cluster.nodes.iter().filter(|node| node.is_running()) {
            let state = cache_state(node, tenant, model).await?;
            if !is_reached(&state) {
                return Err(format!("{state:?}"));
            }
        }
        Ok(())
    };
    cluster.wait(what, attempt).await;
}

async fn cache_state(node: &Node, tenant: &str, model: &str) -> Result<GetCacheStateResponse, String> {
    let request = GetCacheStateRequest { model_id: model.into(), tenant_id: tenant.into() };
    node.client().get_cache_state(request).await.map(tonic::Response::into_inner).map_err(|error| error.to_string())
}

/// Sends JSON, and returns the JSON of the answer.
pub async fn post(url: String, body: Value) -> Result<Value, String> {
    let send = move || {
        let config = ureq::Agent::config_builder().timeout_global(Some(Duration::from_secs(30)));
        let request = config.build().new_agent().post(&url).header("content-type", "application/json");
        let text = request.send(body.to_string()).and_then(|mut answer| answer.body_mut().read_to_string());
        text.map_err(|error| format!("{url}: {error}"))
    };
    let text = tokio::task::spawn_blocking(send).await.unwrap()?;
    serde_json::from_str(&text).map_err(|error| error.to_string())
}

/// Serves the pages of an engine that has no other function, and returns its URL.
pub fn serve_engine_pages(model: &str, event_sources: Value, metrics: &str) -> String {
    let engine = StubEngine::start();
    engine.set_page("/v1/models", json!({"data": [{"id": model, "owned_by": "vllm"}]}));
    engine.set_page("/kv_event_sources", event_sources);
    engine.set_page("/metrics", metrics);
    engine.url()
}

/// Runs the command for the test's tenant with these flags.
pub async fn doctor(cluster: &Cluster, flags: &[&str]) -> Output {
    doctor_for(cluster, TENANT, flags).await
}

/// Runs the command for a tenant with these flags.
pub async fn doctor_for(cluster: &Cluster, tenant: &str, flags: &[&str]) -> Output {
    prefixd(&[&["doctor", "--server", &servers(cluster), "--tenant", tenant], flags].concat()).await
}

/// Asserts that this check is the only one that failed, and that its output has all of these parts.
pub fn assert_names(output: &Output, check: &str, parts: &[&str]) {
    let text = output.text();
    let failed: Vec<&str> = output.stdout.lines().filter(|line| line.contains("  FAILED: ")).collect();
    assert!(
        !output.succeeded && failed.len() == 1 && failed[0].starts_with(check),
        "expected {check} to fail:\n{text}"
    );
    let diagnosis = &output.stdout[output.stdout.find(failed[0]).unwrap()..];
    assert!(parts.iter().all(|part| diagnosis.contains(part)), "{parts:?} are not all in:\n{text}");
    assert!(!diagnosis.contains("verdict    OK"), "the verdict contradicts the failed check:\n{text}");
}
