//! The error of the HTTP clients.

use crate::BoxError;
use crate::tls_trust::Untrusted;
use std::error::Error;
use std::io;
use std::time::Duration;

/// Why a request got no response. The message quotes only the root cause, because hyper's outer errors add nothing.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// Nothing listens at the address.
    #[error("can't connect: Connection refused")]
    Refused,
    /// The address can't be reached, or the server isn't trusted.
    #[error("can't connect: {}", root_cause(.0))]
    Connect(BoxError),
    /// There was no complete response in time.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The request can't be sent, the port doesn't speak HTTP, or the response is too large.
    #[error("no valid HTTP response: {}", root_cause(.0))]
    Invalid(BoxError),
}

impl HttpError {
    pub(crate) fn invalid(error: impl Into<BoxError>) -> Self {
        Self::Invalid(error.into())
    }
}

impl From<hyper_util::client::legacy::Error> for HttpError {
    fn from(error: hyper_util::client::legacy::Error) -> Self {
        let is_connect = error.is_connect();
        let error = BoxError::from(error);
        match root_cause(&error).downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(io::ErrorKind::ConnectionRefused) => Self::Refused,
            _ if is_connect => Self::Connect(error),
            _ => Self::Invalid(error),
        }
    }
}

/// Returns the innermost source of an error. An [`Untrusted`] counts as a source, although rustls hides it.
fn root_cause(error: &BoxError) -> &(dyn Error + 'static) {
    let mut cause: &(dyn Error + 'static) = &**error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    match Untrusted::find(cause) {
        Some(untrusted) => untrusted,
        None => cause,
    }
}
