//! Tests of the client with gRPC servers that fail in various ways.

mod names;
mod reporter;

use prefixd_test_support::{clock, ports};

use super::*;
use crate::health::NodeHealth;
use prefixd_api::inferencecache::inference_cache_server::{InferenceCache, InferenceCacheServer};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Code, Streaming};

/// Behavior of a server.
#[derive(Clone, Copy)]
enum Behavior {
    Accept,
    Fail(Code),
    /// Fails the first call, and never answers later ones.
    FailOnce(Code),
    Hang,
    Decline,
}

/// A server. It answers lookups with its name as the reason code.
struct FakeNode {
    name: &'static str,
    mood: Mutex<Behavior>,
    calls: AtomicU32,
    updates: Mutex<Vec<pb::CacheStateUpdate>>,
    events: Mutex<Vec<pb::CacheEvent>>,
}

struct Service(Arc<FakeNode>);

impl FakeNode {
    async fn behave(&self) -> Result<bool, Status> {
        let is_first = self.calls.fetch_add(1, Ordering::SeqCst) == 0;
        let mood = *self.mood.lock().unwrap();
        match mood {
            Behavior::Accept => Ok(true),
            Behavior::Decline => Ok(false),
            Behavior::Fail(code) => Err(Status::new(code, format!("{} is set to fail", self.name))),
            Behavior::FailOnce(code) if is_first => Err(Status::new(code, format!("{} is set to fail", self.name))),
            Behavior::Hang | Behavior::FailOnce(_) => std::future::pending().await,
        }
    }

    fn calls(&self) -> u32 {
        self.calls.load(Ordering::SeqCst)
    }

    fn set(&self, mood: Behavior) {
        *self.mood.lock().unwrap() = mood;
    }
}

fn ack(accepted: bool) -> Result<Response<pb::Ack>, Status> {
    let reason_code = if accepted { String::new() } else { "NOT_TODAY".into() };
    Ok(Response::new(pb::Ack { accepted, reason_code, ..Default::default() }))
}

type Empty<T> = tokio_stream::Empty<Result<T, Status>>;

impl InferenceCache for Service {
    async fn lookup_route(
        &self,
        _: Request<pb::LookupRouteRequest>,
    ) -> Result<Response<pb::LookupRouteResponse>, Status> {
        self.0.behave().await?;
        let mut response =
            Response::new(pb::LookupRouteResponse { reason_code: self.0.name.into(), ..Default::default() });
        response.metadata_mut().insert("x-prefixd-applied-index", "7".parse().unwrap());
        Ok(response)
    }

    async fn get_cache_state(
        &self,
        _: Request<pb::GetCacheStateRequest>,
    ) -> Result<Response<pb::GetCacheStateResponse>, Status> {
        self.0.behave().await?;
        Ok(Response::new(pb::GetCacheStateResponse::default()))
    }

    async fn report_cache_state(
        &self,
        request: Request<Streaming<pb::CacheStateUpdate>>,
    ) -> Result<Response<pb::Ack>, Status> {
        let mut stream = request.into_inner();
        while let Some(update) = stream.next().await {
            let update = update?;
            self.0.updates.lock().unwrap().push(update);
        }
        ack(self.0.behave().await?)
    }

    async fn publish_event(&self, request: Request<pb::CacheEvent>) -> Result<Response<pb::Ack>, Status> {
        assert_eq!(request.metadata().get("x-prefixd-ack").unwrap(), "commit");
        let accepted = self.0.behave().await?;
        self.0.events.lock().unwrap().push(request.into_inner());
        ack(accepted)
    }

    async fn render_template(
        &self,
        _: Request<pb::RenderTemplateRequest>,
    ) -> Result<Response<pb::RenderTemplateResponse>, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }

    async fn lookup_pd_route(
        &self,
        _: Request<pb::LookupPdRouteRequest>,
    ) -> Result<Response<pb::LookupPdRouteResponse>, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }

    type StreamCacheEventsStream = tokio_stream::Iter<std::option::IntoIter<Result<pb::CacheEvent, Status>>>;

    /// Sends the event after the requested position, if there is a position, and ends the stream.
    async fn stream_cache_events(
        &self,
        request: Request<pb::StreamEventsRequest>,
    ) -> Result<Response<Self::StreamCacheEventsStream>, Status> {
        let after = request.into_inner().after_log_index;
        let event = (after > 0).then(|| Ok(pb::CacheEvent { log_index: after + 1, ..Default::default() }));
        Ok(Response::new(tokio_stream::iter(event)))
    }

    type StreamMetricsStream = Empty<pb::Metric>;

    async fn stream_metrics(
        &self,
        _: Request<pb::StreamMetricsRequest>,
    ) -> Result<Response<Self::StreamMetricsStream>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }
}

/// Starts a server. Returns it with its address and task.
async fn serve(name: &'static str, mood: Behavior) -> (Arc<FakeNode>, String, tokio::task::JoinHandle<()>) {
    let fake = Arc::new(FakeNode {
        name,
        mood: Mutex::new(mood),
        calls: AtomicU32::new(0),
        updates: Mutex::default(),
        events: Mutex::default(),
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let service = InferenceCacheServer::new(Service(Arc::clone(&fake))).max_decoding_message_size(64 << 20);
    let server = tonic::transport::Server::builder().add_service(service);
    let task = tokio::spawn(async move {
        let _ = server.serve_with_incoming(TcpListenerStream::new(listener)).await;
    });
    (fake, address, task)
}

/// Returns a client that tries the nodes in this order at first. A busy machine causes no hedges.
fn client(endpoints: &[&String]) -> Client {
    let mut config = ClientConfig::new(endpoints.iter().map(|endpoint| endpoint.as_str()));
    config.read_deadline = Duration::from_secs(60);
    config.write_deadline = Duration::from_secs(60);
    config.connect_timeout = Duration::from_secs(60);
    config.backoff_max = Duration::from_millis(20);
    let mut client = Client::new(config).unwrap();
    let inner = Arc::get_mut(&mut client.inner).unwrap();
    for health in [&mut inner.reads, &mut inner.writes] {
        *health = NodeHealth::new(health.kind, endpoints.len(), 0);
        for _ in 0..10 {
            health.adapt_delay(Duration::from_secs(10));
        }
    }
    client
}

/// Returns the name of the server that answers a lookup.
async fn look_up(client: &Client) -> Result<String, Error> {
    client.lookup(pb::LookupRouteRequest::default()).await.map(|answer| answer.message.reason_code)
}

#[tokio::test]
async fn distributes_lookups_over_all_nodes() {
    let (a, address_a, _a) = serve("a", Behavior::Accept).await;
    let (b, address_b, _b) = serve("b", Behavior::Accept).await;
    let client = client(&[&address_a, &address_b]);
    for _ in 0..10 {
        look_up(&client).await.unwrap();
    }
    assert_eq!((a.calls(), b.calls()), (5, 5));
}

#[tokio::test]
async fn a_response_has_endpoint_attempts_and_headers() {
    let (_, address, _task) = serve("a", Behavior::Accept).await;
    let answer = client(&[&address]).lookup(pb::LookupRouteRequest::default()).await.unwrap();
    assert_eq!(&*answer.endpoint, address.as_str());
    assert_eq!(answer.attempts, 1);
    assert_eq!(answer.headers.get("x-prefixd-applied-index").unwrap(), "7");
}

#[tokio::test]
async fn tries_an_unreachable_node_last_after_one_failure() {
    let (_, living, _task) = serve("a", Behavior::Accept).await;
    let dead = ports::reserve_addr().to_string();
    let client = client(&[&dead, &living]);
    let mut attempts = Vec::new();
    for _ in 0..6 {
        attempts.push(client.lookup(pb::LookupRouteRequest::default()).await.unwrap().attempts);
    }
    assert_eq!(attempts.iter().filter(|&&n| n == 2).count(), 1, "one attempt for the unreachable node: {attempts:?}");
}

#[tokio::test]
async fn tries_the_next_node_after_unavailable_and_resource_exhausted() {
    for code in [Code::Unavailable, Code::ResourceExhausted] {
        let (bad, address_bad, _b) = serve("bad", Behavior::Fail(code)).await;
        let (good, address_good, _g) = serve("good", Behavior::Accept).await;
        let client = client(&[&address_bad, &address_good]);
        for _ in 0..4 {
            client.publish(pb::CacheEvent::default()).await.unwrap();
        }
        assert_eq!(bad.calls(), 1, "{code:?}");
        assert_eq!(good.calls(), 4, "{code:?}");
    }
}

#[tokio::test]
async fn tries_the_next_node_if_one_stops_during_a_call() {
    // Shutting down its own runtime closes the server's connections, like the end of a process.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (stuck, address_stuck, _s) = runtime.spawn(serve("stuck", Behavior::Hang)).await.unwrap();
    let (_, address_good, _g) = serve("good", Behavior::Accept).await;
    let client = client(&[&address_stuck, &address_good]);
    let pending = tokio::spawn(async move { client.publish(pb::CacheEvent::default()).await.unwrap() });
    while stuck.calls() == 0 {
        tokio::task::yield_now().await;
    }
    runtime.shutdown_background();
    assert_eq!(*pending.await.unwrap().endpoint, *address_good);
}

#[tokio::test]
async fn does_not_retry_a_rejected_call() {
    let (first, address_first, _f) = serve("first", Behavior::Fail(Code::InvalidArgument)).await;
    let (second, address_second, _s) = serve("second", Behavior::Fail(Code::InvalidArgument)).await;
    let error = look_up(&client(&[&address_first, &address_second])).await.unwrap_err();
    assert!(matches!(&error, Error::Refused { status, .. } if status.code() == Code::InvalidArgument), "{error}");
    assert!(!error.is_transient());
    assert_eq!(first.calls() + second.calls(), 1);
}

#[tokio::test]
async fn returns_an_error_if_a_write_is_not_accepted() {
    let (_, address, _task) = serve("a", Behavior::Decline).await;
    let error = client(&[&address]).publish(pb::CacheEvent::default()).await.unwrap_err();
    assert!(matches!(&error, Error::NotAccepted { reason_code, .. } if reason_code == "NOT_TODAY"), "{error}");
}

#[tokio::test]
async fn gives_up_at_the_limit_of_attempts_and_at_the_deadline() {
    clock::count_scheduler_rounds();
    let (fake, address, _task) = serve("a", Behavior::Fail(Code::Unavailable)).await;
    let mut config = ClientConfig::new([address.clone()]);
    config.attempts_max = 3;
    config.backoff_max = Duration::from_millis(1);
    let error = look_up(&Client::new(config.clone()).unwrap()).await.unwrap_err();
    assert!(matches!(error, Error::Exhausted { attempts: 3, .. }), "{error}");
    assert_eq!(fake.calls(), 3);

    config.attempts_max = u32::MAX;
    config.read_deadline = Duration::from_millis(100);
    let error = look_up(&Client::new(config).unwrap()).await.unwrap_err();
    assert!(matches!(error, Error::Exhausted { elapsed, .. } if elapsed < Duration::from_secs(2)), "{error}");
}

#[tokio::test]
async fn calls_to_a_frozen_node_end_at_their_deadline() {
    // The kernel accepts connections, but nothing reads them.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let timeout = Duration::from_millis(100);
    let mut config = ClientConfig::new([listener.local_addr().unwrap().to_string()]);
    config.read_deadline = timeout;
    config.write_deadline = timeout;
    let client = Client::new(config).unwrap();
    let calls = async {
        assert!(look_up(&client).await.is_err());
        assert!(client.report(Vec::new()).await.is_err());
        assert!(client.events(pb::StreamEventsRequest::default()).await.is_err());
        let reporter = client.report_engine("t", "m", pb::RegisteredReplica { block_tokens: 16, ..Default::default() });
        reporter.clear();
        assert!(reporter.flush(timeout).await.is_err());
        reporter.close().await;
    };
    tokio::time::timeout(Duration::from_secs(3), calls).await.unwrap();
}

/// Returns the error message of a write with a deadline of 300 ms.
async fn write_error(endpoint: &str) -> String {
    let mut config = ClientConfig::new([endpoint]);
    config.write_deadline = Duration::from_millis(300);
    config.backoff_base = Duration::from_millis(1);
    let error = Client::new(config).unwrap().publish(pb::CacheEvent::default()).await.unwrap_err();
    assert!(error.is_transient() || matches!(error, Error::Refused { .. }), "{error}");
    error.to_string()
}

#[tokio::test]
async fn errors_tell_timeouts_connections_and_rejections_apart() {
    clock::count_scheduler_rounds();
    let (_, stuck, _s) = serve("stuck", Behavior::Hang).await;
    let message = write_error(&stuck).await;
    let late = format!("and 1 attempt: {stuck} did not answer before the deadline of the call");
    assert!(message.starts_with("gave up after 0.") && message.ends_with(&late), "{message}");
    let (_, torn, _t) = serve("torn", Behavior::FailOnce(Code::Unavailable)).await;
    let message = write_error(&torn).await;
    let before = format!("; before that {torn} answered Unavailable: torn is set to fail");
    assert!(
        message.contains("and 2 attempts: ") && message.contains("the deadline") && message.ends_with(&before),
        "{message}"
    );
    let dead = ports::reserve_addr().to_string();
    let message = write_error(&dead).await;
    assert!(message.contains(&format!(": {dead} can't be reached: Connection refused")), "{message}");
    let (_, firm, _f) = serve("firm", Behavior::Fail(Code::PermissionDenied)).await;
    assert_eq!(write_error(&firm).await, format!("{firm} answered PermissionDenied: firm is set to fail"));
}

#[tokio::test]
async fn an_error_from_another_kind_of_port_asks_for_the_grpc_port() {
    clock::count_scheduler_rounds();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let other = listener.local_addr().unwrap().to_string();
    let server = tonic::transport::Server::builder().add_routes(tonic::service::Routes::default());
    let _other = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let message = write_error(&other).await;
    assert!(
        message.contains("does not know this call (Unimplemented); is this the gRPC port (--grpc-addr"),
        "{message}"
    );
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let http = listener.local_addr().unwrap().to_string();
    let _http = tokio::spawn(async move {
        use tokio::io::AsyncWriteExt;
        while let Ok((mut connection, _)) = listener.accept().await {
            let _ = connection.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await;
        }
    });
    let message = write_error(&http).await;
    assert!(message.contains("is this the gRPC port"), "{message}");
}

#[tokio::test]
async fn repeats_all_updates_of_a_report_on_the_next_node() {
    let (bad, address_bad, _b) = serve("bad", Behavior::Fail(Code::Unavailable)).await;
    let (good, address_good, _g) = serve("good", Behavior::Accept).await;
    let client = client(&[&address_bad, &address_good]);
    let updates: Vec<_> =
        (0..3).map(|i| pb::CacheStateUpdate { replica_id: format!("r{i}"), ..Default::default() }).collect();
    client.report(updates.clone()).await.unwrap();
    client.report(updates.clone()).await.unwrap();
    assert_eq!(*bad.updates.lock().unwrap(), updates);
    assert_eq!(*good.updates.lock().unwrap(), [updates.clone(), updates].concat());
}

#[tokio::test]
async fn failed_writes_do_not_affect_the_order_for_reads() {
    let (a, address_a, _a) = serve("a", Behavior::Fail(Code::Unavailable)).await;
    let (_, address_b, _b) = serve("b", Behavior::Accept).await;
    let client = client(&[&address_a, &address_b]);
    client.publish(pb::CacheEvent::default()).await.unwrap();
    a.set(Behavior::Accept);
    let mut seen = [look_up(&client).await.unwrap(), look_up(&client).await.unwrap()];
    seen.sort();
    assert_eq!(seen, ["a", "b"]);
}

#[tokio::test]
async fn sends_messages_larger_than_four_mebibytes() {
    let (fake, address, _task) = serve("a", Behavior::Accept).await;
    let entry = pb::PrefixEntry { prefix_hash: vec![7; 9 << 20].into(), ..Default::default() };
    let update = pb::CacheStateUpdate { prefixes: vec![entry], ..Default::default() };
    client(&[&address]).report(vec![update.clone()]).await.unwrap();
    assert_eq!(*fake.updates.lock().unwrap(), [update]);
}

#[tokio::test]
async fn a_stream_that_always_ends_gives_an_error_in_time() {
    clock::count_scheduler_rounds();
    let (_, address, _task) = serve("a", Behavior::Accept).await;
    let mut config = ClientConfig::new([address]);
    config.read_deadline = Duration::from_millis(200);
    let mut events = Client::new(config).unwrap().events(pb::StreamEventsRequest::default()).await.unwrap();
    for _ in 0..2 {
        let error = events.next().await.unwrap_err();
        assert!(matches!(error, Error::Exhausted { attempts: 2.., .. }), "{error}");
    }
}

#[tokio::test]
async fn a_stream_continues_after_its_last_event_each_time_it_ends() {
    let (_, address, _task) = serve("a", Behavior::Accept).await;
    let request = pb::StreamEventsRequest { after_log_index: 1, ..Default::default() };
    let mut events = client(&[&address]).events(request).await.unwrap();
    for log_index in 2..=5 {
        assert_eq!(events.next().await.unwrap().log_index, log_index);
    }
}

#[test]
fn refuses_invalid_endpoints() {
    for (endpoint, word) in [
        ("", "invalid"),
        ("localhost", "port"),
        ("https://h:1", "TLS configuration"),
        ("a b:1", "a b:1"),
        ("[::1", "[::1"),
    ] {
        let error = Client::new(ClientConfig::new([endpoint])).err().unwrap();
        assert!(matches!(error, Error::BadEndpoint { .. }), "{endpoint}: {error}");
        assert!(error.to_string().contains(word), "{endpoint}: {error}");
    }
    assert!(matches!(Client::new(ClientConfig::new(Vec::<String>::new())), Err(Error::NoEndpoints)));
}
