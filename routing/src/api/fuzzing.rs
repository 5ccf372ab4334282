//! Gives fuzz targets access to the private readers of engines' responses.

use crate::request::prompt::Api;
use crate::response::{Form, Reader};
use prefixd_kinds::rendered::Rendered;

/// Reads a body in pieces of `piece_bytes`, as a response of each API and form.
pub fn read_response(body: &[u8], piece_bytes: usize) {
    for api in [Api::Chat, Api::Completions, Api::Responses, Api::Messages, Api::Unknown] {
        for form in [Form::Whole, Form::Events] {
            let mut reader = Reader::new(api, form);
            for piece in body.chunks(piece_bytes.max(1)) {
                reader.read(piece);
                reader.take_id();
            }
            reader.finish();
        }
    }
}

/// Reads a response of `/render`, and returns the number of its media; `None` if it is refused.
pub fn rendered_media(body: &[u8]) -> Option<usize> {
    let rendered: Rendered = serde_json::from_slice(body).ok()?;
    let (_, media) = rendered.into_parts()?;
    Some(media.len())
}
