//! SGLang's protocol. Both engines receive the request concurrently, with the same *room*: a number that pairs the two
//! requests at the prefill engine's bootstrap port. Neither engine can answer alone, and closing their connections
//! frees the blocks.

use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::prepare::prepare;
use crate::api::proxy::response_start::{Preamble, ResponseStart};
use crate::api::proxy::separate_prefill::{MAX_RESPONSE_BYTES, Prefilled, withhold_if_quoting};
use crate::api::proxy::step::StepError;
use crate::api::proxy::upload::Repeatable;
use crate::engines::failures::Blame;
use crate::router::route::Route;
use crate::router::steps::has_other_prefill_engine;
use crate::router::ticket::Ticket;
use axum::body::Body;
use axum::response::Response;
use futures::{FutureExt, StreamExt, future, stream};
use prefixd_kinds::transfer::{BOOTSTRAP_PREFIX, Bootstrap, MAX_ROOM, Transfer};
use prefixd_net::environment;
use rand::RngExt;
use std::pin::pin;
use std::sync::Arc;

/// Limit of the decode engine's stream that is read before the end of the prefill.
const MAX_EARLY_BYTES: usize = 64 << 10;

impl Exchange {
    /// Sends the request to both engines, and waits for the end of the prefill or the first error.
    pub(super) async fn send_to_both(&self, route: &Route, body: &Repeatable) -> Result<Prefilled, StepError> {
        let room = environment::with_rng(|rng| rng.random_range(1..MAX_ROOM));
        let source = route.computing();
        let port = source.engine.features().settings.bootstrap_port;
        let rank = source.rank.and_then(|rank| source.engine.rank_in_request(rank));
        let address = source.engine.address.ok_or(StepError::NoBlocks)?;
        let bootstrap = Bootstrap { host: address.ip(), port, rank, room };
        let decode = prepare(&self.call, route, body.body(), Transfer::ConcurrentDecode(bootstrap));
        let worker = Arc::clone(&self.worker);
        let mut decoding = async move { worker.send(decode).await }.boxed();
        let prefill = prepare(&self.call, route, body.body(), Transfer::ConcurrentPrefill(bootstrap));
        let mut prefilling = pin!(self.worker.send(prefill));
        let response = tokio::select! {
            biased;
            response = &mut prefilling => response?,
            early = &mut decoding => {
                let (head, body) = match early {
                    Ok(response) if response.status().is_success() => response.into_parts(),
                    failed => return Ok(Prefilled::Ended(failed)),
                };
                let (body, prefilled) = buffer_during(body, prefilling).await;
                let early = Ok(Response::from_parts(head, body));
                let Some(prefilled) = prefilled else { return Ok(Prefilled::Ended(early)) };
                decoding = future::ready(early).boxed();
                prefilled?
            }
        };
        match response.status().as_u16() {
            200 => {
                _ = axum::body::to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await;
                Ok(Prefilled::Sent(decoding))
            }
            status if Blame::of_status(status) == Blame::Unlikely && !self.may_check_refusal(route) => {
                Ok(Prefilled::Ended(Ok(response)))
            }
            status => Err(StepError::Status(status)),
        }
    }

    /// True if a second prefill engine can show whether the request or the first engine is at fault for a refusal.
    fn may_check_refusal(&self, route: &Route) -> bool {
        self.suspects.is_empty() && has_other_prefill_engine(route)
    }

    /// Reads the response up to its first token. The first internal error counts as a failed transfer, since either
    /// engine may have caused it.
    pub(super) async fn read_concurrent(
        &self,
        mut response: Response,
        ticket: &mut Ticket,
    ) -> Result<ResponseStart, StepError> {
        if !response.status().is_success() {
            response = withhold_if_quoting(response, BOOTSTRAP_PREFIX).await;
        }
        let start = ResponseStart::read(response, ticket, Preamble::Buffered).await?;
        match start.status() {
            ..300 => self.count_separate_prefill("ok"),
            300..500 | 503 => self.count_separate_prefill("refused"),
            500.. if self.failed_transfer.is_none() => return Err(StepError::TransferFailed),
            500.. => self.count_separate_prefill("decode_failed"),
        }
        Ok(start)
    }
}

/// Reads the decode engine's stream until the prefill ends, and returns the whole stream and the prefill's result. There
/// is no result if the stream ends first: the decode engine has refused the request, and the prefill would never begin.
async fn buffer_during<T>(body: Body, prefilling: impl Future<Output = T>) -> (Body, Option<T>) {
    let mut prefilling = pin!(prefilling);
    let mut rest = body.into_data_stream().fuse();
    let mut pieces = Vec::new();
    let mut bytes = 0;
    let result = loop {
        tokio::select! {
            biased;
            result = &mut prefilling => break Some(result),
            piece = rest.next(), if bytes < MAX_EARLY_BYTES => {
                pieces.extend(piece);
                let Some(Ok(piece)) = pieces.last().filter(|_| !rest.is_done()) else { break None };
                bytes += piece.len().max(1);
            }
        }
    };
    (Body::from_stream(stream::iter(pieces).chain(rest)), result)
}
