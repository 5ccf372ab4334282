//! The audit log: one line for each administrative call that changes or exports something.

use crate::tls::ConnectionSlot;
use futures::stream::{BoxStream, Stream, StreamExt};
use std::fmt::Display;
use std::net::SocketAddr;
use tonic::Status;

/// Target of the lines in the log.
pub const TARGET: &str = "prefixd::audit";
/// Longest action, detail or outcome in a line, in characters.
const MAX_FIELD_CHARS: usize = 512;

/// The line of one call. It is written when this value is dropped, so a call whose client has left has a line too.
#[derive(Debug)]
#[must_use]
pub struct AuditLine {
    port: &'static str,
    action: String,
    detail: Option<String>,
    caller: String,
    address: Option<SocketAddr>,
    /// `None` until the call has finished. A line that is dropped before says `cancelled`.
    outcome: Option<String>,
}

impl AuditLine {
    /// Begins the line of a call. The caller is the subject of the client's certificate, or `anonymous`.
    pub fn new(port: &'static str, action: &str, connection: Option<&ConnectionSlot>) -> Self {
        Self {
            port,
            action: shorten(action),
            detail: None,
            caller: connection.and_then(ConnectionSlot::certificate_name).unwrap_or("anonymous").to_owned(),
            address: connection.map(ConnectionSlot::remote_addr),
            outcome: None,
        }
    }

    /// Adds what the call is about. The text must not contain a secret.
    pub fn with_detail(mut self, detail: &str) -> Self {
        self.detail = Some(shorten(detail));
        self
    }

    /// Replaces the caller with the name of the caller's token.
    pub fn set_caller(&mut self, name: &str) {
        self.caller = name.to_owned();
    }

    /// Writes the line.
    pub fn finish(mut self, outcome: impl Display) {
        self.outcome = Some(shorten(&outcome.to_string()));
        drop(self);
    }

    /// Writes the line with the result of a gRPC call, and returns that result.
    ///
    /// # Errors
    /// The error of `result`.
    pub fn finish_call<T>(self, result: Result<T, Status>) -> Result<T, Status> {
        match &result {
            Ok(_) => self.finish("ok"),
            Err(status) => self.finish(format_args!("{:?}: {}", status.code(), status.message())),
        }
        result
    }

    /// Returns the same responses, and writes the line at their end or at their first error.
    pub fn finish_after<T: Send + 'static>(
        self,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<T, Status>> {
        // The state is `None` after an error, which ends the stream.
        let audited = futures::stream::unfold(Some((self, responses.boxed())), |state| async {
            let (line, mut responses) = state?;
            match responses.next().await {
                Some(Ok(response)) => Some((Ok(response), Some((line, responses)))),
                Some(Err(status)) => Some((line.finish_call(Err(status)), None)),
                None => {
                    line.finish("ok");
                    None
                }
            }
        });
        audited.boxed()
    }
}

impl Drop for AuditLine {
    fn drop(&mut self) {
        let Self { port, action, detail, caller, address, outcome } = &*self;
        let outcome = outcome.as_deref().unwrap_or("cancelled");
        let address = address.map(tracing::field::display);
        tracing::info!(target: TARGET, port, action, detail, caller, address, outcome, "administrative call");
    }
}

fn shorten(text: &str) -> String {
    text.chars().take(MAX_FIELD_CHARS).collect()
}
