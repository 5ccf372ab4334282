use super::*;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

const PEER: u64 = 2;

/// A cluster with at most one peer. The test gets the sending end of each subscription.
struct OnePeer {
    is_member: Arc<Mutex<bool>>,
    subscriptions: mpsc::UnboundedSender<mpsc::UnboundedSender<Bytes>>,
}

impl Transport for OnePeer {
    fn members(&self) -> Option<Members> {
        let peer = self.is_member.lock().then(|| (PEER, "peer".to_owned()));
        Some(Members { own_id: 1, peers: peer.into_iter().collect() })
    }

    fn is_ready(&self, _: u64) -> bool {
        true
    }

    async fn subscribe(&self, _: u64, _: Frames) -> Result<Frames, BoxError> {
        let (sender, frames) = mpsc::unbounded_channel();
        self.subscriptions.send(sender).unwrap();
        Ok(UnboundedReceiverStream::new(frames).boxed())
    }
}

/// Collects the frames of the peer.
#[derive(Clone, Default)]
struct Received(Arc<Mutex<Vec<Bytes>>>);

impl SharedState for Received {
    fn serve(&self, requests: Frames) -> Frames {
        requests
    }

    fn subscribe(&self, _: u64, _: u64) -> (Box<dyn Subscription>, Frames) {
        (Box::new(self.clone()), stream::pending().boxed())
    }

    fn mark_synced(&self) {}
}

impl Subscription for Received {
    fn receive(&mut self, frame: Bytes) -> Result<bool, BoxError> {
        let is_snapshot_complete = frame == "snapshot";
        self.0.lock().push(frame);
        Ok(is_snapshot_complete)
    }
}

#[tokio::test(start_paused = true)]
async fn subscribes_again_after_each_lost_connection_and_each_return_of_a_peer() {
    let is_member = Arc::new(Mutex::new(false));
    let (subscriptions, mut subscribed) = mpsc::unbounded_channel();
    let transport = OnePeer { is_member: Arc::clone(&is_member), subscriptions };
    let received = Received::default();
    let links = Arc::new(Links::default());
    tokio::spawn(Arc::clone(&links).run(transport, Arc::new(received.clone()), Failures::default()));
    sleep(SYNC_TIMEOUT * 2).await;
    for is_removed in [false, false, true, true, false] {
        *is_member.lock() = true;
        let peer = timeout(MAX_BACKOFF * 2, subscribed.recv()).await.expect("no subscription").unwrap();
        let frames = ["snapshot", "first update", "second update"];
        for frame in frames {
            peer.send(frame.into()).unwrap();
            sleep(POLL_INTERVAL).await;
        }
        assert_eq!(std::mem::take(&mut *received.0.lock()), frames);
        assert_eq!(links.connected(), [PEER].into());
        if is_removed {
            *is_member.lock() = false;
            sleep(POLL_INTERVAL * 2).await;
            assert!(peer.is_closed() && links.connected().is_empty());
        }
    }
}
