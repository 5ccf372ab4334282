//! Gets an engine's rejection for a request that waits in the queue.
//!
//! If the router expects a rejection, the proxy sends the engine a *trial*: a copy of the request. Only a rejection is
//! passed to the client. After any other outcome the trial is cancelled, and the request continues to wait. A wrong
//! guess therefore neither fails a request nor lets it pass the queue.

use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::headers;
use crate::api::proxy::prepare::request_to;
use crate::api::proxy::step::{Step, StepError};
use crate::api::request_record::REQUEST_ID;
use crate::request::body::RequestBody;
use crate::request::sanitize::{Rules, Sanitizer};
use crate::router::waiting::LikelyRejection;
use axum::body::Body;
use axum::http::HeaderValue;
use axum::http::header::ACCEPT_ENCODING;
use axum::response::Response;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Interval at which a waiting request checks whether it needs a trial. A brief wait gets none.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time that an engine may take to tokenize and reject a request.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after a wrong guess during which only larger requests of the same lane get a trial.
const WRONG_GUESS_PAUSE: Duration = Duration::from_secs(30);
/// Maximum number of concurrent trials of a node.
const LANES: usize = 32;
/// The statuses with which an engine rejects the request itself.
const REJECTIONS: [u16; 3] = [400, 413, 422];
const MAX_REJECTION_BYTES: usize = 4 << 20;

/// Limits the work that wrong guesses cause. Each API key belongs to one *lane*, which runs one trial at a time.
#[derive(Default)]
pub(super) struct Trials {
    lanes: [Mutex<Option<WrongGuess>>; LANES],
}

/// The latest trial of a lane that wasn't rejected.
#[derive(Copy, Clone)]
struct WrongGuess {
    body_bytes: usize,
    pause_end: Instant,
}

/// An engine's rejection of a trial.
pub(super) struct Rejection {
    pub(super) engine: Arc<str>,
    pub(super) response: Response,
}

impl Exchange {
    /// Waits until the router expects a rejection of the request, and runs a trial with its complete `body`. Returns
    /// `None` if the engine doesn't reject the trial.
    pub(super) async fn wait_for_rejection(&self, body: &RequestBody) -> Option<Rejection> {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Some(guess) = self.recorder.notes.likely_rejection.get() {
                return Box::pin(self.run_trial(guess, body)).await;
            }
        }
    }

    async fn run_trial(&self, guess: &LikelyRejection, body: &RequestBody) -> Option<Rejection> {
        let lane = &self.worker.proxy.trials.lanes[self.call.account().0 as usize % LANES];
        loop {
            let mut wrong_guess = lane.lock().await;
            if let Some(WrongGuess { body_bytes, pause_end }) = *wrong_guess
                && body.len() <= body_bytes
                && Instant::now() < pause_end
            {
                drop(wrong_guess);
                tokio::time::sleep_until(pause_end).await;
                continue;
            }
            // The request may crash engines, and is then left to the limits of ordinary attempts.
            let suspects = self.call.tenant.failed_deliveries.suspects(guess.fingerprint);
            if suspects.crashes > 0 || !suspects.unconfirmed.is_empty() {
                return None;
            }
            let rejection = tokio::time::timeout(TRIAL_TIMEOUT, self.send_trial(guess, body)).await.ok().flatten();
            if rejection.is_none() {
                let pause_end = Instant::now() + WRONG_GUESS_PAUSE;
                *wrong_guess = Some(WrongGuess { body_bytes: body.len(), pause_end });
            }
            return rejection;
        }
    }

    async fn send_trial(&self, guess: &LikelyRejection, body: &RequestBody) -> Option<Rejection> {
        let engine = &guess.engine;
        let mut request = request_to(engine, &self.call, without_request_id(body));
        // An engine may abort requests by their ids, so the trial must not have the id of the real request.
        request.headers_mut().remove(REQUEST_ID);
        request.headers_mut().remove(ACCEPT_ENCODING);
        let result = self.worker.send(Step { engine: Arc::clone(engine), request }).await;
        let may_have_crashed = match &result {
            Ok(response) => response.status().as_u16() == 500,
            Err(error) => matches!(error, StepError::Broken(_)),
        };
        if may_have_crashed {
            let live = self.worker.proxy.router.live();
            live.record_failed_delivery(&self.call.tenant, guess.fingerprint, engine, false);
        }
        let response = result.ok()?;
        let status = response.status().as_u16();
        let is_rejected = REJECTIONS.contains(&status) || status == 404 && guess.expects_not_found;
        if !is_rejected {
            return None;
        }
        let (mut head, content) = response.into_parts();
        let content = axum::body::to_bytes(content, MAX_REJECTION_BYTES).await.ok()?;
        headers::remove_hop_by_hop(&mut head.headers);
        if let Ok(id) = HeaderValue::from_str(&engine.id) {
            head.headers.insert(headers::ENGINE, id);
        }
        Some(Rejection { engine: Arc::clone(&engine.id), response: Response::from_parts(head, Body::from(content)) })
    }
}

/// A copy of a body in which the field `request_id` is replaced by spaces.
fn without_request_id(body: &RequestBody) -> Body {
    let mut sanitizer = Sanitizer::new(Rules { removes_response_id: true, ..Rules::default() });
    let pieces = body.pieces().to_vec();
    let count = pieces.len();
    let edited = pieces.into_iter().enumerate().map(move |(at, piece)| sanitizer.push(&piece, at + 1 == count));
    Body::from_stream(futures::stream::iter(edited))
}
