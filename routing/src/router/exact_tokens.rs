//! Decides when the proxy keeps a prompt's token ids and sends them to the chosen engine, which then skips
//! tokenization. Engines don't verify the ids against the messages, so the ids are omitted if there is any doubt.

use crate::engines::engine::Engine;
use crate::engines::pool::Replica;
use crate::engines::probe::Probe;
use crate::identify::{Identified, Identifier};
use crate::pick::{HashedPrefix, Progress};
use crate::request::prompt::{Api, Prompt};
use crate::router::Router;
use crate::router::request::Frontend;
use crate::router::resolve::Resolved;
use crate::router::route::Route;
use crate::router::select::Candidates;
use crate::tokenize::Target;
use crate::tokenize::check::sample_rendering;
use crate::tokenize::tokens::{ExactTokens, Tokens};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Fewest ids that are kept. An engine tokenizes a shorter prompt in less than a millisecond.
const MIN_TOKENS: usize = 256;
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
            let mut target = candidates.tokenizers(prompt, resolved.pool.as_deref(), resolved.request.authorization);
            target.engines = vec![Arc::clone(&route.replica.engine)];
            let (work, _) = self.identifier.tokenizer.tokenize(target, Arc::clone(prompt), true);
            work.await?.pop()
        };
        let started = Instant::now();
        let mut pending = PendingRoute { route: Some(route), identifier: &self.identifier };
        let tokens = tokio::time::timeout(LONG_PREFILL_WAIT, tokenize).await.ok().flatten();
        pending.route.take();
        self.metrics.tokenizations.inc();
        self.metrics.tokenization_seconds.inc_by(started.elapsed().as_secs_f64());
        if tokens.is_none() {
            self.metrics.failed_tokenizations.inc();
        }
        tokens
    }

    /// Keeps the tokens of a request for the proxy, if they are exact and there is memory for them.
    pub(super) fn exact_tokens(
        &self,
        resolved: &Resolved<'_>,
        candidates: &Candidates,
        route: &Route,
        tokens: Tokens,
    ) -> Option<ExactTokens> {
        if tokens.ids.len() < MIN_TOKENS || !tokens.is_exact || !tokens.is_complete || !tokens.media.is_empty() {
            return None;
        }
        let prompt = proxied_text(resolved)?;
        let mut memory = prompt.memory.as_ref()?.for_same_account();
        // The ids of requests in a queue must leave memory for reading new requests.
        if memory.is_scarce() || !memory.grow(ID_BYTES * tokens.ids.len()) {
            return None;
        }
        let mut are_for_engine = false;
        if let Some(renderer) = &tokens.renderer
            && prompt.api != Api::Completions
            && ids_keep_response(prompt, &tokens)
        {
            start_due_samples(resolved, prompt, candidates);
            let mut replicas = route.prefill.iter().chain([&route.replica]);
            are_for_engine = replicas.all(|replica| {
                takes_token_ids(replica, resolved.request.path) && render_alike(renderer, &replica.engine)
            });
        }
        if are_for_engine {
            self.metrics.reused_tokenizations.inc();
        }
        Some(ExactTokens::new(tokens.ids, are_for_engine, memory))
    }
}

/// The prompt of a request that the proxy will send, if it is one text that is entirely in the body.
fn proxied_text<'r>(resolved: &'r Resolved<'_>) -> Option<&'r Arc<Prompt>> {
    let is_proxied = resolved.request.frontend == Frontend::Proxy && !resolved.request.is_dry_run;
    let prompt = resolved.prompt.as_ref().filter(|_| is_proxied)?;
    let has_media = prompt.conversation().is_some_and(|chat| chat.first_media().is_some());
    (prompt.sequences.len() == 1 && !has_media && prompt.previous_response_id.is_none()).then_some(prompt)
}

/// True if adding the token ids to the request doesn't change its response.
fn ids_keep_response(prompt: &Prompt, tokens: &Tokens) -> bool {
    // vLLM would hand these ids to its connector, or log that it has none.
    let are_ignored = prompt.api == Api::Responses && tokens.is_harmony();
    !are_ignored && !prompt.returns_text && !prompt.has_transfer_params && prompt.truncation.is_none()
}

/// See [`prefixd_kinds::dialect::Dialect::takes_token_ids`].
fn takes_token_ids(replica: &Replica, path: &str) -> bool {
    let kind = replica.engine.kind();
    if replica.version.is_empty() {
        return kind.takes_token_ids(&replica.engine.rendering().version, path);
    }
    kind.takes_token_ids(&replica.version, path)
}

/// True if two engines give the same ids, and refuse the same lengths. An engine that gets ids skips the check of the
/// length that is part of rendering.
fn render_alike(renderer: &Arc<Engine>, chosen: &Arc<Engine>) -> bool {
    if Arc::ptr_eq(renderer, chosen) {
        return true;
    }
    let renderer_hash = renderer.rendering().hash();
    let chosen_hash = chosen.rendering().hash();
    chosen_hash.is_some() && chosen_hash == renderer_hash && chosen.context_tokens() == renderer.context_tokens()
}

/// Finds out in the background how the candidates render chats.
fn start_due_samples(resolved: &Resolved<'_>, prompt: &Prompt, candidates: &Candidates) {
    for replica in candidates.all() {
        if !replica.engine.rendering().start_sample() {
            continue;
        }
        let target = candidates.tokenizers(prompt, resolved.pool.as_deref(), resolved.request.authorization);
        tokio::spawn(take_sample(target, Arc::clone(replica), resolved.request.path.to_owned()));
    }
}

async fn take_sample(target: Target, replica: Arc<Replica>, path: String) {
    let engine = &replica.engine;
    let mut version = replica.version.clone();
    // An engine without events has no registration.
    if version.is_empty() {
        let key = engine.key();
        let probe = Probe { client: &target.client, url: &engine.url, authorization: key.as_deref() };
        version = probe.reader().version(engine.kind()).await;
    }
    engine.rendering().version.clone_from(&version);
    if takes_token_ids(&replica, &path) {
        let hash = sample_rendering(&target, engine, &version).await;
        engine.rendering().record_sample(hash);
    }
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
