//! The network and the name server. A connection carries the HTTP requests and responses of gRPC to the services of
//! a node's port. It behaves like TCP: data arrives in order, and late if a packet is lost. A connection that makes
//! no progress fails after its stall timeout, although its last requests may still arrive.
//!
//! HTTP/2 itself is left out, because h2 reads the real clock, and tonic's server spawns its tasks on tokio.

use crate::environment::real;
use crate::node::{Node, admin_server, peer_server};
use crate::simulation::executor::{self, ROOT_GROUP, chance, random_in};
use crate::simulation::hosts::{self, PORT};
use crate::simulation::process::Process;
use crate::simulation::world::{count, trace, world};
use crate::transport::channels::Connector;
use crate::transport::peer_error::PeerError;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt, stream};
use http_body_util::{BodyExt, StreamBody};
use prefixd_net::tls::{ConnectionLimiter, ConnectionPermit};
use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{self, response};
use tower::{Service, ServiceExt};

type Request = http::Request<Body>;
type Response = http::Response<Body>;
/// A part of a body. `None` is its regular end.
type BodyPart = Option<http_body::Frame<Bytes>>;

/// Time after which a lost packet is sent again.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// The direction from one host to another.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Link {
    pub(super) is_cut: bool,
    /// True if a firewall drops the connections in this direction, but not those in the other.
    pub(super) drops_calls: bool,
    pub(super) extra_delay: Duration,
    /// The time since the start of the run until which data is held.
    pub(super) stalled_until: Duration,
}

/// One direction of a connection between two hosts.
#[derive(Copy, Clone)]
struct Route {
    from: u64,
    to: u64,
    is_from_client: bool,
}

impl Route {
    fn reversed(self) -> Self {
        Self { from: self.to, to: self.from, is_from_client: !self.is_from_client }
    }

    fn is_blocked(self) -> bool {
        let outward = if self.is_from_client { self } else { self.reversed() };
        world().link(self.from, self.to).is_cut || world().link(outward.from, outward.to).drops_calls
    }

    /// Draws the delay of data that is sent now.
    fn delay(self) -> Duration {
        let world = world();
        let link = world.link(self.from, self.to);
        let conditions = world.conditions.get();
        let usual = random_in(Duration::ZERO..=world.parameters.delay * 2);
        let mut delay = usual + link.extra_delay + link.stalled_until.saturating_sub(executor::elapsed());
        if chance(conditions.loss) {
            count("packet lost", self.from, (self.to, 0));
            delay += RETRANSMISSION;
        }
        if chance(conditions.hold_ups) {
            count("data held up", self.from, (self.to, 0));
            delay += random_in(Duration::ZERO..=conditions.longest_hold_up);
        }
        delay
    }
}

/// Something that happens at the other end of a [`Pipe`].
struct Delivery {
    sent_at: Instant,
    due: Instant,
    arrive: Box<dyn FnOnce()>,
}

/// Delivers in order along a route.
struct Pipe {
    route: Route,
    deliveries: mpsc::UnboundedSender<Delivery>,
    /// The times of the last delivery. Data that is sent at the same time shares its packet.
    last_packet: Cell<Option<(Instant, Instant)>>,
}

impl Pipe {
    /// Opens a pipe that cancels `failed` if a delivery takes longer than `stall_timeout`.
    fn open(route: Route, stall_timeout: Duration, failed: CancellationToken) -> Rc<Self> {
        let (deliveries, mut queue) = mpsc::unbounded_channel();
        executor::spawn_in(ROOT_GROUP, async move {
            while let Some(Delivery { sent_at, due, arrive }) = queue.recv().await {
                let deadline = sent_at + stall_timeout;
                if due > deadline {
                    sleep_until(deadline).await;
                    failed.cancel();
                }
                sleep_until(due).await;
                while route.is_blocked() {
                    if Instant::now() >= deadline {
                        count("connection timed out", route.from, (route.to, 0));
                        return failed.cancel();
                    }
                    sleep(RETRANSMISSION).await;
                }
                arrive();
            }
        });
        Rc::new(Self { route, deliveries, last_packet: Cell::new(None) })
    }

    fn send(&self, arrive: impl FnOnce() + 'static) {
        let sent_at = Instant::now();
        let due = match self.last_packet.get() {
            Some((last_sent_at, due)) if last_sent_at == sent_at => due,
            _ => sent_at + self.route.delay(),
        };
        self.last_packet.set(Some((sent_at, due)));
        // Nothing arrives after the pipe has failed.
        _ = self.deliveries.send(Delivery { sent_at, due, arrive: Box::new(arrive) });
    }

    /// Returns a channel whose messages and whose closing pass through this pipe.
    fn channel<T>(self: &Rc<Self>) -> (RemoteSender<T>, mpsc::UnboundedReceiver<T>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (RemoteSender { pipe: self.clone(), sender }, receiver)
    }
}

struct RemoteSender<T: 'static> {
    pipe: Rc<Pipe>,
    sender: mpsc::UnboundedSender<T>,
}

impl<T> RemoteSender<T> {
    fn send(&self, message: T) {
        let sender = self.sender.clone();
        self.pipe.send(move || _ = sender.send(message));
    }
}

impl<T> Drop for RemoteSender<T> {
    fn drop(&mut self) {
        let last_sender = self.sender.clone();
        self.pipe.send(move || drop(last_sender));
    }
}

/// A connection to the port of a process.
struct Connection {
    server: Rc<Process>,
    to_server: Rc<Pipe>,
    to_client: Rc<Pipe>,
    /// Cancelled when the client gives up.
    failed: CancellationToken,
    /// Tells the server the address of the client.
    permit: ConnectionPermit,
}

/// Opens a connection from the current process. Never ends if nothing answers.
async fn dial(addr: SocketAddr, stall_timeout: Duration) -> io::Result<Connection> {
    let client = Process::current().host.clone();
    let Some(host) = hosts::at_address(addr.ip()) else { return std::future::pending().await };
    let route = Route { from: client.number, to: host.number, is_from_client: true };
    if route.is_blocked() || route.reversed().is_blocked() {
        return std::future::pending().await;
    }
    sleep(route.delay() + route.reversed().delay()).await;
    let server = host.process().filter(|process| process.is_listening() && host.ip.get() == Some(addr.ip()));
    let server = server.ok_or(ErrorKind::ConnectionRefused)?;
    let failed = CancellationToken::new();
    let to_server = Pipe::open(route, stall_timeout, failed.clone());
    let to_client = Pipe::open(route.reversed(), stall_timeout, failed.clone());
    let permit = ConnectionLimiter::new(1).admit(client.addr()).await.unwrap();
    Ok(Connection { server, to_server, to_client, failed, permit })
}

impl Connection {
    /// False once the client knows that the connection has ended.
    fn is_open(&self) -> bool {
        !self.failed.is_cancelled() && (self.server.is_listening() || self.to_client.route.is_blocked())
    }

    /// Sends a request, and passes the head of the response to the caller.
    async fn call(self: Rc<Self>, Call { request, mut reply }: Call) {
        let (mut head, body) = request.into_parts();
        head.extensions.insert(self.permit.slot().clone());
        let (request_body, received_body) = self.to_server.channel();
        let (keep_open, mut reset) = self.to_server.channel::<()>();
        let (response_head, mut received_head) = self.to_client.channel();
        let (response_body, received_response) = self.to_client.channel();

        let server = self.server.clone();
        self.to_server.send(move || {
            let Some(node) = server.node().filter(|_| server.is_listening()) else { return };
            executor::spawn_in(server.group, async move {
                let request = Request::from_parts(head, receive_body(received_body, CancellationToken::new()));
                tokio::select! {
                    biased;
                    () = respond(&node, request, response_head, response_body) => {}
                    _ = reset.recv() => {}
                    () = node.inner.context.stopped.cancelled() => {}
                }
            });
        });

        // The call ends with the connection, or when the caller drops the response.
        let ended = self.failed.child_token();
        let body_of_response = receive_body(received_response, ended.clone());
        let sending = ended.clone().run_until_cancelled_owned(async move {
            let _keep_open = keep_open;
            send_body(body, request_body).await;
            std::future::pending::<()>().await;
        });
        executor::spawn(sending.map(drop));
        let response = tokio::select! {
            biased;
            head = received_head.recv() => head.ok_or(ErrorKind::ConnectionReset),
            () = ended.cancelled() => Err(ErrorKind::TimedOut),
            () = reply.closed() => return,
        };
        _ = reply.send(response.map(|head| Response::from_parts(head, body_of_response)).map_err(io::Error::from));
    }
}

/// Passes a request to the services of the node port.
async fn respond(node: &Node, request: Request, head: RemoteSender<response::Parts>, body: RemoteSender<BodyPart>) {
    let path = request.uri().path();
    if world().conditions.get().ignored_method.is_some_and(|method| path.ends_with(method)) {
        return std::future::pending().await;
    }
    trace(path, Process::current().host.number, (0, 0));
    let Ok(response) = if path.starts_with("/prefixd.admin.") {
        admin_server::server(node.clone()).call(request).await
    } else {
        peer_server::server(node.inner.clone()).call(request).await
    };
    let (parts, response_body) = response.into_parts();
    head.send(parts);
    send_body(response_body, body).await;
}

async fn send_body(mut body: Body, receiver: RemoteSender<BodyPart>) {
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else { return };
        receiver.send(Some(frame));
    }
    receiver.send(None);
}

/// Returns a body that fails when `ended` is cancelled, and that cancels `ended` when it is dropped.
fn receive_body(parts: mpsc::UnboundedReceiver<BodyPart>, ended: CancellationToken) -> Body {
    let frames = stream::try_unfold((parts, ended.drop_guard()), |(mut parts, guard)| async move {
        let part = tokio::select! {
            biased;
            part = parts.recv() => part.ok_or(ErrorKind::ConnectionReset),
            () = guard.token().cancelled() => Err(ErrorKind::TimedOut),
        };
        let frame = part.map_err(|kind| failed_call(io::Error::from(kind)))?;
        Ok::<_, Status>(frame.map(|frame| (frame, (parts, guard))))
    });
    Body::new(StreamBody::new(frames))
}

fn failed_call(error: impl std::error::Error + Send + Sync + 'static) -> Status {
    Status::from_error(Box::new(error))
}

pub(crate) struct Call {
    request: Request,
    reply: oneshot::Sender<io::Result<Response>>,
}

/// A channel to a peer.
#[derive(Clone)]
pub(crate) enum Channel {
    Real(real::Channel),
    Simulated(mpsc::UnboundedSender<Call>),
}

impl TryFrom<Connector> for Channel {
    type Error = PeerError;

    fn try_from(connector: Connector) -> Result<Self, PeerError> {
        if !executor::is_running() {
            return connector.try_into().map(Self::Real);
        }
        let (sender, calls) = mpsc::unbounded_channel();
        executor::spawn(run_channel(connector, calls));
        Ok(Self::Simulated(sender))
    }
}

/// Like tonic's channel, connects whenever a call finds no open connection. Later calls wait meanwhile.
async fn run_channel(connector: Connector, mut calls: mpsc::UnboundedReceiver<Call>) {
    let mut last_connection: Option<Rc<Connection>> = None;
    while let Some(call) = calls.recv().await {
        if call.reply.is_closed() {
            continue;
        }
        let connection = match last_connection.take().filter(|connection| connection.is_open()) {
            Some(open) => Ok(open),
            None => connector.connect(|addr| dial(addr, connector.stall_timeout)).await.map(Rc::new),
        };
        match connection {
            Ok(connection) => {
                last_connection = Some(connection.clone());
                executor::spawn(connection.call(call));
            }
            Err(error) => _ = call.reply.send(Err(error)),
        }
    }
}

impl Service<Request> for Channel {
    type Response = Response;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        match self {
            Self::Real(channel) => channel.clone().oneshot(request).map_err(failed_call).boxed(),
            Self::Simulated(calls) => {
                let (reply, response) = oneshot::channel();
                _ = calls.send(Call { request, reply });
                async { response.await.map_err(failed_call)?.map_err(failed_call) }.boxed()
            }
        }
    }
}

/// Returns the address that the name server has for a host:port, which may be out of date.
pub(super) fn lookup_host(target: &str) -> io::Result<Vec<SocketAddr>> {
    if executor::elapsed() < world().name_server_down_until.get() {
        return Err(io::Error::other("temporary failure in name resolution"));
    }
    let host = hosts::all().into_iter().find(|host| host.peer().addr == target);
    let ip = host.and_then(|host| host.name_record.get()).ok_or_else(|| io::Error::other("name not known"))?;
    Ok(vec![SocketAddr::new(ip, PORT)])
}

pub(super) async fn accepts_connections(target: String) -> bool {
    let Ok(addresses) = lookup_host(&target) else { return false };
    dial(addresses[0], Duration::ZERO).await.is_ok()
}
