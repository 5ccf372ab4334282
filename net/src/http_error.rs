//! The error of the HTTP clients.

use crate::tls_trust::Untrusted;
use std::error::Error;
use std::io;
use std::time::Duration;

/// Reason why there was no response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// Nothing listens at the address.
    #[error("can't connect: Connection refused")]
    Refused,
    /// The address can't be reached, or the server isn't trusted.
    #[error("can't connect: {0}")]
    Connect(String),
    /// There was no complete response in time.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The request can't be sent, the port doesn't speak HTTP, or the response is too large.
    #[error("no valid HTTP response: {0}")]
    Invalid(String),
}

impl HttpError {
    /// Converts the error of a library. Only its innermost cause says what happened.
    pub(crate) fn new(mut cause: &(dyn Error + 'static), is_connect: bool) -> Self {
        while let Some(source) = cause.source() {
            cause = source;
        }
        if let Some(untrusted) = Untrusted::find(cause) {
            return Self::Connect(untrusted.to_string());
        }
        match cause.downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(io::ErrorKind::ConnectionRefused) => Self::Refused,
            _ if is_connect => Self::Connect(cause.to_string()),
            _ => Self::Invalid(cause.to_string()),
        }
    }
}
