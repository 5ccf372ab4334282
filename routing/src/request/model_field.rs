//! Finds the model in a query, or in a body that isn't parsed: JSON that is too long or incomplete, or a multipart form.

use memchr::{memchr, memmem};

/// Maximum number of places that are examined.
const MAX_PLACES: usize = 64;
/// Bytes after the field's name in which its value must end.
const WINDOW_BYTES: usize = 1 << 10;

/// The first value of a field `model` that `is_served` accepts. In JSON, the field may be a nested one.
pub(crate) fn find_model(body: &[u8], is_served: impl Fn(&str) -> bool) -> Option<String> {
    let in_json = after_each(body, b"\"model\"").filter_map(json_value);
    // .NET writes the names in a form without quotes.
    let in_form = after_each(body, b"name=\"model\"").chain(after_each(body, b"name=model")).filter_map(form_value);
    in_form.chain(in_json).find(|name| is_served(name))
}

/// The parameter `model` of a query; empty if there is none.
pub(crate) fn model_in_query(query: &str) -> String {
    let mut parameters = form_urlencoded::parse(query.as_bytes());
    parameters.find(|(name, _)| name == "model").map(|(_, model)| model.into_owned()).unwrap_or_default()
}

/// The bytes that follow each occurrence of a text.
fn after_each<'b>(body: &'b [u8], text: &'static [u8]) -> impl Iterator<Item = &'b [u8]> {
    memmem::find_iter(body, text).take(MAX_PLACES).map(move |at| {
        let rest = &body[at + text.len()..];
        &rest[..rest.len().min(WINDOW_BYTES)]
    })
}

fn json_value(after_name: &[u8]) -> Option<String> {
    let value = after_name.trim_ascii_start().strip_prefix(b":")?;
    serde_json::Deserializer::from_slice(value).into_iter().next()?.ok()
}

fn form_value(after_name: &[u8]) -> Option<String> {
    if !matches!(after_name.first(), Some(b'\r' | b';' | b' ')) {
        return None;
    }
    let value = &after_name[memmem::find(after_name, b"\r\n\r\n")? + 4..];
    str::from_utf8(&value[..memchr(b'\r', value)?]).ok().map(str::to_owned)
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
            ("Content-Type: text/plain\r\nContent-Disposition: form-data; name=model\r\n\r\na/b\r\n--x", true),
            ("Content-Disposition: form-data; name=model_hint\r\n\r\na/b\r\n--x", false),
            (r#"{"content": "{\"model\": \"a/b\"}"}"#, false),
            (r#"{"model": "a/b"#, false),
            (r#""model""#, false),
        ] {
            assert_eq!(find_model(body.as_bytes(), |name| name == "a/b").is_some(), is_found, "{body}");
        }
    }
}
