//! Parses token files, tenant token files and authorization headers from any bytes. Checks that error messages contain
//! no token.

use prefixd_server::auth::tenant_file::KeysByToken;
use prefixd_server::auth::token_set::TokenSet;
use prefixd_server::auth::{MAX_TOKEN_BYTES, bearer};

/// Tests one input.
pub fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let lines = || text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let other = shift_characters(data);
    match TokenSet::parse(data) {
        Ok(set) => {
            assert!(lines().take(64).all(|token| set.contains(token)));
            assert!(!set.contains(""));
        }
        Err(reason) => {
            assert_eq!(Some(reason), TokenSet::parse(&other).err(), "the message depends on the content of the file")
        }
    }
    // The names of rights and options are in lower case, and must remain valid.
    let keep_lower_case = |(&old, new): (&u8, u8)| if old.is_ascii_lowercase() { old } else { new };
    let other: Vec<u8> = data.iter().zip(other).map(keep_lower_case).collect();
    let reason = KeysByToken::parse(data).err();
    assert_eq!(reason, KeysByToken::parse(&other).err(), "the message depends on the content of the file");
    assert_ne!(reason.map(|error| error.to_string()).as_deref(), Some(""));
    if let Some(token) = bearer(data) {
        assert!(!token.is_empty() && token.len() <= MAX_TOKEN_BYTES && token.trim() == token);
    }
}

/// Replaces each letter and digit by the next one. The file has the same defect then, so a message that quotes nothing
/// is the same.
fn shift_characters(data: &[u8]) -> Vec<u8> {
    let next = |byte: &u8| match byte {
        b'z' => b'a',
        b'Z' => b'A',
        b'9' => b'0',
        byte if byte.is_ascii_alphanumeric() => byte + 1,
        byte => *byte,
    };
    data.iter().map(next).collect()
}
