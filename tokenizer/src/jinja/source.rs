//! Rewrites the source of a Jinja2 template, so that minijinja renders it as `transformers` would.

/// Converts the source of a template:
///
/// - All line endings become `\n`.
/// - The tag `generation`, which only marks text for training, becomes `if true`.
/// - A newline after the tag `raw` is doubled, because minijinja's `trim_blocks` removes it and Jinja2's doesn't.
pub(crate) fn to_minijinja(source: &str) -> String {
    let source = source.replace("\r\n", "\n").replace('\r', "\n");
    let mut converted = String::with_capacity(source.len());
    let mut rest = source.as_str();
    while let Some((before, tag, after)) = next_tag(rest) {
        converted.push_str(before);
        match tag.trim_matches(['{', '%', '-', '+', '}']).trim() {
            "generation" => converted.push_str(&tag.replace("generation", "if true")),
            "endgeneration" => converted.push_str(&tag.replace("endgeneration", "endif")),
            "raw" if after.starts_with('\n') => converted.extend([tag, "\n"]),
            _ => converted.push_str(tag),
        }
        rest = after;
    }
    converted + rest
}

/// Splits a source into the text before its first tag, the tag, and the rest.
fn next_tag(source: &str) -> Option<(&str, &str, &str)> {
    let (before, tag) = source.split_at(source.find("{%")?);
    let (tag, after) = tag.split_at(tag.find("%}")? + "%}".len());
    Some((before, tag, after))
}
