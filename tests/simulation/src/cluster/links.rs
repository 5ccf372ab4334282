//! The connections on which the nodes exchange their live state.

use crate::simulation;
use futures::StreamExt;
use futures::channel::mpsc;
use prefixd_net::BoxError;
use prefixd_net::links::{Frames, Links, Members, Transport};
use prefixd_routing::router::Router;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A node, whose id is its position among the members.
pub(super) struct Member {
    pub(super) router: Arc<Router>,
    pub(super) links: Arc<Links>,
    pub(super) stop: CancellationToken,
    pub(super) is_isolated: watch::Sender<bool>,
}

/// The connections of one node.
pub(super) struct Connections {
    pub(super) own: usize,
    pub(super) members: Arc<[Member]>,
}

impl Transport for Connections {
    fn members(&self) -> Option<Members> {
        let others = (0..self.members.len()).filter(|id| *id != self.own);
        Some(Members { own_id: self.own as u64, peers: others.map(|id| (id as u64, format!("n{id}"))).collect() })
    }

    fn is_ready(&self, _peer: u64) -> bool {
        true
    }

    async fn subscribe(&self, member: u64, requests: Frames) -> Result<Frames, BoxError> {
        let Member { router, links, stop, is_isolated } = &self.members[member as usize];
        let [mut own, mut other] = [&self.members[self.own].is_isolated, is_isolated].map(watch::Sender::subscribe);
        if stop.is_cancelled() || *own.borrow() || *other.borrow() {
            return Err("can't be reached".into());
        }
        let cut = async move {
            tokio::select! {
                biased;
                _ = own.wait_for(|is_isolated| *is_isolated) => {}
                _ = other.wait_for(|is_isolated| *is_isolated) => {}
            }
        };
        let updates = links.serve(&**router.live(), delayed(requests));
        Ok(delayed(updates.take_until(stop.clone().cancelled_owned()).boxed()).take_until(cut).boxed())
    }
}

/// Delays each frame, and keeps their order.
fn delayed(frames: Frames) -> Frames {
    let (sender, receiver) = mpsc::unbounded();
    tokio::spawn(frames.map(|frame| Ok((Instant::now() + simulation::delay(), frame))).forward(sender));
    let deliver = async |(due, frame)| {
        tokio::time::sleep_until(due).await;
        frame
    };
    receiver.then(deliver).boxed()
}
