//! Aligned tables and coloured text for the output of commands.

use std::io::{self, IsTerminal};

use crate::shared::printable;

/// Styles are the parameters of ANSI escape sequences.
pub const GREEN: &str = "32";
pub const YELLOW: &str = "33";
pub const RED: &str = "31";
pub const DIM: &str = "2";
pub const BOLD: &str = "1";

pub struct TableCell {
    pub text: String,
    /// The colour on a terminal.
    pub style: Option<&'static str>,
}

impl TableCell {
    pub fn plain(text: impl Into<String>) -> Self {
        Self::new(text.into(), None)
    }

    pub fn new(text: String, style: Option<&'static str>) -> Self {
        Self { text, style }
    }
}

/// Appends rows as a table. Each column is as wide as its widest cell.
pub fn write_table(out: &mut String, rows: &[Vec<TableCell>], colour: bool) {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let mut widths = vec![0; columns];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.text.chars().count().max(*width);
        }
    }

    for row in rows {
        let last = row.iter().rposition(|cell| !cell.text.is_empty()).unwrap_or(0);
        for (at, cell) in row.iter().enumerate().take(last + 1) {
            out.push_str(&colourize(&cell.text, cell.style, colour));
            if at < last {
                let pad = widths[at] - cell.text.chars().count() + 2;
                out.push_str(&" ".repeat(pad));
            }
        }
        out.push('\n');
    }
}

pub fn header_row(names: &[&str]) -> Vec<TableCell> {
    names.iter().map(|name| TableCell::new((*name).to_owned(), Some(BOLD))).collect()
}

pub fn plain_row(texts: &[&str]) -> Vec<TableCell> {
    texts.iter().copied().map(TableCell::plain).collect()
}

/// Returns whether to write colours to standard output.
pub fn use_colour() -> bool {
    io::stdout().is_terminal() && !crate::shared::no_color()
}

/// Colours a text, but only on a terminal. The text's own control characters are replaced.
pub fn colourize(text: &str, style: Option<&str>, colour: bool) -> String {
    let text = printable(text);
    match style {
        Some(style) if colour => format!("\x1b[{style}m{text}\x1b[0m"),
        _ => text,
    }
}
