//! Finds the model in a body that isn't parsed: JSON that is too long or incomplete, or a multipart form.

use memchr::{memchr2, memmem};

/// Maximum number of places that are examined.
const MAX_PLACES: usize = 64;
/// Bytes after the field's name in which its value must end.
const WINDOW_BYTES: usize = 1 << 10;

/// The first value of a field `model` that `is_served` accepts. In JSON, the field may be a nested one.
pub(crate) fn find_model(body: &[u8], is_served: impl Fn(&str) -> bool) -> Option<String> {
    const NAME: &[u8] = b"\"model\"";
    let value = |at: usize| {
        let rest = &body[at + NAME.len()..];
        let rest = &rest[..rest.len().min(WINDOW_BYTES)];
        let value = match body[..at].ends_with(b"name=") {
            true => &rest[memmem::find(rest, b"\r\n\r\n")? + 4..],
            false => rest.trim_ascii_start().strip_prefix(b":")?.trim_ascii_start().strip_prefix(b"\"")?,
        };
        Some(str::from_utf8(&value[..memchr2(b'"', b'\r', value)?]).ok()?.replace("\\/", "/"))
    };
    memmem::find_iter(body, NAME).take(MAX_PLACES).filter_map(value).find(|name| is_served(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_a_served_model_in_json_and_in_forms() {
        for (body, is_found) in [
            (r#"{"messages": [{"input": {"model": "car"}}], "model" : "a/b", "#, true),
            (r#"{"model":"a\/b"}"#, true),
            (
                "--x\r\nContent-Disposition: form-data; name=\"model\"\r\nContent-Type: text/plain\r\n\r\na/b\r\n--x",
                true,
            ),
            (r#"{"content": "{\"model\": \"a/b\"}"}"#, false),
            (r#"{"model": "a/b"#, false),
            (r#""model""#, false),
        ] {
            assert_eq!(find_model(body.as_bytes(), |name| name == "a/b").is_some(), is_found, "{body}");
        }
    }
}
