//! Streams between members for state that isn't in the log. They need no leader, and this crate doesn't read them.

use crate::node::{Inner, Node};
use crate::transport::channels::{Purpose, describe_error};
use crate::types::current_members;
use bytes::Bytes;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use prefixd_proto::node::Frame;
use std::collections::BTreeMap;
use tonic::{Status, Streaming};

/// Messages in one direction. The stream ends when the connection fails.
type Frames = BoxStream<'static, Bytes>;

impl Node {
    /// Sets the function that serves a subscriber: it gets the subscriber's messages, and returns those of this node, or
    /// `None` to refuse. Only the first call has an effect.
    pub fn set_publisher(&self, publisher: impl Fn(Frames) -> Option<Frames> + Send + Sync + 'static) {
        _ = self.inner.publisher.set(Box::new(publisher));
    }

    /// The id of this node, and the names of the other members by id; `None` while it belongs to no cluster.
    pub fn other_members(&self) -> Option<(u64, BTreeMap<u64, String>)> {
        let metrics = self.inner.context.metrics()?;
        let (own, others): (Vec<_>, _) =
            current_members(&metrics).into_iter().partition(|one| one.node_id == metrics.id);
        (!own.is_empty())
            .then(|| (metrics.id, others.into_iter().map(|member| (member.node_id, member.name)).collect()))
    }

    /// Subscribes to the publisher of a member, and sends it `requests`.
    ///
    /// # Errors
    /// Why the member can't be reached or refuses, as the end of a sentence that begins with it.
    pub async fn subscribe(&self, member: u64, requests: Frames) -> Result<Frames, String> {
        let context = &self.inner.context;
        let (me, _) = context.raft().ok_or_else(|| context.no_raft_reason())?;
        let addr = context.metrics().and_then(|metrics| context.addr_of(&metrics, member)).unwrap_or_default();
        let first = Frame { header: Some(me.header(member)), message: Bytes::new() };
        let requests = with_header(first, requests);
        let subscribed = context.dialer.node_client(&addr, Purpose::Live)?.subscribe(requests).await;
        Ok(messages(subscribed.map_err(|status| describe_error(&status))?.into_inner()))
    }
}

/// Serves a subscriber whose first frame was admitted, until this node stops.
pub(super) fn serve(
    node: &Inner,
    requests: Streaming<Frame>,
) -> Result<BoxStream<'static, Result<Frame, Status>>, Status> {
    let frames = node.publisher.get().and_then(|publish| publish(messages(requests)));
    let frames = frames.ok_or_else(|| Status::unavailable("this node is starting or stopping"))?;
    Ok(frames.map(frame).map(Ok).take_until(node.context.stopping.clone().cancelled_owned()).boxed())
}

fn with_header(first: Frame, requests: Frames) -> impl Stream<Item = Frame> + Send + 'static {
    stream::iter([first]).chain(requests.map(frame))
}

fn frame(message: Bytes) -> Frame {
    Frame { header: None, message }
}

fn messages(frames: Streaming<Frame>) -> Frames {
    frames.scan((), |(), frame| std::future::ready(frame.ok().map(|frame| frame.message))).boxed()
}
