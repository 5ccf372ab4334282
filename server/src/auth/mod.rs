//! Authentication: bearer tokens from files and from the Kubernetes TokenReview API for the internal HTTP port, and
//! tenant tokens for the gRPC port. Tokens are kept only as hashes and are never logged or quoted in errors.
//! docs/secure-a-cluster.md explains how to set them up.

pub mod http_tokens;
pub mod tenant_file;
pub mod tenants;
pub mod token_file;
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
