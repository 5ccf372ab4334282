//! Finds two things in the JSON body of a request without parsing it: its model, and the start of its conversation.

use memchr::{memchr, memmem};
use prefixd_api::MAX_ID_BYTES;

/// Returns the value of the top-level key `model` as it is written; empty if there is none.
pub(crate) fn model(body: &[u8]) -> &[u8] {
    let mut rest = body;
    let mut depth = 0_isize;
    let mut follows_model = false;
    while let Some((byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            b',' => follows_model = false,
            b'"' => {
                let Some(length) = string_length(rest) else { break };
                let text = &rest[..length];
                if follows_model && length <= MAX_ID_BYTES {
                    return text;
                }
                follows_model = depth == 1 && text == b"model";
                rest = &rest[length + 1..];
            }
            _ => {}
        }
    }
    &[]
}

/// Returns the position of the first quote that isn't escaped.
fn string_length(text: &[u8]) -> Option<usize> {
    memchr::memchr_iter(b'"', text).find(|quote| {
        let backslashes = text[..*quote].iter().rev().take_while(|byte| **byte == b'\\').count();
        backslashes % 2 == 0
    })
}

/// Returns the body up to the end of the first user message, which all turns of a conversation have in common.
pub(crate) fn conversation_start(body: &[u8]) -> Option<&[u8]> {
    let role = memmem::find(body, br#""user""#)?;
    let length = memchr(b'}', &body[role..])?;
    Some(&body[..role + length])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_the_top_level_model() {
        for (body, expected) in [
            (r#"{"model" : "a"}"#, "a"),
            (r#"{"metadata":{"model":"b"},"model":"a"}"#, "a"),
            (r#"{"prompt":"{\"model\":\"b\\","model":"a"}"#, "a"),
            (r#"{"prompt":"model","model":"a"}"#, "a"),
            (r#"{"model":null,"prompt":"b"}"#, ""),
            (r#"]]{"model":"a"#, ""),
            ("", ""),
        ] {
            assert_eq!(model(body.as_bytes()), expected.as_bytes(), "{body}");
        }
    }
}
