//! Authentication: bearer tokens from files and from the Kubernetes TokenReview API for the internal HTTP port, and
//! tenant tokens for the gRPC port. Tokens are kept only as hashes and are never logged or quoted in errors.
//! docs/secure-a-cluster.md explains how to set them up.

pub mod http_tokens;
pub mod tenant_file;
pub mod tenants;
pub mod token_review;
pub mod token_set;

pub use http_tokens::{AuthError, HttpTokens};
pub use prefixd_net::keys::{MAX_TOKEN_BYTES, bearer};
pub use tenants::{ALL_TENANTS, CallerToken, TenantTokens};
pub use token_review::Audience;

use sha2::{Digest, Sha256};

/// SHA-256 of a token.
type TokenHash = [u8; 32];

fn token_hash(token: &str) -> TokenHash {
    Sha256::digest(token.as_bytes()).into()
}

/// Lines of a token file with their numbers from 1, without empty lines and comments.
fn token_lines(content: &[u8]) -> Result<impl Iterator<Item = (usize, &str)>, String> {
    let text = std::str::from_utf8(content).map_err(|_| "is not UTF-8".to_owned())?;
    let numbered = text.lines().map(str::trim).enumerate().map(|(i, line)| (i + 1, line));
    Ok(numbered.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')))
}

/// Checks that a token of a file can be sent in a header.
fn check_token(number: usize, token: &str) -> Result<(), String> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(format!("line {number} is longer than {MAX_TOKEN_BYTES} bytes"));
    }
    match token.bytes().all(|b| b.is_ascii_graphic()) {
        true => Ok(()),
        false => {
            Err(format!("line {number} is not a token: it contains a space or a character that is not visible ASCII"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_tokens_from_bearer_headers_only() {
        for (header, token) in [
            ("Bearer abc", Some("abc")),
            ("bearer  abc ", Some("abc")),
            ("Bearer ", None),
            ("Bearer", None),
            ("abc", None),
            ("Basic abc", None),
            ("", None),
        ] {
            assert_eq!(bearer(header.as_bytes()), token, "{header:?}");
        }
        assert_eq!(bearer(b"Bearer \xff"), None);
        assert_eq!(bearer(format!("Bearer {}", "x".repeat(MAX_TOKEN_BYTES + 1)).as_bytes()), None);
    }
}
