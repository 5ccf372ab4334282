//! Formats tables as text.

pub use prefixd_net::escape::one_line as escape;

/// Formats rows, of which the first is the header. The first column is aligned left, the others right.
pub fn render<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> String {
    let rows: Vec<[String; COLUMNS]> = rows.iter().map(|row| row.each_ref().map(|cell| escape(cell))).collect();
    let mut widths = [0; COLUMNS];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut text = String::new();
    for row in &rows {
        let cells: Vec<String> = row
            .iter()
            .zip(widths)
            .enumerate()
            .map(|(i, (cell, width))| if i == 0 { format!("{cell:<width$}") } else { format!("{cell:>width$}") })
            .collect();
        text.push_str(cells.join("  ").trim_end());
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
