//! Authorization of calls on the internal HTTP port. A path accepts the tokens of its audience: those in the audience's
//! token file, and those that the token reviewer accepts.

use crate::auth::token_review::{Audience, ReviewError, ReviewResult, TokenReviewer};
use crate::auth::token_set::TokenSet;
use crate::auth::{bearer, token_hash};
use prefixd_net::reload::Reloadable;
use std::sync::Arc;

/// Why a call was rejected.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum AuthError {
    #[error("the call has no valid token for this audience")]
    Unauthenticated,
    #[error("the token is valid, but not for this path")]
    Forbidden,
    #[error(transparent)]
    Unavailable(#[from] ReviewError),
}

/// Tokens that the internal HTTP port accepts.
#[derive(Default)]
pub struct HttpTokens {
    pub(crate) policy: Option<Arc<Reloadable<TokenSet>>>,
    pub(crate) controller: Option<Arc<Reloadable<TokenSet>>>,
    pub(crate) reviewer: Option<TokenReviewer>,
}

impl HttpTokens {
    /// True if there is a token file or a reviewer. Otherwise no token is valid, and the port checks the origin of a
    /// call instead of its token.
    pub fn is_configured(&self) -> bool {
        self.policy.is_some() || self.controller.is_some() || self.reviewer.is_some()
    }

    /// Checks the Authorization header of a call. Returns the name of the caller: the reviewed user, or the first
    /// digits of the SHA-256 of a token from a file.
    ///
    /// # Errors
    /// The reason why the call must be rejected.
    pub async fn authorize(&self, audience: Audience, header: Option<&[u8]>) -> Result<String, AuthError> {
        let token = header.and_then(bearer).ok_or(AuthError::Unauthenticated)?;
        let (own_tokens, other_tokens) = match audience {
            Audience::Policy => (&self.policy, &self.controller),
            Audience::Controller => (&self.controller, &self.policy),
        };
        if contains(own_tokens.as_deref(), token) {
            let [first, second, ..] = token_hash(token);
            return Ok(format!("token {first:02x}{second:02x}"));
        }
        if contains(other_tokens.as_deref(), token) {
            return Err(AuthError::Forbidden);
        }
        let Some(reviewer) = &self.reviewer else { return Err(AuthError::Unauthenticated) };
        match reviewer.review(audience, token).await? {
            ReviewResult::Allowed(user) => Ok(user),
            ReviewResult::UserNotListed => Err(AuthError::Forbidden),
            ReviewResult::Invalid => Err(AuthError::Unauthenticated),
        }
    }
}

fn contains(tokens: Option<&Reloadable<TokenSet>>, token: &str) -> bool {
    tokens.is_some_and(|tokens| tokens.current().contains(token))
}
