//! File of bearer tokens, one per line, so that an old and a new token can both be valid during a rotation. Empty lines
//! and lines that begin with # are ignored. Tokens are kept as hashes and compared in constant time.

use crate::auth::token_file::{TokenFileError, check_token, token_lines};
use crate::auth::{TokenHash, token_hash};
use subtle::{Choice, ConstantTimeEq};

/// Maximum tokens in one file.
const MAX_TOKENS: usize = 1_000;

/// Tokens of one file.
#[derive(Debug, Default)]
pub struct TokenSet(Vec<TokenHash>);

impl TokenSet {
    /// Parses the content of a token file.
    ///
    /// # Errors
    /// There are too many tokens, or an invalid one. The error never contains a token.
    pub fn parse(content: &[u8]) -> Result<Self, TokenFileError> {
        let mut hashes = Vec::new();
        for (number, token) in token_lines(content)? {
            check_token(token).map_err(|source| TokenFileError::Line { number, source })?;
            if hashes.len() == MAX_TOKENS {
                return Err(TokenFileError::TooManyTokens { max_tokens: MAX_TOKENS });
            }
            hashes.push(token_hash(token));
        }
        Ok(Self(hashes))
    }

    /// True if the file has no token, and so admits nobody.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// True if the set contains the token. Takes the same time for every token.
    pub fn contains(&self, token: &str) -> bool {
        let hash = token_hash(token);
        let found = self.0.iter().fold(Choice::from(0), |found, known| found | known.ct_eq(&hash));
        found.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_one_token_per_line() {
        let set = TokenSet::parse(b"# rotated on Monday\n one \r\n\ntwo").unwrap();
        for (token, expected) in
            [("one", true), ("two", true), ("on", false), ("", false), ("# rotated on Monday", false)]
        {
            assert_eq!(set.contains(token), expected, "{token}");
        }
    }

    #[test]
    fn a_file_without_tokens_admits_nobody() {
        for content in ["", "# only this\n"] {
            let set = TokenSet::parse(content.as_bytes()).unwrap();
            assert!(set.is_empty() && !set.contains(content.trim()), "{content}");
        }
    }

    #[test]
    fn rejects_invalid_files_without_quoting_a_token() {
        for (content, part) in [(&b"good\nsec ret"[..], "line 2"), (b"s\xc3\xa9cret", "line 1"), (b"\xff", "UTF-8")] {
            let error = TokenSet::parse(content).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
            // Both invalid tokens end in "ret".
            assert!(!error.contains("ret"), "{error}");
        }
        let error = TokenSet::parse("t\n".repeat(MAX_TOKENS + 1).as_bytes()).unwrap_err();
        assert_eq!(error, TokenFileError::TooManyTokens { max_tokens: MAX_TOKENS });
    }
}
