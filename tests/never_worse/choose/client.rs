//! The client of one request. It gives up after a time, and repeats a request whose answer it hasn't got to the end.

use super::gateway::Gateway;
use crate::outcome::Call;
use crate::plan::{DECODE_RATE, PREFILL_RATE};
use crate::requests::{Failure, FailureKind, Request};
use crate::round::REPEAT_DELAY;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a client sends a request that gets no complete answer. The nodes take an engine for stalled at the latest
/// after two cancelled requests, so the third needs no luck.
const MAX_SENDS: usize = 3;
/// Time for which a client waits beyond the computation. It exceeds the 3 s after which a wait can show a stall.
const QUEUE_PATIENCE: Duration = Duration::from_secs(5);
/// Factor by which the computation may take longer than on an ordinary idle engine.
const SLOWDOWN: f64 = 2.0;

/// Sends a request through a gateway. An error is final, unless [`Request::attempts`] is more than 1.
pub fn call(gateway: &Arc<Gateway>, number: usize, request: Request) -> Call {
    let gateway = Arc::clone(gateway);
    tokio::spawn(async move {
        let mut result = send_until_complete(&gateway, number, &request).await;
        for _ in 1..request.attempts {
            if result.is_err() {
                result = send_until_complete(&gateway, number, &request).await;
            }
        }
        result.map_err(|failure| failure.description)
    })
}

async fn send_until_complete(gateway: &Gateway, number: usize, request: &Request) -> Result<(), Failure> {
    let patience = patience(request);
    let send = || async {
        let late = |_| Failure { kind: FailureKind::Incomplete, description: format!("no answer in {patience:.1?}") };
        timeout(patience, gateway.forward(number, request)).await.map_err(late)?
    };
    let mut result = send().await;
    for _ in 1..MAX_SENDS {
        if result.as_ref().is_err_and(|failure| failure.kind == FailureKind::Incomplete) {
            sleep(REPEAT_DELAY).await;
            result = send().await;
        }
    }
    result
}

/// Returns the time after which the client gives up.
fn patience(request: &Request) -> Duration {
    let prefill_seconds = request.prompt_words() as f64 / f64::from(PREFILL_RATE);
    let decode_seconds = request.answer_tokens as f64 / f64::from(DECODE_RATE);
    QUEUE_PATIENCE + Duration::from_secs_f64(SLOWDOWN * (prefill_seconds + decode_seconds))
}
