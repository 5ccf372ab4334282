//! Identifies the caller to which the limits of the gRPC port apply.

use crate::auth::CallerToken;
use prefixd_net::tls::remote_addr;
use std::net::SocketAddr;
use tonic::codegen::http::Extensions;

/// Whom a call is attributed to: its tenant token, or its connection if no token is required.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Caller {
    pub(super) token: CallerToken,
    pub(super) connection: Option<SocketAddr>,
}

impl Caller {
    /// Caller of a request, by its extensions.
    pub(super) fn of(extensions: &Extensions) -> Self {
        match extensions.get::<CallerToken>() {
            Some(token) => Self { token: *token, connection: None },
            None => Self { token: CallerToken::default(), connection: remote_addr(extensions) },
        }
    }
}
