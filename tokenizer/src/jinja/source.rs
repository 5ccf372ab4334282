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
    while let Some(Split { before, tag, after }) = split_at_tag(rest) {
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

/// A source around its first `{% ... %}` tag.
struct Split<'a> {
    before: &'a str,
    tag: &'a str,
    after: &'a str,
}

fn split_at_tag(source: &str) -> Option<Split<'_>> {
    let (before, tag) = source.split_at(source.find("{%")?);
    let (tag, after) = tag.split_at(tag.find("%}")? + "%}".len());
    Some(Split { before, tag, after })
}
