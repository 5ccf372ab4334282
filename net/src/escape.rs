//! Escapes text that may contain names from callers, so that a name can't forge a line, control a terminal or extend a
//! command.

/// Returns the text as one line, with escape sequences for all characters that break or reorder lines.
pub fn one_line(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        // Unicode's separators of lines and paragraphs, and its controls for the direction of text.
        let is_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if character.is_control() || is_layout {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Returns a value as one word of a shell command.
pub fn shell_word(value: impl ToString) -> String {
    // Quoting fails only for a NUL, which this allows.
    shlex::Quoter::new().allow_nul(true).quote(&value.to_string()).unwrap_or_default().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_one_word() {
        assert_eq!(shell_word("http://gpu-1:8000"), "http://gpu-1:8000");
        for name in ["R&D team; date", "it's $(date)", ""] {
            assert_eq!(shlex::split(&shell_word(name)).unwrap(), [name]);
        }
    }

    #[test]
    fn escapes_what_breaks_or_reorders_a_line() {
        assert_eq!(one_line("a\nb\r\u{1b}[2J\u{9b}\u{2028}\u{202e}"), r"a\nb\r\u{1b}[2J\u{9b}\u{2028}\u{202e}");
        assert_eq!(one_line("plain \"é\" ▲"), "plain \"é\" ▲");
    }
}
