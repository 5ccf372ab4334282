//! The router's ports: the proxy for clients, and the endpoint picker and the route API for gateways. Each is off
//! unless its address is set.

use crate::settings::RouterSettings;
use crate::traced::Traced;
use futures::{FutureExt, TryStreamExt};
use prefixd_net::Identity;
use prefixd_net::certificates::PortCertificates;
use prefixd_net::http_server::{self, Timeouts};
use prefixd_net::keys::Right;
use prefixd_net::port_runtime::PortRuntime;
use prefixd_net::tls::{self, Connection, ConnectionLimiter, Incoming, PortTls};
use prefixd_routing::admin::EngineAdmin;
use prefixd_routing::api::authorize::{Authorize, Credential};
use prefixd_routing::api::ext_proc::EndpointPicker;
use prefixd_routing::api::proxy::{Proxy, ProxyConfig};
use prefixd_routing::api::route;
use prefixd_routing::router::Router;
use prefixd_routing_protocols::authority::LenientAuthority;
use prefixd_routing_protocols::ext_proc::external_processor_server::ExternalProcessorServer;
use prefixd_routing_protocols::tls_any_name::{self, AnyNameConfig};
use prefixd_server::config::{Config, memory};
use prefixd_server::grpc::MAX_ANONYMOUS_MESSAGE_BYTES;
use prefixd_server::health::{Readiness, wait_for_start};
use prefixd_server::startup::host::{IndexService, Lifecycle, Tasks};
use prefixd_server::startup::listeners::ExtensionListener;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::ServingStatus::{NotServing, Serving};
use tonic_health::pb::health_server::{Health, HealthServer};

/// Longest message from Envoy, which may have a whole request body.
const MAX_PROCESSING_BYTES: usize = 64 << 20;

/// HTTP/2 flow-control windows of the endpoint picker. A gateway sends all its responses over a few connections, and
/// the stream of a client that doesn't read fills its window. It takes 1,024 such streams to stall a connection.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 1_024 * STREAM_WINDOW_BYTES;

/// Maximum number of streams of a gateway's connection that may be cancelled before the picker has read them. One more
/// closes the connection, and fails all its responses.
const MAX_PENDING_RESETS: usize = 16_384;

/// Time for which a client of the proxy may not read, as a multiple of `--http-timeout`.
const STALL_TIMEOUTS: u32 = 6;

/// Time for which an idle connection stays open. A load balancer fails a request if the connection closes just as it is
/// reused. Most reuse one for 60 s, and Google Cloud's for 600 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(620);

/// Names under which gateways ask for the health of the endpoint picker. The first one tells only whether the process runs.
const HEALTH_SERVICES: [&str; 5] =
    ["liveness", "", "readiness", "envoy.service.ext_proc.v3.ExternalProcessor", "inference-extension"];

/// The parts of a node that the ports use.
pub(crate) struct Frontends<'a> {
    pub(crate) config: &'a Config,
    pub(crate) settings: &'a RouterSettings,
    pub(crate) index: &'a IndexService,
    pub(crate) lifecycle: &'a Lifecycle,
    pub(crate) router: &'a Arc<Router>,
    pub(crate) admin: &'a Arc<EngineAdmin>,
}

/// The threads that all ports share, and the servers on them. Each port has one server on each thread.
struct Servers<'a> {
    threads: Vec<Handle>,
    tasks: &'a mut JoinSet<anyhow::Result<()>>,
    /// Held by each server through which responses pass.
    responding: Arc<DropGuard>,
}

impl Frontends<'_> {
    /// Serves each listener as the port that its key names. `pages` has the node's health and metrics.
    ///
    /// # Errors
    /// A thread or a certificate can't be created.
    pub(crate) async fn start(
        &self,
        listeners: Vec<ExtensionListener>,
        pages: axum::Router,
        responding: DropGuard,
        tasks: &mut Tasks,
    ) -> anyhow::Result<()> {
        if listeners.is_empty() {
            return Ok(());
        }
        self.router.pools().watch_default_tenant();
        let threads = PortRuntime::start_per_core("gateway")?;
        let mut servers = Servers {
            threads: threads.iter().map(PortRuntime::handle).cloned().collect(),
            tasks: &mut tasks.servers,
            responding: Arc::new(responding),
        };
        tasks.threads.extend(threads);
        let health = health(self.index.health.readiness(), self.lifecycle.draining.clone()).await;
        let health = Routes::new(health.max_decoding_message_size(MAX_ANONYMOUS_MESSAGE_BYTES));
        let mut pools = self.settings.pool_picker_addrs.iter().map(|(pool, _)| pool.clone());
        for ExtensionListener { key, listener } in listeners {
            match key {
                "proxy_addr" => self.serve_proxy(listener, pages.clone(), &mut servers)?,
                "route_addr" => self.serve_route_api(listener, &mut servers)?,
                "endpoint_picker_addr" => self.serve_picker(listener, None, health.clone(), &mut servers)?,
                "pool_picker_addrs" => self.serve_picker(listener, pools.next(), health.clone(), &mut servers)?,
                "endpoint_picker_health_addr" => self.serve_grpc(listener, None, &health, &mut servers)?,
                _ => anyhow::bail!("the router has no port for the setting {key}"),
            }
        }
        Ok(())
    }

    fn serve_proxy(&self, listener: TcpListener, pages: axum::Router, servers: &mut Servers<'_>) -> io::Result<()> {
        let timeout = self.config.settings.http_timeout;
        let has_tokens = self.config.settings.tenant_token_file.is_some();
        let config = ProxyConfig {
            tenant: self.settings.default_tenant.as_str().into(),
            find_key: self.index.credentials.tenants.key_finder(),
            requires_key: has_tokens && !self.settings.insecure_anonymous_clients,
            paths: self.settings.proxy_paths.clone(),
            admin: Arc::clone(self.admin),
            pages,
            max_connections: self.config.max_connections(),
            read_timeout: timeout,
            response_timeout: self.settings.proxy_timeout,
            keep_alive_delay: self.settings.keep_alive_delay,
            idle_timeout: IDLE_TIMEOUT,
            closing: self.lifecycle.closing.clone(),
            stopping: self.lifecycle.stopping.clone(),
        };
        let proxy = Proxy::new(Arc::clone(self.router), config);
        let timeouts = Timeouts { first_request: timeout, idle: IDLE_TIMEOUT, write: STALL_TIMEOUTS * timeout };
        let tls = self.certificates().map(PortCertificates::http2_tls);
        let incoming = self.accept(listener, tls, ConnectionLimiter::evicting_unauthorized, servers)?;
        for (incoming, thread) in incoming.into_iter().zip(&servers.threads) {
            // Clients that ask no `/readyz` would otherwise be routed away from the engines that have their
            // conversations.
            let started = wait_for_start(self.index.health.readiness());
            let draining = self.lifecycle.draining.clone();
            let server = http_server::serve_incoming(incoming, Traced(proxy.handler()), timeouts, draining);
            let responding = Arc::clone(&servers.responding);
            let serve = async move {
                started.await;
                server.await;
                drop(responding);
                Ok(())
            };
            servers.tasks.spawn_on(serve, thread);
        }
        Ok(())
    }

    fn serve_route_api(&self, listener: TcpListener, servers: &mut Servers<'_>) -> io::Result<()> {
        let timeout = self.config.settings.http_timeout;
        let authorize = self.authorize(self.settings.insecure_anonymous_clients);
        let routes = route::routes(Arc::clone(self.router), &self.settings.default_tenant, authorize, timeout);
        let timeouts = Timeouts { first_request: timeout, idle: IDLE_TIMEOUT, write: timeout };
        let tls = self.certificates().map(PortCertificates::http_tls);
        let incoming = self.accept(listener, tls, ConnectionLimiter::evicting_unauthorized, servers)?;
        for (incoming, thread) in incoming.into_iter().zip(&servers.threads) {
            let draining = self.lifecycle.draining.clone();
            let server = http_server::serve_incoming(incoming, routes.clone(), timeouts, draining);
            servers.tasks.spawn_on(server.map(Ok), thread);
        }
        Ok(())
    }

    /// Serves the endpoint picker beside its `health` service. With a `pool`, it picks only from that pool.
    fn serve_picker(
        &self,
        listener: TcpListener,
        pool: Option<String>,
        health: Routes,
        servers: &mut Servers<'_>,
    ) -> anyhow::Result<()> {
        let settings = self.settings;
        let authorize = self.authorize(settings.insecure_anonymous_clients || settings.insecure_endpoint_picker);
        let draining = self.lifecycle.draining.clone();
        let picker = EndpointPicker::new(Arc::clone(self.router), pool, authorize, draining);
        let picker = ExternalProcessorServer::new(picker)
            .max_decoding_message_size(MAX_PROCESSING_BYTES)
            .max_encoding_message_size(usize::MAX);
        let tls = match self.certificates() {
            _ if !settings.endpoint_picker_tls => None,
            Some(certificates) => Some(tls_any_name::port_tls(certificates)),
            None => Some(self_signed()?),
        };
        Ok(self.serve_grpc(listener, tls, &health.add_service(picker), servers)?)
    }

    fn serve_grpc(
        &self,
        listener: TcpListener,
        tls: Option<PortTls>,
        routes: &Routes,
        servers: &mut Servers<'_>,
    ) -> io::Result<()> {
        let incoming = self.accept(listener, tls, ConnectionLimiter::new, servers)?;
        for (incoming, thread) in incoming.into_iter().zip(&servers.threads) {
            let server = Server::builder()
                .http2_keepalive_interval(Some(self.config.limits.grpc_keepalive_interval))
                .http2_keepalive_timeout(Some(self.config.limits.grpc_keepalive_timeout()))
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
                .add_routes(routes.clone());
            let incoming = incoming.map_ok(Connection::with_preface_timeout).map_ok(LenientAuthority::new);
            let draining = self.lifecycle.draining.clone().cancelled_owned();
            let responding = Arc::clone(&servers.responding);
            let serve = async move {
                server.serve_with_incoming_shutdown(incoming, draining).await?;
                drop(responding);
                Ok(())
            };
            servers.tasks.spawn_on(serve, thread);
        }
        Ok(())
    }

    /// Returns the connections of a port for each thread. `limiter` creates the port's limit of connections.
    fn accept(
        &self,
        listener: TcpListener,
        tls: Option<PortTls>,
        limiter: fn(usize) -> ConnectionLimiter,
        servers: &Servers<'_>,
    ) -> io::Result<Vec<Incoming>> {
        let listener = self.lifecycle.accepting.until(&self.lifecycle.draining).listener(listener);
        let limiter = limiter(self.config.max_connections()).with_memory_guard(memory::is_exhausted);
        tls::incoming_balanced(listener, tls, limiter, &servers.threads)
    }

    /// The certificates of `--tls-cert-file`, which the ports share with the gRPC port.
    fn certificates(&self) -> Option<&PortCertificates> {
        self.index.credentials.grpc.as_ref()
    }

    /// Returns the check of the callers' tenant tokens. With `is_insecure`, everybody may use the port.
    fn authorize(&self, is_insecure: bool) -> Authorize {
        let tokens = Arc::clone(&self.index.credentials.tenants);
        Arc::new(move |headers, tenant| {
            if !is_insecure {
                tokens.authorize(&tokens.authenticate(headers)?, tenant, Right::Lookup)?;
            }
            Ok(if tokens.has_valid_token(headers) { Credential::TenantToken } else { Credential::Other })
        })
    }
}

/// Health service of the endpoint picker. It says SERVING once the node has been ready, and from then on until it stops: without a quorum
/// the picker still knows the engines, and it must not be away on all nodes at once.
///
/// `Watch` calls end when `draining` is cancelled, so that they don't delay the stop.
async fn health(mut readiness: watch::Receiver<Readiness>, draining: CancellationToken) -> HealthServer<impl Health> {
    let (mut reporter, service) = tonic_health::server::health_reporter();
    let [liveness, others @ ..] = HEALTH_SERVICES;
    reporter.set_service_status(liveness, Serving).await;
    for name in others {
        reporter.set_service_status(name, NotServing).await;
    }
    tokio::spawn(async move {
        for (awaited, status) in [(Readiness::Ready, Serving), (Readiness::Stopping, NotServing)] {
            let change = async { readiness.wait_for(|now| *now == awaited).await.is_ok() };
            if draining.run_until_cancelled(change).await != Some(true) {
                break;
            }
            for name in others {
                reporter.set_service_status(name, status).await;
            }
        }
        draining.cancelled().await;
        for name in HEALTH_SERVICES {
            reporter.clear_service_status(name).await;
        }
    });
    service
}

/// TLS with a new certificate that nobody has signed. Gateways don't verify it, but some insist on TLS.
fn self_signed() -> anyhow::Result<PortTls> {
    let config = AnyNameConfig::new(Identity::self_signed("prefixd")?, None).map_err(anyhow::Error::msg)?;
    Ok(PortTls { accept_config: Arc::new(move || config.clone().into()), handshakes: Arc::default() })
}
