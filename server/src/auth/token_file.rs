//! The syntax that all token files share, and their errors. An error never quotes the file, because any part of a
//! malformed line may be a token.

use prefixd_net::keys::MAX_TOKEN_BYTES;

/// Why a token file is invalid. The message is meant to follow the name of the file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TokenFileError {
    #[error("is not UTF-8")]
    NotUtf8,
    #[error("contains no token")]
    NoToken,
    #[error("contains more than {max_tokens} tokens")]
    TooManyTokens { max_tokens: usize },
    #[error("contains more than {max_tokens} tokens or {max_tenants} tenants")]
    TooManyTokensOrTenants { max_tokens: usize, max_tenants: usize },
    #[error("line {number} {source}")]
    Line { number: usize, source: LineError },
}

/// Why a line of a token file is invalid. The message is meant to follow "line N".
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum LineError {
    #[error("is longer than {MAX_TOKEN_BYTES} bytes")]
    TokenTooLong,
    #[error("is not a token: it contains a space or a character that is not visible ASCII")]
    InvalidCharacter,
    #[error("has no tenant; expected a token, a space and tenants")]
    NoTenant,
    #[error("has a weight outside 1 to 65535")]
    InvalidWeight,
    #[error("has a priority outside 0 to 255")]
    InvalidPriority,
    #[error("has an invalid option; expected name=NAME, salt=TEXT, cache=shared, weight=N, priority=N or engines=own")]
    InvalidOption,
    #[error("names a tenant for the metrics, which cover all tenants; expected metrics:*")]
    MetricsForOneTenant,
    #[error("has an unknown right; expected infer:, lookup:, report:, admin: or metrics:")]
    UnknownRight,
    #[error("has a right without its tenant; expected RIGHT:TENANT")]
    RightWithoutTenant,
    #[error("has an empty tenant")]
    EmptyTenant,
    #[error("has a space within a tenant; separate tenants by commas, and write options as NAME=VALUE")]
    SpaceInTenant,
}

/// Returns the trimmed lines of a token file, numbered from 1, without empty lines and comments.
pub(super) fn token_lines(content: &[u8]) -> Result<impl Iterator<Item = (usize, &str)>, TokenFileError> {
    let text = std::str::from_utf8(content).map_err(|_| TokenFileError::NotUtf8)?;
    let numbered = (1..).zip(text.lines().flat_map(|line| line.split('\r')).map(str::trim));
    Ok(numbered.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')))
}

/// Checks that a token can be sent in a header.
pub(super) fn check_token(token: &str) -> Result<(), LineError> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(LineError::TokenTooLong);
    }
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(LineError::InvalidCharacter);
    }
    Ok(())
}
