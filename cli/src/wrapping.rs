//! Breaks text between words, for a terminal.

use ratatui::text::Span;

/// The number of columns that `text` takes.
pub(crate) fn width(text: &str) -> usize {
    Span::raw(text).width()
}

/// Adds `text` as lines of at most `columns`, unless a word is longer. Those after the first start with `indent`.
pub(crate) fn fill(lines: &mut Vec<String>, text: String, indent: &str, columns: usize) {
    let mut line = String::new();
    for word in text.split_inclusive(' ') {
        if width(&line) + width(word.trim_end()) > columns && line.len() > indent.len() {
            lines.push(std::mem::replace(&mut line, indent.to_owned()).trim_end().to_owned());
        }
        line.push_str(word);
    }
    lines.push(line);
}
