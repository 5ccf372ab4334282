//! The live state of a router that may not have started.
//!
//! Until the start, the node looks to its peers like one without a router. Its streams then continue with the router's
//! state, which begins with `ChooseInUse`. That message starts the router of each peer, and of a successor.

use super::OnDemandRouter;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use prefixd_net::BoxError;
use prefixd_net::links::{Frames, SharedState, Subscription};
use prefixd_routing_protocols::live::{Announcement, ChooseInUse};
use prefixd_server::live::{index_only_synced, is_synced_frame};
use prost::Message;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

impl SharedState for OnDemandRouter {
    fn serve(&self, mut requests: Frames) -> Frames {
        if let Some(running) = self.0.running.get() {
            return running.router.live().serve(requests);
        }
        let this = self.clone();
        after_index_only(async move {
            tokio::select! {
                running = this.0.running.wait() => running.router.live().serve(requests),
                // A subscriber asks only a router that has announced itself, so its requests can only end.
                _ = requests.next() => stream::empty().boxed(),
            }
        })
    }

    fn subscribe(&self, own_id: u64, member: u64) -> (Box<dyn Subscription>, Frames) {
        if let Some(running) = self.0.running.get() {
            return running.router.live().subscribe(own_id, member);
        }
        let (sender, requests) = oneshot::channel();
        let subscription =
            EarlySubscription { router: self.clone(), own_id, member, requests: Some(sender), inner: None };
        (Box::new(subscription), requests.into_stream().flat_map(stream::iter).flatten().boxed())
    }

    fn mark_synced(&self) {
        self.0.synced.cancel();
    }
}

impl OnDemandRouter {
    pub(super) fn frames_for_successor(&self) -> Frames {
        if let Some(running) = self.0.running.get() {
            return running.router.live().updates_for_successor();
        }
        let this = self.clone();
        after_index_only(async move { this.0.running.wait().await.router.live().updates_for_successor() })
    }

    /// Reads the frames of the node's previous process to their end. Cancels `restored` once its state has arrived.
    pub(super) async fn inherit(self, mut frames: Frames, restored: CancellationToken) {
        self.0.caught_up.cancelled().await;
        while let Some(frame) = frames.next().await {
            if announcement(&frame).is_some() {
                match self.start() {
                    Ok(running) => return running.router.live().inherit(frames, &restored).await,
                    Err(error) => tracing::warn!(%error, "can't start the router"),
                }
            } else if is_synced_frame(&frame) {
                restored.cancel();
            }
            tokio::task::coop::consume_budget().await;
        }
        restored.cancel();
    }
}

/// The frames of a node without a router, followed by those of its router.
fn after_index_only(later: impl Future<Output = Frames> + Send + 'static) -> Frames {
    stream::iter([index_only_synced()]).chain(later.flatten_stream()).boxed()
}

fn announcement(frame: &[u8]) -> Option<ChooseInUse> {
    Announcement::decode(frame).ok()?.choose_in_use
}

/// A subscription that began before the router started. It skips the peer's frames until the peer announces Choose.
struct EarlySubscription {
    router: OnDemandRouter,
    own_id: u64,
    member: u64,
    /// Takes the router's requests to the peer. Dropping it ends the subscription.
    requests: Option<oneshot::Sender<Frames>>,
    inner: Option<Box<dyn Subscription>>,
}

impl Subscription for EarlySubscription {
    fn receive(&mut self, frame: Bytes) -> Result<bool, BoxError> {
        if self.inner.is_none()
            && let Some(announcement) = announcement(&frame)
            && let Some(sender) = self.requests.take()
        {
            let running = self.router.start()?;
            // Otherwise the peer's state has been skipped, and only a new subscription brings it again.
            if announcement.begins_snapshot {
                let (inner, requests) = running.router.live().subscribe(self.own_id, self.member);
                self.inner = Some(inner);
                _ = sender.send(requests);
            }
        }
        // The index service recognizes the end of the snapshot by itself.
        self.inner.as_mut().map_or(Ok(false), |inner| inner.receive(frame))
    }
}
