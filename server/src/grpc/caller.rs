//! Identifies the caller to which the limits of the gRPC port apply.

use crate::auth::CallerToken;
use prefixd_net::tls::remote_addr;
use std::net::SocketAddr;
use tonic::codegen::http::Extensions;

/// The party that is charged for a call.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Caller {
    /// All calls with this tenant token, on any connection.
    Token(CallerToken),
    /// The calls without a token from this remote address.
    Connection(SocketAddr),
    /// All calls that have neither a token nor a remote address.
    Unknown,
}

impl Caller {
    /// Returns the caller of a request. [`super::load_shedding`] has authenticated the token in its `extensions`.
    pub(super) fn of(extensions: &Extensions) -> Self {
        if let Some(&token) = extensions.get::<CallerToken>()
            && token != CallerToken::ANONYMOUS
        {
            return Self::Token(token);
        }
        remote_addr(extensions).map_or(Self::Unknown, Self::Connection)
    }

    /// Returns the token by which the caller is authorized.
    pub(super) fn token(self) -> CallerToken {
        match self {
            Self::Token(token) => token,
            Self::Connection(_) | Self::Unknown => CallerToken::ANONYMOUS,
        }
    }
}
