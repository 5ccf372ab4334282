//! Writes to standard output. Errors are ignored, because `println!` would panic when the reader has gone away (as in
//! `prefixd lookup | head -1`). Control characters are escaped, because the text may contain ids from clients.

use prefixd_net::log_writer::STDOUT;
use std::borrow::Cow;
use std::io::Write;

/// Writes text, with control characters other than newlines escaped.
pub fn text(text: &str) {
    let mut stdout = std::io::stdout().lock();
    let _ = stdout.write_all(escape(text).as_bytes()).and_then(|()| stdout.flush());
}

/// Writes a line, with control characters other than newlines escaped.
pub fn line(line: &str) {
    text(&format!("{line}\n"));
}

/// Like [`text`], but never blocks, even if nobody reads the output.
pub fn queued(text: &str) {
    STDOUT.send(escape(text).as_bytes());
}

/// Formats a value as indented JSON.
pub fn pretty_json(value: &serde_json::Value) -> String {
    // Can't fail: all map keys are strings.
    serde_json::to_string_pretty(value).unwrap_or_default()
}

fn escape(text: &str) -> Cow<'_, str> {
    let is_control = |c: char| c.is_control() && c != '\n';
    if !text.contains(is_control) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if is_control(c) { escaped.extend(c.escape_unicode()) } else { escaped.push(c) }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::escape;

    #[test]
    fn escapes_control_characters() {
        assert_eq!(escape("a\u{1b}[2Jb\u{9b}\r\tc\n"), "a\\u{1b}[2Jb\\u{9b}\\u{d}\\u{9}c\n");
        assert_eq!(escape("ü ▲\n"), "ü ▲\n");
    }
}
