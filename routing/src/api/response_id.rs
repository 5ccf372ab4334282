//! Finds the id under which an engine stores a response.

use memchr::memmem;

/// Bytes at the beginning of a response in which its id is looked for.
const ID_WINDOW_BYTES: usize = 512;

/// Id of a response of the Responses API, which comes first in its JSON and in its first event.
pub(super) fn response_id(body: &[u8]) -> Option<&str> {
    let head = &body[..body.len().min(ID_WINDOW_BYTES)];
    let mut texts = head[memmem::find(head, b"\"id\"")?..].split(|byte| *byte == b'"');
    std::str::from_utf8(texts.nth(3)?).ok().filter(|id| id.starts_with("resp_") && texts.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_id_of_a_stored_response() {
        for (body, id) in [
            (r#"{"id":"resp_1","object":"response"}"#, Some("resp_1")),
            ("event: response.created\ndata: {\"response\": {\"id\": \"resp_2\",", Some("resp_2")),
            (r#"{"id":"chatcmpl-1","content":"resp_3"}"#, None),
            (r#"{"id":"resp_"#, None),
        ] {
            assert_eq!(response_id(body.as_bytes()), id, "{body}");
        }
    }
}
