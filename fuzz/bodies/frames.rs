//! Reads any bytes as what an engine's ZeroMQ socket sends. Checks that no payload exceeds the budget.

use prefixd_sidecar::budget::Budget;
use prefixd_sidecar::zmtp::{Request, Socket};
use std::io::Cursor;
use std::sync::Arc;

const BUDGET_BYTES: usize = 1_024;

/// Tests one input: a greeting and frames.
pub fn run(data: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    runtime.block_on(async {
        for request in [Request::Subscribe, Request::Replay(0)] {
            let stream = tokio::io::join(Cursor::new(data.to_vec()), tokio::io::sink());
            let share = Arc::new(Budget::new(BUDGET_BYTES as u64)).share();
            let Ok(mut socket) = Socket::start(stream, request, share).await else { continue };
            while let Ok(message) = socket.receive().await {
                assert!(message.payload.is_none_or(|payload| payload.bytes.capacity() <= BUDGET_BYTES / 16));
            }
        }
    });
}
