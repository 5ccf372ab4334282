//! Replaces objects in a JSON response or in the events of a stream, and leaves all other bytes as they are.
//!
//! The editor scans the streaming body, and buffers only the object that it replaces.

use crate::response::scanner::Scanner;
use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt, stream};
use serde_json::Value;

/// The fields in which events of the Responses API and of the Messages API have the response.
const WRAPPERS: [&[u8]; 2] = [b"response", b"message"];
/// Size of the largest object that is edited. A larger one becomes `null`.
const MAX_OBJECT_BYTES: usize = 16 << 10;

/// Calls `change` with the name and the value of each field of a response that has one of the names and is an object.
pub(super) fn edit(
    mut response: Response,
    names: &'static [&'static str],
    change: impl Fn(&str, &mut Value) + Send + 'static,
) -> Response {
    response.headers_mut().remove(CONTENT_LENGTH);
    let editor = Editor { names, change, scanner: Scanner::default(), is_in_wrapper: false, object: None };
    response.map(|body| {
        let pieces = stream::try_unfold((body.into_data_stream(), editor), |(mut pieces, mut editor)| async {
            while let Some(piece) = pieces.next().await {
                let edited = editor.push(&piece?);
                if !edited.is_empty() {
                    return Ok(Some((edited, (pieces, editor))));
                }
            }
            if editor.object.is_some() { Err(axum::Error::new("the body ends within an object")) } else { Ok(None) }
        });
        Body::from_stream(pieces)
    })
}

struct Editor<F> {
    names: &'static [&'static str],
    change: F,
    scanner: Scanner,
    /// True if the latest value of the outermost object is one of [`WRAPPERS`].
    is_in_wrapper: bool,
    object: Option<Object>,
}

/// An object that is being collected.
struct Object {
    name: &'static str,
    depth: usize,
    bytes: Vec<u8>,
}

impl<F: Fn(&str, &mut Value)> Editor<F> {
    fn push(&mut self, piece: &[u8]) -> Bytes {
        let mut output = Vec::with_capacity(piece.len());
        for &byte in piece {
            if self.scanner.read(byte) && self.object.is_none() {
                self.open(byte == b'{');
            }
            match &mut self.object {
                None => output.push(byte),
                Some(object) if object.bytes.len() < MAX_OBJECT_BYTES => object.bytes.push(byte),
                Some(_) => {}
            }
            if let Some(object) = self.object.take_if(|object| self.scanner.depth < object.depth) {
                let mut value = serde_json::from_slice(&object.bytes).unwrap_or(Value::Null);
                (self.change)(object.name, &mut value);
                output.extend_from_slice(value.to_string().as_bytes());
            }
        }
        output.into()
    }

    /// Handles the beginning of an object or an array. The latest string is its name.
    fn open(&mut self, is_object: bool) {
        let Scanner { depth, ref text, .. } = self.scanner;
        if depth == 2 {
            self.is_in_wrapper = is_object && WRAPPERS.contains(&text.as_slice());
        }
        let is_field_of_response = depth == 2 || depth == 3 && self.is_in_wrapper;
        if is_object
            && is_field_of_response
            && let Some(name) = self.names.iter().find(|name| name.as_bytes() == text)
        {
            self.object = Some(Object { name, depth, bytes: Vec::new() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn edited(body: &str, piece_bytes: usize) -> Result<Bytes, axum::Error> {
        let pieces: Vec<_> = body.as_bytes().chunks(piece_bytes).map(Bytes::copy_from_slice).collect();
        let body = Body::from_stream(stream::iter(pieces).map(Ok::<_, axum::Error>));
        let response = edit(Response::new(body), &["usage"], |_, usage| usage["n"] = "new".into());
        axum::body::to_bytes(response.into_body(), usize::MAX).await
    }

    #[tokio::test]
    async fn changes_only_fields_of_the_response_wherever_pieces_end() {
        let body = r#": a "comment
            data: {"text": "\"usage\": {\\", "usage": null, "input": {"usage": {"n": 1.50}}}
            data: {"choices": [{"message": {"usage": {"n": 2}}}], "usage" : {"n":"old","x":{"y":"}"}}}
            data: {"response": {"metadata": {"usage": {"n": 3}}, "usage": {"n":"old"}}}
            data: [DONE]"#;
        for piece_bytes in 1..=body.len() {
            assert_eq!(edited(body, piece_bytes).await.unwrap(), body.replace("old", "new"));
        }
        assert!(edited(r#"{"usage": {"n""#, 1).await.is_err());
    }

    #[tokio::test]
    async fn an_escaped_quote_does_not_end_a_string() {
        let body = r#"{"text": "\"", "usage": {"n":"old"}}"#;
        assert_eq!(edited(body, 1).await.unwrap(), body.replace("old", "new"));
    }

    #[tokio::test]
    async fn an_oversized_object_is_not_buffered() {
        let body = format!(r#"{{"usage": {{"text": "{}"}}}}"#, "a".repeat(MAX_OBJECT_BYTES));
        assert_eq!(edited(&body, 100).await.unwrap(), r#"{"usage": {"n":"new"}}"#);
    }
}
