//! Identifies the caller to which the limits of the gRPC port apply.

use crate::auth::CallerToken;
use prefixd_net::tls::remote_addr;
use std::net::SocketAddr;
use tonic::codegen::http::Extensions;

/// A tenant token, or a connection if the call has no token.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Caller {
    /// The default if the call has no token.
    pub(super) token: CallerToken,
    /// `None` if the call has a token, so that all connections with that token are one caller.
    pub(super) connection: Option<SocketAddr>,
}

impl Caller {
    /// Returns the caller of a request. [`super::load_shedding`] has authenticated the token in its `extensions`.
    pub(super) fn of(extensions: &Extensions) -> Self {
        match extensions.get::<CallerToken>() {
            Some(token) => Self { token: *token, connection: None },
            None => Self { token: CallerToken::default(), connection: remote_addr(extensions) },
        }
    }
}
