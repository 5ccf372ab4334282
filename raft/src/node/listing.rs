//! Listings of the index's entries, for watchers and operators. All listings of a node take turns at one rate, so their
//! cost doesn't grow with their number.

use crate::node::Node;
use prefixd_index::{Listing, ListingPage};
use std::io;
use std::time::Duration;
use tokio::time::Instant;

/// Entries of a page. A log entry waits for at most one page.
const PAGE_ENTRIES: usize = 1_024;
/// Minimum time between two pages of a node.
const PAGE_INTERVAL: Duration = Duration::from_millis(4);

impl Node {
    /// Waits for the listing's turn, and reads its next page. The changes up to the page's log index are then in
    /// [`Node::changes_since`].
    ///
    /// # Errors
    /// The apply thread has ended.
    pub async fn list(&self, listing: Listing) -> io::Result<ListingPage> {
        let mut next_page_at = self.inner.next_page_at.lock().await;
        tokio::time::sleep_until(*next_page_at).await;
        *next_page_at = Instant::now() + PAGE_INTERVAL;
        self.inner.context.state.list(listing, PAGE_ENTRIES).await
    }
}
