//! Classification and description of failed gRPC calls. tonic reports timeouts, broken connections and errors of the
//! peer all as a [`Status`]; this module tells them apart.

use std::error::Error;
use std::fmt;
use std::io;
use std::sync::Arc;
use tonic::{Code, ConnectError, Status, TimeoutExpired};

// Parts of error messages, which only select the advice in a description. This crate doesn't depend on rustls or hyper,
// so it can't match their error types.
const NOT_TLS: &str = "corrupt message";
const UNKNOWN_SERVER_CA: &str = "UnknownIssuer";
const TIMED_OUT: &str = "timed out";
const MESSAGE_TOO_LARGE: &str = "message length too large";
/// TLS alerts of a server that doesn't accept the client's certificate.
const REJECTED_CERTIFICATE: [&str; 4] = ["UnknownCA", "DecryptError", "BadCertificate", "CertificateUnknown"];

/// Parts of the messages with which tonic reports a response that ended without the peer's status, or the error page
/// of a proxy. A proxy responds in this way when its node dies. These errors have no source or code of their own.
const BROKEN_RESPONSE: [&str; 6] = [
    "missing grpc-status trailer",
    "Unexpected EOF decoding stream",
    "response with status: 429",
    "response with status: 502",
    "response with status: 503",
    "response with status: 504",
];

/// Port for which a call was intended.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum ServerPort {
    /// Port of gateways and producers.
    Grpc,
    /// Port of nodes and operators.
    Node,
}

impl fmt::Display for ServerPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Grpc => "the gRPC port (--grpc-addr, 9090 by default)",
            Self::Node => "the node port (--node-addr, 9091 by default)",
        })
    }
}

/// Kind of a failed call. A source can't be moved out of a [`Status`], so variants keep the innermost source as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallFailure {
    /// The deadline of the caller has passed.
    Deadline,
    /// The connection could not be established, for this reason.
    Unreachable(String),
    /// The connection broke, or the peer doesn't speak gRPC on it.
    Broken(String),
    /// The response can't be decoded.
    Unreadable(String),
    /// The peer doesn't implement the call.
    UnknownCall,
    /// The peer returned an error.
    Answered {
        /// Code of the error.
        code: Code,
        /// Message of the error, which may be empty.
        message: String,
    },
}

impl CallFailure {
    /// Classifies a status. Only a status that was created on this side of the connection has a source.
    pub fn from_status(status: &Status) -> Self {
        let sources = || error_chain(status.source());
        let innermost_message = || sources().last().map_or_else(|| status.message().to_owned(), ToString::to_string);
        if sources().any(|source| source.is::<ConnectError>()) {
            return Self::Unreachable(innermost_message());
        }
        if sources().any(|source| source.is::<TimeoutExpired>()) {
            return Self::Deadline;
        }
        if sources().any(|source| source.is::<prost::DecodeError>()) {
            return Self::Unreadable(innermost_message());
        }
        if status.source().is_some() {
            return Self::Broken(innermost_message());
        }
        let is_broken_response = BROKEN_RESPONSE.iter().any(|words| status.message().contains(words));
        match status.code() {
            Code::Internal | Code::Unknown if is_broken_response => Self::Broken(innermost_message()),
            // tonic's server cancels a call at the caller's deadline. A node cancels no other call that is awaited.
            Code::Cancelled => Self::Deadline,
            Code::Unimplemented if status.message().is_empty() => Self::UnknownCall,
            code => Self::Answered { code, message: status.message().to_owned() },
        }
    }

    /// Classifies an error that occurred while connecting.
    pub fn from_connect_error(error: &(dyn Error + 'static)) -> Self {
        Self::Unreachable(error_chain(Some(error)).last().unwrap_or(error).to_string())
    }

    /// Describes the failure of a call to `port`. The text continues a sentence that begins with the name of the peer.
    pub fn describe(&self, port: ServerPort) -> String {
        match self {
            Self::Deadline => "did not answer before the deadline of the call".into(),
            Self::Unreachable(why) if why.contains(NOT_TLS) => {
                format!(
                    "can't be reached: it does not speak TLS ({why}); is this {port}, and does it have a certificate?"
                )
            }
            Self::Unreachable(why) | Self::Broken(why) if why.contains(UNKNOWN_SERVER_CA) => {
                format!("has a certificate of another CA than the one given to this command ({why})")
            }
            Self::Unreachable(why) | Self::Broken(why)
                if REJECTED_CERTIFICATE.iter().any(|alert| why.contains(alert)) =>
            {
                format!(
                    "rejected the client certificate ({why}); is it signed by the CA that the node trusts for clients?"
                )
            }
            Self::Unreachable(why) => format!("can't be reached: {why}"),
            Self::Broken(why) if why.contains(TIMED_OUT) => {
                format!("has stopped answering on its connection ({why})")
            }
            Self::Broken(why) => {
                format!("closed the connection ({why}); is this {port}, and do both sides use TLS, or neither?")
            }
            Self::Unreadable(why) => format!("sent a response that can't be decoded ({why}); is this {port}?"),
            Self::UnknownCall => format!("does not know this call (Unimplemented); is this {port}?"),
            Self::Answered { code, message } if message.is_empty() => {
                format!("answered {code:?} without a message; is this {port}?")
            }
            Self::Answered { code: Code::OutOfRange, message }
                if port == ServerPort::Grpc && message.contains(MESSAGE_TOO_LARGE) =>
            {
                format!("answered OutOfRange: {message} (--max-message-bytes of the node)")
            }
            Self::Answered { code, message } => format!("answered {code:?}: {message}"),
        }
    }
}

/// Classifies a status and describes it, as [`CallFailure::describe`] does.
pub fn describe_error(status: &Status, port: ServerPort) -> String {
    CallFailure::from_status(status).describe(port)
}

/// True if a call failed because nothing listens at the peer's address.
pub fn is_connection_refused(status: &Status) -> bool {
    let mut io_errors = error_chain(status.source()).filter_map(|source| source.downcast_ref::<io::Error>());
    io_errors.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns the status of a call that the caller has cancelled at its deadline.
pub fn deadline_exceeded() -> Status {
    let mut status = Status::deadline_exceeded("the deadline of the call has passed");
    status.set_source(Arc::new(TimeoutExpired(())));
    status
}

/// Iterates over an error and its sources. The error inside an [`io::Error`] is included, although it is not its
/// source.
fn error_chain<'a>(outermost: Option<&'a (dyn Error + 'static)>) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(outermost, |&error| {
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        inner.map(|inner| inner as &(dyn Error + 'static)).or_else(|| error.source())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A status that was created on this side.
    fn local_status(code: Code, error: impl Error + Send + Sync + 'static) -> Status {
        let mut status = Status::new(code, "transport error");
        status.set_source(Arc::new(error));
        status
    }

    #[test]
    fn describes_each_kind_of_failure() {
        let refused = io::Error::new(io::ErrorKind::ConnectionRefused, "nobody listens");
        let not_tls = io::Error::other("received corrupt message of type InvalidContentType");
        let garbage = <String as prost::Message>::decode(&[0xff_u8; 3][..]).unwrap_err();
        let rows = [
            (deadline_exceeded(), "did not answer before the deadline"),
            (Status::from_error(Box::new(TimeoutExpired(()))), "did not answer before the deadline"),
            (Status::cancelled("in any words"), "did not answer before the deadline"),
            (Status::from_error(Box::new(ConnectError(refused.into()))), "can't be reached: nobody listens"),
            (Status::from_error(Box::new(ConnectError(not_tls.into()))), "can't be reached: it does not speak TLS"),
            (
                local_status(Code::Unknown, io::Error::other("reset")),
                "closed the connection (reset); is this the gRPC port",
            ),
            (
                local_status(Code::Unknown, io::Error::from(io::ErrorKind::TimedOut)),
                "has stopped answering on its connection",
            ),
            (local_status(Code::InvalidArgument, garbage), "sent a response that can't be decoded"),
            (Status::unimplemented(""), "does not know this call (Unimplemented); is this the gRPC port"),
            (Status::unimplemented("later"), "answered Unimplemented: later"),
            (Status::unavailable("no leader"), "answered Unavailable: no leader"),
            (Status::deadline_exceeded("too long"), "answered DeadlineExceeded: too long"),
            (Status::unknown(""), "answered Unknown without a message; is this the gRPC port"),
        ];
        for (status, expected_start) in rows {
            let text = describe_error(&status, ServerPort::Grpc);
            assert!(text.starts_with(expected_start), "{status:?}: {text}");
        }
        assert!(describe_error(&Status::unimplemented(""), ServerPort::Node).contains("the node port (--node-addr"));
    }
}
