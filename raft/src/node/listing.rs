//! Lists the index's entries page by page, for watchers and operators. All listings of a node share one rate limit, so
//! their total cost doesn't grow with their number.

use crate::environment;
use crate::node::Node;
use prefixd_index::{EntryFilter, ListedEntry, Listing, ListingPage};
use prefixd_proto::admin as wire;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Number of entries in a page. The apply thread reads the pages, so a log entry may wait for one page.
const PAGE_ENTRIES: usize = 1_024;
/// Minimum time between two pages of a node.
const PAGE_INTERVAL: Duration = Duration::from_millis(4);
/// Maximum number of entries that are buffered for an operator's connection.
const MAX_QUEUED_ENTRIES: usize = 64;

/// Response of the admin service's ListEntries.
pub(crate) type EntryStream = ReceiverStream<Result<wire::Entry, Status>>;

impl Node {
    /// Waits for the listing's turn, and reads its next page. The changes up to the page's log index are then in
    /// [`Node::changes_since`]. Poll the future until it is ready, or drop it: other listings wait for it.
    ///
    /// # Errors
    /// The apply thread has ended.
    pub async fn list(&self, listing: Listing) -> io::Result<ListingPage> {
        let mut next_page_at = self.inner.next_page_at.lock().await;
        tokio::time::sleep_until(*next_page_at).await;
        *next_page_at = Instant::now() + PAGE_INTERVAL;
        self.inner.context.state.list(listing, PAGE_ENTRIES).await
    }

    /// Starts a listing for an operator. It runs in a task, because a stalled connection stops polling its stream.
    pub(crate) fn stream_entries(&self, filter: EntryFilter) -> EntryStream {
        let (sender, entries) = mpsc::channel(MAX_QUEUED_ENTRIES);
        environment::spawn(send_entries(self.clone(), Listing::new(filter), sender));
        ReceiverStream::new(entries)
    }
}

/// Sends the entries of a listing until it ends or the reader has gone.
async fn send_entries(node: Node, listing: Listing, sender: mpsc::Sender<Result<wire::Entry, Status>>) {
    let mut rest = Some(listing);
    while let Some(listing) = rest {
        let Ok(page) = node.list(listing).await else {
            _ = sender.send(Err(Status::unavailable("the node is stopping"))).await;
            return;
        };
        for entry in page.entries() {
            if sender.send(Ok(entry_to_wire(entry))).await.is_err() {
                return;
            }
        }
        // The filter may leave a page empty, and then no send notices that the reader has gone.
        if sender.is_closed() {
            return;
        }
        rest = page.rest;
    }
}

fn entry_to_wire(entry: ListedEntry<'_>) -> wire::Entry {
    wire::Entry {
        tenant: entry.tenant.to_owned(),
        model: entry.model.to_owned(),
        replica: entry.replica.to_owned(),
        hash_scheme: entry.scheme.to_owned(),
        adapter: entry.adapter.to_owned(),
        hash: entry.hash.to_vec(),
        tokens: entry.tokens,
        tier: entry.tier,
    }
}
