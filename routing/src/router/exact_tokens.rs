//! Uses the token ids of a prompt after its engine is chosen: for its slices, and for its entry in the ledger.

use crate::identify::{Identified, Identifier};
use crate::pick::{HashedPrefix, Progress};
use crate::request::memory::Part;
use crate::request::prompt::Prompt;
use crate::router::Router;
use crate::router::request::Frontend;
use crate::router::resolve::Resolved;
use crate::router::route::Route;
use crate::router::select::Candidates;
use crate::tokenize::tokens::{SliceTokens, Tokens};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Maximum wait for the ids of a prompt that is to be sliced.
const LONG_PREFILL_WAIT: Duration = Duration::from_secs(1);
/// Memory of an id, as a number and as JSON.
const ID_BYTES: usize = 12;

/// Takes a choice back if the client leaves before the route has a ticket.
struct PendingRoute<'r> {
    route: Option<&'r Route>,
    identifier: &'r Identifier,
}

impl Drop for PendingRoute<'_> {
    fn drop(&mut self) {
        let Some(route) = self.route else { return };
        route.assigned.update(&Progress::Rejected);
        if let Some(placed) = &route.placements {
            self.identifier.withdraw(placed);
        }
    }
}

impl Router {
    /// Tokenizes a prompt that was routed without its tokens, but needs them for slicing. `rest` is a tokenization that
    /// has already begun.
    pub(super) async fn tokens_of_long_prefill(
        &self,
        resolved: &Resolved<'_>,
        candidates: &Candidates,
        route: &Route,
        rest: Option<JoinHandle<Option<Tokens>>>,
    ) -> Option<Tokens> {
        let prompt = proxied_text(resolved)?;
        let tokenize = async {
            if let Some(rest) = rest {
                return rest.await.ok()?;
            }
            let prompt = match prompt.is_text_released {
                true => resolved.request.body.parse(resolved.request.path, LONG_PREFILL_WAIT).await?,
                false => Arc::clone(prompt),
            };
            let mut target = candidates.tokenizers(&prompt, resolved.pool.as_deref(), resolved.request.authorization);
            target.engines = vec![Arc::clone(&route.replica.engine)];
            let (work, _) = self.identifier.tokenizer.tokenize(target, prompt, true);
            work.await?.pop()
        };
        let started = Instant::now();
        let mut pending = PendingRoute { route: Some(route), identifier: &self.identifier };
        let tokens = tokio::time::timeout(LONG_PREFILL_WAIT, tokenize).await.ok().flatten();
        pending.route.take();
        self.metrics.add_tokenization(started.elapsed(), tokens.is_none());
        tokens
    }
}

/// Keeps the tokens of a request for its slices, if they are exact and there is memory for them.
pub(super) fn keep_for_slices(resolved: &Resolved<'_>, tokens: Tokens) -> Option<SliceTokens> {
    if tokens.ids.is_empty() || !tokens.is_exact || !tokens.is_complete || !tokens.media.is_empty() {
        return None;
    }
    let prompt = proxied_text(resolved)?;
    let mut memory = prompt.memory.as_ref()?.reserved.for_same_account(Part::Bodies);
    // The ids of requests in a queue must leave memory for reading new requests.
    if !memory.grow_unless_scarce(ID_BYTES * tokens.ids.len()) {
        return None;
    }
    Some(SliceTokens { ids: tokens.ids, _memory: memory })
}

/// The prompt of a request that the proxy will send, if it is one text that is entirely in the body.
fn proxied_text<'r>(resolved: &'r Resolved<'_>) -> Option<&'r Arc<Prompt>> {
    let is_proxied = resolved.request.frontend == Frontend::Proxy && !resolved.request.is_dry_run;
    let prompt = resolved.prompt.as_ref().filter(|_| is_proxied && resolved.request.can_be_tokenized())?;
    let has_media = prompt.conversation().is_some_and(|chat| chat.first_media().is_some());
    (prompt.sequences.len() == 1 && !has_media && prompt.previous_response_id.is_none()).then_some(prompt)
}

/// Completes the assignment of a request once the rest of its prompt is tokenized. The task returns the exact tokens.
pub(super) fn assign_when_tokenized(
    route: &Route,
    rest: JoinHandle<Option<Identified>>,
    block_tokens: u32,
) -> JoinHandle<Option<Tokens>> {
    let assigned = route.assigned.clone();
    let for_journal = route.evidence.as_ref().map(|evidence| Arc::clone(&evidence.tokenized));
    tokio::spawn(async move {
        let found = rest.await.ok()??;
        let first = found.sequences.first().filter(|first| first.is_complete)?;
        if let Some((for_journal, tokenized)) = for_journal.zip(found.tokenized) {
            _ = for_journal.set(tokenized);
        }
        assigned.update(&Progress::Tokenized(HashedPrefix::of_blocks(&first.blocks, block_tokens)));
        found.tokens
    })
}
