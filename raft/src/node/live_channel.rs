//! The *live channel* carries messages between members outside the Raft log. The messages need no leader, and are
//! opaque to this crate.
//!
//! | exchange | started with | answered by |
//! |---|---|---|
//! | a stream in both directions | [`Node::subscribe`] | the *subscription handler* |
//! | a request with a streamed response | [`Node::call`] | a *call handler* |
//! | a request for a node's recent traffic | [`Node::activity_of`] | the *activity handler* |

use crate::environment::Channel;
use crate::node::{Inner, Messages, Node};
use crate::transport::channels::Purpose;
use crate::transport::peer_error::PeerError;
use crate::types::current_members;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use prefixd_proto::node::node_client::NodeClient;
use prefixd_proto::node::{Frame, PeerHeader};
use std::collections::BTreeMap;
use tonic::{Response, Status, Streaming};

/// The members of a cluster, as seen from one of them.
#[derive(Debug)]
pub struct OtherMembers {
    /// Node id of this node.
    pub own_id: u64,
    /// Names of the other members, by node id.
    pub names: BTreeMap<u64, String>,
}

/// A failed call to another member.
#[derive(Debug, thiserror::Error)]
pub enum MemberCallError {
    /// Raft isn't running on this node, so the node knows no members.
    #[error("{reason}")]
    NoRaft {
        /// What this node is waiting for.
        reason: String,
    },
    /// The member is unreachable, or refused the call.
    #[error(transparent)]
    Peer(#[from] PeerError),
}

impl Node {
    /// Sets the function that serves a subscriber: it gets the subscriber's messages, and returns those of this node,
    /// or `None` to refuse. Only the first call has an effect.
    pub fn set_subscription_handler(&self, handler: impl Fn(Messages) -> Option<Messages> + Send + Sync + 'static) {
        _ = self.inner.subscription_handler.set(Box::new(handler));
    }

    /// Adds a function that answers calls of other members. It returns `None` for a call that it doesn't know.
    pub fn add_call_handler(&self, handler: impl Fn(Bytes) -> Option<Messages> + Send + Sync + 'static) {
        self.inner.call_handlers.lock().push(Box::new(handler));
    }

    /// Sets the function that answers [`Node::activity_of`] on this node, or refuses with `None`. The function gets the
    /// node as an argument, because holding it would be a reference cycle. Only the first call has an effect.
    pub fn set_activity_handler(
        &self,
        handler: impl Fn(Node) -> BoxFuture<'static, Option<Bytes>> + Send + Sync + 'static,
    ) {
        _ = self.inner.activity_handler.set(Box::new(handler));
    }

    /// Returns the other members, or `None` while this node belongs to no cluster.
    pub fn other_members(&self) -> Option<OtherMembers> {
        let metrics = self.inner.context.metrics()?;
        let members = current_members(&metrics).into_iter();
        let mut names: BTreeMap<u64, String> = members.map(|member| (member.node_id, member.name)).collect();
        let is_member = names.remove(&metrics.id).is_some();
        is_member.then_some(OtherMembers { own_id: metrics.id, names })
    }

    /// Subscribes to the messages of a member, and sends it `requests`.
    ///
    /// # Errors
    /// Raft isn't running on this node, or the member is unreachable or refuses the call.
    pub async fn subscribe(&self, member: u64, requests: Messages) -> Result<Messages, MemberCallError> {
        let call = |mut client: NodeClient<Channel>, header| async move {
            client.subscribe(with_header(header, requests)).await
        };
        self.call_member(member, Purpose::Live, call).await.map(into_messages)
    }

    /// Sends a message to the call handlers of a member. The answer may be large.
    ///
    /// # Errors
    /// Raft isn't running on this node, or the member is unreachable or refuses the call.
    pub async fn call(&self, member: u64, message: Bytes) -> Result<Messages, MemberCallError> {
        let call = |mut client: NodeClient<Channel>, header| async move {
            client.call(Frame { header: Some(header), message }).await
        };
        self.call_member(member, Purpose::Bulk, call).await.map(into_messages)
    }

    /// Returns the answer of a member's activity handler.
    ///
    /// # Errors
    /// Raft isn't running on this node, or the member is unreachable or refuses the call.
    pub async fn activity_of(&self, member: u64) -> Result<Bytes, MemberCallError> {
        let call = |mut client: NodeClient<Channel>, header| async move {
            client.activity(Frame { header: Some(header), message: Bytes::new() }).await
        };
        Ok(self.call_member(member, Purpose::Requests, call).await?.message)
    }

    async fn call_member<T, F>(
        &self,
        member: u64,
        purpose: Purpose,
        call: impl FnOnce(NodeClient<Channel>, PeerHeader) -> F,
    ) -> Result<T, MemberCallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let context = &self.inner.context;
        let me = context.raft_identity().ok_or_else(|| MemberCallError::NoRaft { reason: context.no_raft_reason() })?;
        let addr = context.metrics().and_then(|metrics| context.addr_of(&metrics, member));
        let addr = addr.ok_or(PeerError::NoAddress)?;
        let response = call(context.dialer.node_client(&addr, purpose)?, me.header(member)).await;
        let response = response.inspect_err(|error| context.dialer.forget_if_refused(&addr, error));
        Ok(response.map_err(PeerError::from)?.into_inner())
    }
}

/// Frames of a response.
type ResponseFrames = BoxStream<'static, Result<Frame, Status>>;

/// Serves a subscriber until this node stops. The caller must have checked the header in the first frame.
pub(super) fn serve_subscriber(node: &Inner, requests: Streaming<Frame>) -> Result<ResponseFrames, Status> {
    let handler = node.subscription_handler.get().ok_or_else(no_handler)?;
    let published = handler(into_messages(requests)).ok_or_else(no_handler)?;
    Ok(send_until_stopping(node, published))
}

/// Passes a call to the call handlers. The caller must have checked its header.
pub(super) fn serve_call(node: &Inner, message: Bytes) -> Result<ResponseFrames, Status> {
    let answer = node.call_handlers.lock().iter().find_map(|handler| handler(message.clone()));
    Ok(send_until_stopping(node, answer.ok_or_else(no_handler)?))
}

/// Passes a call to the activity handler. The caller must have checked its header.
pub(super) async fn serve_activity(node: Node) -> Result<Frame, Status> {
    let handler = node.inner.activity_handler.get().ok_or_else(no_handler)?;
    handler(node.clone()).await.map(frame).ok_or_else(no_handler)
}

/// The error for a call that no handler accepts. Handlers are set during the start, and refuse calls during the stop.
fn no_handler() -> Status {
    Status::unavailable("this node is starting or stopping")
}

fn send_until_stopping(node: &Inner, messages: Messages) -> ResponseFrames {
    let stopping = node.context.stopping.clone().cancelled_owned();
    messages.map(frame).map(Ok).take_until(stopping).boxed()
}

/// Frames the messages of a subscriber. The first frame carries only the header.
fn with_header(header: PeerHeader, requests: Messages) -> impl Stream<Item = Frame> + Send + 'static {
    let first = Frame { header: Some(header), message: Bytes::new() };
    stream::iter([first]).chain(requests.map(frame))
}

fn frame(message: Bytes) -> Frame {
    Frame { header: None, message }
}

/// Unwraps the messages of a stream. An error only ends the stream, because [`Messages`] hides the transport.
fn into_messages(frames: Streaming<Frame>) -> Messages {
    tokio_stream::StreamExt::map_while(frames, Result::ok).map(|frame| frame.message).boxed()
}
