//! Formats tables as text.

pub use prefixd_net::escape::one_line as escape;
use std::fmt::Write;
use std::io::{self, IsTerminal};

/// Width of output that doesn't go to a terminal, in characters.
const DEFAULT_WIDTH: usize = 80;
/// Number of columns that a table keeps even if they don't fit.
const MIN_COLUMNS: usize = 2;
const SEPARATOR: &str = "  ";

/// Returns the width of standard output in characters.
pub fn output_width() -> usize {
    if io::stdout().is_terminal()
        && let Ok((width @ 1.., _)) = ratatui::crossterm::terminal::size()
    {
        return width.into();
    }
    DEFAULT_WIDTH
}

/// Formats rows, of which the first is the header. The first column is aligned left, the others right.
pub fn render<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> String {
    render_within(rows, usize::MAX)
}

/// Like [`render`], but omits the last columns if a line would exceed `max_width` characters. Never shortens a cell.
pub fn render_within<const COLUMNS: usize>(rows: &[[String; COLUMNS]], max_width: usize) -> String {
    let rows: Vec<[String; COLUMNS]> = rows.iter().map(|row| row.each_ref().map(|cell| escape(cell))).collect();
    let mut widths = [0; COLUMNS];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut shown = COLUMNS;
    while shown > MIN_COLUMNS && widths[..shown].iter().sum::<usize>() + (shown - 1) * SEPARATOR.len() > max_width {
        shown -= 1;
    }
    let mut text = String::new();
    for row in &rows {
        let start = text.len();
        for (column, (cell, width)) in row[..shown].iter().zip(widths).enumerate() {
            // Writing to a string can't fail.
            _ = if column == 0 { write!(text, "{cell:<width$}") } else { write!(text, "{SEPARATOR}{cell:>width$}") };
        }
        text.truncate(start + text[start..].trim_end().len());
        text.push('\n');
    }
    text
}

/// The text of a value, or a dash if it is unknown.
pub fn known(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats a line that has its name in a column of fixed width.
pub fn line(name: &str, text: &str) -> String {
    format!("{name:<13}{}\n", escape(text))
}

/// Formats `part` as a percentage of `whole`, or as a dash if `whole` is 0.
pub fn share(part: u64, whole: u64) -> String {
    known((whole > 0).then(|| percent(part as f32 / whole as f32)))
}

/// Formats a number from 0 to 1 as a percentage.
pub fn percent(fraction: f32) -> String {
    format!("{:.0}%", fraction * 100.0)
}

#[cfg(test)]
mod tests {
    use super::{escape, render};

    #[test]
    fn escapes_control_characters() {
        let rows = [["r\n1", "x"], ["é\u{1b}[2J", "y"]].map(|row| row.map(str::to_owned));
        assert_eq!(render(&rows), "r\\n1        x\né\\u{1b}[2J  y\n");
        assert_eq!(escape("plain é"), "plain é");
    }

    #[test]
    fn aligns_columns() {
        let rows = [["a", "bb"], ["ccc", "d"]].map(|row| row.map(str::to_owned));
        assert_eq!(render(&rows), "a    bb\nccc   d\n");
        assert_eq!(render::<2>(&[]), "");
    }
}
