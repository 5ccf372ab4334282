//! A whole node in this process, on ports chosen by the system, and calls to it over the network.

use prefixd_proto::inferencecache as wire;
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use prefixd_server::config::extension::ExtensionSettings;
use prefixd_server::config::{Config, FixedLimits, ServeArgs};
use prefixd_server::startup::host::StartExtension;
use prefixd_server::startup::listeners::{BoundAddrs, Listeners};
use prefixd_server::startup::run::RunningNode;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

/// Time limit for everything that a test waits for.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The settings and the start of an extension.
#[derive(Copy, Clone)]
pub struct NodeExtension {
    pub settings: &'static ExtensionSettings,
    pub start: StartExtension,
}

/// A running node with its own data directory.
pub struct Server {
    pub running: RunningNode,
    pub bound: BoundAddrs,
    _dir: tempfile::TempDir,
}

impl Server {
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    pub async fn start_with(flags: &[(&str, &str)]) -> Self {
        Self::start_unready(flags).await.wait_ready().await
    }

    /// Starts a node with other values for the limits that aren't settings.
    pub async fn start_with_limits(flags: &[(&str, &str)], limits: FixedLimits) -> Self {
        Self::launch(flags, limits, None).await.wait_ready().await
    }

    pub async fn wait_ready(self) -> Self {
        // With a short `http_timeout`, the node may close a connection before its request is sent.
        let is_ready = async || matches!(try_get(self.bound.http, "/readyz").await, Ok((200, _)));
        wait_until("the node is ready", is_ready).await;
        self
    }

    /// Starts a node without waiting until it is ready.
    pub async fn start_unready(flags: &[(&str, &str)]) -> Self {
        Self::launch(flags, FixedLimits::default(), None).await
    }

    /// Starts a node without waiting until it is ready.
    pub async fn launch(flags: &[(&str, &str)], limits: FixedLimits, extension: Option<NodeExtension>) -> Self {
        prefixd_server::startup::process::raise_file_limit();
        let dir = tempfile::tempdir().unwrap();
        let mut args = ServeArgs { extension: extension.map(|extension| extension.settings), ..ServeArgs::default() };
        let mut set = |key: &str, text: &str| drop(args.overrides.flags.insert(key.into(), text.into()));
        set("data_dir", dir.path().to_str().unwrap());
        for key in ["grpc_addr", "http_addr", "internal_addr", "node_addr"] {
            set(key, "127.0.0.1:0");
        }
        // Most tests register engines that send no heartbeats.
        set("replica_timeout", "5m");
        for (key, text) in flags {
            match *key {
                "config" => args.config = Some(text.into()),
                _ => set(key, text),
            }
        }
        let mut config = Config::resolve(&args, None).unwrap();
        config.limits = limits;
        let ports = Listeners::bind(&config).unwrap();
        let bound = ports.bound.clone();
        let start_extension = extension.map(|extension| extension.start);
        Self { running: RunningNode::start(&config, ports, start_extension).await.unwrap(), bound, _dir: dir }
    }

    pub async fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.bound.grpc)).unwrap().connect().await.unwrap()
    }

    pub async fn client(&self) -> InferenceCacheClient<Channel> {
        InferenceCacheClient::new(self.channel().await).max_decoding_message_size(64 << 20)
    }

    /// Sends GET to the public HTTP port. Returns status and body.
    pub async fn get(&self, path: &str) -> (u16, String) {
        get(self.bound.http, path).await
    }

    /// Sends a request to the internal HTTP port. Returns status, Allow header and body.
    pub async fn internal(&self, method: &'static str, path: &str, body: &str) -> (u16, String, String) {
        let url = format!("http://{}{path}", self.bound.internal);
        let body = body.to_owned();
        let send = move || {
            let agent = ureq::Agent::config_builder().http_status_as_error(false).build().new_agent();
            let request = ureq::http::Request::builder().method(method).uri(url).body(body).unwrap();
            let mut response = agent.run(request).unwrap();
            let allow = response.headers().get("allow").map_or("", |list| list.to_str().unwrap()).to_owned();
            (response.status().as_u16(), allow, response.body_mut().read_to_string().unwrap())
        };
        tokio::task::spawn_blocking(send).await.unwrap()
    }

    /// Sends a request to the internal HTTP port with a bearer token, unless `token` is empty. Returns the status.
    pub async fn status_with_token(&self, method: &'static str, path: &str, token: &str, body: &str) -> u16 {
        let url = format!("http://{}{path}", self.bound.internal);
        let (token, body) = (token.to_owned(), body.to_owned());
        let send = move || {
            let agent = ureq::Agent::config_builder().http_status_as_error(false).build().new_agent();
            let mut request = ureq::http::Request::builder().method(method).uri(url);
            if !token.is_empty() {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            agent.run(request.body(body).unwrap()).unwrap().status().as_u16()
        };
        tokio::task::spawn_blocking(send).await.unwrap()
    }

    /// Value of one series on /metrics.
    pub async fn metric(&self, series: &str) -> Option<f64> {
        metric_value(&self.get("/metrics").await.1, series)
    }

    pub async fn stop(self) {
        self.running.stop(TIMEOUT).await.unwrap();
    }
}

/// Sends GET to a public HTTP port. Returns status and body.
pub async fn get(http: SocketAddr, path: &str) -> (u16, String) {
    try_get(http, path).await.unwrap()
}

async fn try_get(http: SocketAddr, path: &str) -> Result<(u16, String), ureq::Error> {
    let url = format!("http://{http}{path}");
    let send = move || {
        let agent = ureq::Agent::config_builder().http_status_as_error(false).build().new_agent();
        let mut response = agent.get(&url).call()?;
        Ok((response.status().as_u16(), response.body_mut().read_to_string()?))
    };
    tokio::task::spawn_blocking(send).await.unwrap()
}

/// Value of one series on a metrics page.
pub fn metric_value(page: &str, series: &str) -> Option<f64> {
    let line = page.lines().find(|line| line.strip_prefix(series).is_some_and(|rest| rest.starts_with(' ')))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Waits until the condition holds.
pub async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < end, "not within {TIMEOUT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Waits until another node can listen on an address. A stopped node closes its node port in the background.
pub async fn wait_until_free(addr: &str) {
    wait_until("the port is free", async || TcpListener::bind(addr).is_ok()).await;
}

/// Update of replica `r1` with one prefix hash, for tenant t, model m and hash scheme vllm.
pub fn update(hash: &str, token_count: i32) -> wire::CacheStateUpdate {
    let entry = wire::PrefixEntry { prefix_hash: hash.to_owned().into(), token_count, ..Default::default() };
    wire::CacheStateUpdate {
        replica_id: "r1".into(),
        model_id: "m".into(),
        tenant_id: "t".into(),
        hash_scheme: "vllm".into(),
        prefixes: vec![entry],
        ..Default::default()
    }
}

/// Eviction of one prefix hash of [`update`].
pub fn eviction(hash: &str) -> wire::CacheEvent {
    wire::CacheEvent {
        r#type: wire::cache_event::Type::PrefixEvicted.into(),
        replica_id: "r1".into(),
        model_id: "m".into(),
        tenant_id: "t".into(),
        prefix_hash: hash.to_owned().into(),
        ..Default::default()
    }
}

/// Lookup of one prefix hash, for tenant t, model m and hash scheme vllm.
pub fn lookup(hash: &str) -> wire::LookupRouteRequest {
    wire::LookupRouteRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        hash_scheme: "vllm".into(),
        prefix_hash: hash.to_owned().into(),
        ..Default::default()
    }
}

/// Asserts that the node still accepts an update and finds it.
pub async fn assert_serving(server: &Server) {
    let mut client = server.client().await;
    let ack = client.report_cache_state(tokio_stream::iter([update("alive", 100)])).await.unwrap().into_inner();
    assert!(ack.accepted);
    let response = client.lookup_route(lookup("alive")).await.unwrap().into_inner();
    assert_eq!(response.reason_code, "PREFIX_MATCH");
}

/// Waits until the node accepts an update and finds it. Use this instead of [`assert_serving`] if the test has shortened
/// a timeout so much that an ordinary call can exceed it.
pub async fn wait_until_serving(server: &Server) {
    let report_and_look_up = async || {
        let mut client = InferenceCacheClient::new(crate::cluster::channel("127.0.0.1", server.bound.grpc.port()));
        client.report_cache_state(tokio_stream::iter([update("alive", 100)])).await.ok()?;
        Some(client.lookup_route(lookup("alive")).await.ok()?.into_inner().reason_code)
    };
    wait_until("the node serves", async || report_and_look_up().await.as_deref() == Some("PREFIX_MATCH")).await;
}

/// Sends bytes and waits until the server closes the connection.
pub async fn wait_until_closed(addr: SocketAddr, sent: &'static [u8]) {
    let wait = move || {
        let mut stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(sent).unwrap();
        let mut buffer = [0; 4_096];
        loop {
            match stream.read(&mut buffer) {
                Ok(0) => return,
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return,
                Err(error) => panic!("not closed: {error}"),
            }
        }
    };
    tokio::task::spawn_blocking(wait).await.unwrap();
}

/// A call with a bearer token, unless `token` is empty.
pub fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    request
}
