//! Reads any bytes as an engine's response to a client, and as its response to a request for tokens.

use prefixd_routing::api::fuzzing::{read_response, rendered_media};

/// Tests one input: a body.
pub fn run(data: &[u8]) {
    read_response(data, data.len());
    read_response(data, data.len() / 7);
    assert!(rendered_media(data).is_none_or(|media| media <= 1_024));
}
