//! Errors of the client.

use prefixd_api::call_failure::{ServerPort, describe_error};
use std::sync::Arc;
use std::time::Duration;

/// The address of a node, and the error of an attempt on that node.
pub(crate) type NodeFailure = (Arc<str>, Box<tonic::Status>);

/// Error of creating a client, or of a call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration has no nodes.
    #[error("no endpoints: give at least one node as host:port")]
    NoEndpoints,
    /// There is no tokio runtime for the connections.
    #[error("a client must be created within a tokio runtime")]
    NoRuntime,
    /// The address of a node is invalid.
    #[error("invalid endpoint {endpoint:?}: {source}")]
    BadEndpoint {
        /// Address in the configuration.
        endpoint: String,
        /// Reason, and the valid forms.
        source: EndpointError,
    },
    /// A node rejected the call with an error that another node would return too.
    #[error("{endpoint} {}", describe_error(status, ServerPort::Grpc))]
    Refused {
        /// Address of the node.
        endpoint: Arc<str>,
        /// Error of the node.
        status: Box<tonic::Status>,
    },
    /// No attempt succeeded before the deadline or the limit of attempts. A write may have been applied; repeating it
    /// does no harm.
    #[error(
        "gave up after {:.1} s and {}: {endpoint} {}{}",
        elapsed.as_secs_f64(),
        count_attempts(*attempts),
        describe_error(status, ServerPort::Grpc),
        describe_earlier(earlier.as_ref())
    )]
    Exhausted {
        /// Number of attempts.
        attempts: u32,
        /// Duration of all attempts.
        elapsed: Duration,
        /// Node of the last attempt.
        endpoint: Arc<str>,
        /// Error of the last attempt.
        status: Box<tonic::Status>,
        /// If the last attempt ended at the deadline: the last other error, and its node.
        earlier: Option<NodeFailure>,
    },
    /// A node did not accept a write.
    #[error("{endpoint} did not accept the write: {reason_code}")]
    NotAccepted {
        /// Address of the node.
        endpoint: Arc<str>,
        /// Reason of the node.
        reason_code: String,
    },
}

/// Why an element of [`ClientConfig::endpoints`](crate::ClientConfig::endpoints) is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum EndpointError {
    #[error("https needs a TLS configuration")]
    HttpsWithoutTls,
    #[error("TLS is configured: use host:port or https://host:port")]
    HttpWithTls,
    #[error("use host:port, http://host:port or https://host:port")]
    UnknownScheme,
    #[error("the port is missing: use host:port")]
    MissingPort,
    #[error(transparent)]
    InvalidUri(#[from] tonic::transport::Error),
}

impl Error {
    /// Returns the error of the last attempt, or the one before if the last attempt ended at the deadline. `None` if no
    /// node was called, or if it responded.
    pub fn status(&self) -> Option<&tonic::Status> {
        match self {
            Self::Refused { status, .. } => Some(status),
            Self::Exhausted { status, earlier, .. } => Some(earlier.as_ref().map_or(status, |(_, earlier)| earlier)),
            _ => None,
        }
    }

    /// Returns true if the same call may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Exhausted { .. })
    }
}

fn count_attempts(attempts: u32) -> String {
    format!("{attempts} {}", if attempts == 1 { "attempt" } else { "attempts" })
}

fn describe_earlier(earlier: Option<&NodeFailure>) -> String {
    match earlier {
        Some((endpoint, status)) => format!("; before that {endpoint} {}", describe_error(status, ServerPort::Grpc)),
        None => String::new(),
    }
}
