//! What operators learn about calls: findings, traces and the audit log.

use axum::body::Bytes;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use prefixd_client::{Client, ClientConfig};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl, ctl_ok, prefixd};
use prefixd_harness::in_process::with_token;
use prefixd_harness::producer::Producer;
use prefixd_proto::DRY_RUN_HEADER;
use prefixd_proto::inferencecache::LookupRouteRequest;
use prefixd_test_support::certs::TestFiles;
use prost::Message;
use std::time::Duration;
use tokio::sync::watch;

const TRACEPARENT: &str = "00-07070707070707070707070707070707-0101010101010101-01";

fn lookup() -> LookupRouteRequest {
    LookupRouteRequest {
        tenant_id: "acme".into(),
        model_id: "llama".into(),
        prompt_text: "secret".into(),
        ..Default::default()
    }
}

/// Receives OTLP over HTTP. Returns the URL and the spans so far.
async fn start_collector() -> (String, watch::Receiver<Vec<Span>>) {
    let (received, spans) = watch::channel(Vec::new());
    let receive = move |body: Bytes| async move {
        let resources = ExportTraceServiceRequest::decode(body).unwrap().resource_spans;
        for scope in resources.into_iter().flat_map(|resource| resource.scope_spans) {
            received.send_modify(|spans| spans.extend(scope.spans));
        }
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/v1/traces", listener.local_addr().unwrap());
    tokio::spawn(
        axum::serve(listener, axum::Router::new().route("/v1/traces", axum::routing::post(receive))).into_future(),
    );
    (url, spans)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_describe_lookups_and_the_reports_through_a_follower() {
    let (url, spans) = start_collector().await;
    let mut cluster = Cluster::new(2, &[]);
    for node in &mut cluster.nodes {
        node.env.push(("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT".into(), url.clone()));
        node.env.push(("OTEL_BSP_SCHEDULE_DELAY".into(), "0".into()));
        node.env.push(("OTEL_BSP_MAX_QUEUE_SIZE".into(), "99999999999".into()));
    }
    cluster.start().await;
    let leader = cluster.leader().await;
    let follower = &cluster.nodes[1 - leader];
    let find = async |is_wanted: &dyn Fn(&Span) -> bool| {
        cluster.wait("a span", async || spans.borrow().iter().find(|span| is_wanted(span)).cloned().ok_or("none")).await
    };

    let mut config = ClientConfig::new([format!("{}:9090", follower.host)]);
    config.read_deadline = Duration::from_secs(60);
    config.add_metadata = Some(|metadata| drop(metadata.insert("traceparent", TRACEPARENT.parse().unwrap())));
    let reason = Client::new(config).unwrap().lookup(lookup()).await.unwrap().message.reason_code;
    let span = find(&|span| span.trace_id == [7; 16]).await;
    assert_eq!(span.name, "inferencecache.v1alpha1.InferenceCache/LookupRoute");
    let text = format!("{span:?}");
    assert!(["acme", "llama", &reason].iter().all(|word| text.contains(word)) && !text.contains("secret"), "{text}");

    cluster.wait("a report", async || Producer::new(0).report(&follower.client(), 1).await).await;
    let commit = find(&|span| span.name == "commit").await;
    assert!(commit.end_time_unix_nano > commit.start_time_unix_nano, "the leader's times are missing");
    assert!(find(&|span| span.span_id == commit.parent_span_id).await.name.ends_with("ReportCacheState"));

    cluster.nodes[leader].kill();
    Producer::new(0).report(&follower.client(), 1).await.unwrap_err();
    find(&|span| span.status.as_ref().is_some_and(|status| status.code() == StatusCode::Error)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_refused_lookups_and_a_missing_collector() {
    let files = TestFiles::new();
    let tokens = files.write("tokens", "gateway-token other name=gateway\n");
    let mut cluster = Cluster::new(2, &["--tenant-token-file", &tokens, "--otlp-endpoint=https://127.0.0.1:1"]);
    cluster.start().await;
    let mut client = cluster.nodes[0].client();
    let gateway = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(100));
        loop {
            ticks.tick().await;
            client.lookup_route(with_token(lookup(), "gateway-token")).await.unwrap_err();
            let mut of_doctor =
                with_token(LookupRouteRequest { tenant_id: "other".into(), ..lookup() }, "gateway-token");
            of_doctor.metadata_mut().insert(DRY_RUN_HEADER, "true".parse().unwrap());
            client.lookup_route(of_doctor).await.unwrap();
        }
    });
    let is_failing = async || {
        let status = ctl(&cluster, 1, &["status"]).await;
        if status.stdout.starts_with("FAILING") { Ok(status) } else { Err(status.text()) }
    };
    let status = cluster.wait("the verdict", is_failing).await;
    let cause = "on n0 failed in the last minute, mostly with PERMISSION_DENIED, last for gateway at 127.";
    assert!(!status.succeeded && status.stdout.contains(cause), "{}", status.text());
    gateway.abort();
    cluster
        .wait_status(0, "only the collector", |status| status.findings.iter().map(|f| &f.code).eq(["traces_lost"]))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrative_calls_are_logged_at_every_level() {
    let mut cluster = Cluster::new(1, &["--log-level=error"]);
    cluster.nodes[0].env.push(("OTEL_EXPORTER_OTLP_ENDPOINT".into(), "http://user:password@a b/c".into()));
    cluster.start().await;
    let status = ctl(&cluster, 0, &["status"]).await.stdout;
    assert!(status.contains("tracing is off") && !status.contains("password"), "{status}");
    ctl_ok(&cluster, 0, &["entries"]).await;
    ctl(&cluster, 0, &["member", "remove", "n7"]).await;
    let url = format!("http://{}:8081/policy", cluster.nodes[0].host);
    tokio::task::spawn_blocking(move || ureq::post(url).send(r#"{"version": 7}"#).unwrap()).await.unwrap();
    cluster.wait_log("POST /policy", 1).await;
    let log = cluster.nodes[0].log();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("prefixd::audit")).collect();
    let expected = [["ListEntries", "\"ok\""], ["n7", "NotFound"], ["POST /policy", "204"]];
    assert_eq!(lines.len(), expected.len(), "{log}");
    for (line, words) in lines.iter().zip(expected) {
        assert!(line.contains("address=127.") && words.iter().all(|word| line.contains(word)), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_names_the_certificate_of_the_operator() {
    let mut cluster = Cluster::new(1, &[]);
    let as_ctl_flag = |flag: &String| flag.replacen("node-", "", 1).replacen("-file", "", 1);
    let tls = Vec::from_iter(cluster.enable_mutual_tls().iter().map(as_ctl_flag));
    cluster.start_all();
    let address = cluster.nodes[0].node_addr();
    let mut args = vec!["ctl", "--admin", &address, "sweep"];
    args.extend(tls.iter().map(String::as_str));
    cluster.wait("a sweep", async || prefixd(&args).await.succeeded.then_some(()).ok_or("it failed")).await;
    cluster.wait_log("action=\"Sweep\" caller=\"CN=", 1).await;
}
