//! Finds three things in the JSON body of a request without parsing it: its model, the start of its conversation, and its
//! pictures.

use memchr::{memchr, memchr2, memmem};
use prefixd_api::MAX_ID_BYTES;
use std::borrow::Cow;

/// Least size of a string that is taken for a picture, and the bytes that a shortened picture keeps at each end.
const MIN_PICTURE_BYTES: usize = 16 << 10;
const KEPT_BYTES: usize = 128;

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

/// Shortens the last pictures of a body until it has at most `max_bytes`, or none is left. The beginning stays equal to
/// that of the conversation's earlier turns.
pub(crate) fn shortened(body: &[u8], max_bytes: usize) -> Vec<u8> {
    let mut size = body.len();
    let mut parts = Vec::new();
    for part in body.rsplit(|byte| *byte == b'"') {
        let mut part = Cow::from(part);
        if size > max_bytes && is_picture(&part) {
            // Neither cut may be within an escape sequence.
            let head = part[..KEPT_BYTES].iter().take_while(|byte| **byte != b'\\');
            let tail = part[part.len() - KEPT_BYTES..].iter().skip_while(|byte| **byte == b'\\');
            let ends: Vec<u8> = head.chain(tail).copied().collect();
            size -= part.len() - ends.len();
            part = ends.into();
        }
        parts.push(part);
    }
    parts.reverse();
    parts.join(&b'"')
}

/// True if the bytes between two quotes look like base64, after a prefix such as `data:image/png;base64,`.
fn is_picture(part: &[u8]) -> bool {
    part.len() >= MIN_PICTURE_BYTES && part.is_ascii() && memchr2(b' ', b',', &part[KEPT_BYTES..]).is_none()
}

/// Returns the field `model` of a multipart form; empty if there is none.
pub(crate) fn model_of_form(body: &[u8]) -> &str {
    let names: [&[u8]; 2] = [b"; name=\"model\"\r\n", b"; name=model\r\n"];
    let Some(start) = names.iter().find_map(|name| memchr::memmem::find(body, name)) else { return "" };
    // Further headers of the field may follow.
    let Some(head_length) = memchr::memmem::find(&body[start..], b"\r\n\r\n") else { return "" };
    let rest = &body[start + head_length + 4..];
    let length = rest.iter().take(prefixd_api::MAX_ID_BYTES).position(|byte| *byte == b'\r').unwrap_or(0);
    str::from_utf8(&rest[..length]).unwrap_or_default()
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
