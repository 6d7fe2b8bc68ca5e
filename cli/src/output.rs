//! Prints the output of commands: fields and tables, as text or as one JSON object.
//!
//! Invariants
//! * Both forms come from the same calls, so they contain the same information.
//! * Output is streamed, so a table of millions of rows needs no memory.
//! * Text output has no control character but line breaks, even if the caller has not escaped a name.
//! * The JSON object is always complete. If the command fails midway, the error becomes the field `error`.

use std::fmt::Write as _;
use std::io::{self, BufWriter, Write};
use std::process::ExitCode;

use clap::Args;
pub(crate) use inspect::text::{escape, printable};
use serde_json::Value;

/// The version of all JSON output. It rises when a field changes its meaning or is removed.
const OUTPUT_VERSION: u32 = 1;
/// Width of the labels of text output.
const LABEL_WIDTH: usize = 18;

/// In which form to print.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Format {
    /// Print the output as one JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

/// A value with an explanation, which only text output shows.
pub(crate) struct Explained<V>(pub(crate) V, pub(crate) String);

/// A value in JSON, with its wording for text output.
pub(crate) struct Worded<V, T>(pub(crate) V, pub(crate) T);

/// A printable value.
pub(crate) trait Show {
    /// The value in JSON output.
    fn value(&self) -> Value;
    /// The value in text output.
    fn text(&self) -> String;
}

impl<V: Clone + Into<Value>> Show for V {
    fn value(&self) -> Value {
        self.clone().into()
    }
    fn text(&self) -> String {
        match self.clone().into() {
            Value::String(text) => text,
            Value::Null => "-".to_owned(),
            Value::Bool(true) => "yes".to_owned(),
            Value::Bool(false) => "no".to_owned(),
            Value::Array(values) => values.iter().map(Show::text).collect::<Vec<_>>().join(" "),
            other => other.to_string(),
        }
    }
}

impl<V: Show> Show for Explained<V> {
    fn value(&self) -> Value {
        self.0.value()
    }
    fn text(&self) -> String {
        format!("{} ({})", self.0.text(), self.1)
    }
}

impl<V: Show, T: AsRef<str>> Show for Worded<V, T> {
    fn value(&self) -> Value {
        self.0.value()
    }
    fn text(&self) -> String {
        self.1.as_ref().to_owned()
    }
}

/// `value` as JSON without a control character. JSON allows DEL and the C1 controls unescaped, but terminals obey them.
pub(crate) fn json_text(value: &Value) -> String {
    let mut text = String::new();
    for char in value.to_string().chars() {
        if char.is_control() {
            text += &format!("\\u{:04x}", u32::from(char));
        } else {
            text.push(char);
        }
    }
    text
}

/// Writes fields, sections and tables to stdout.
pub(crate) struct Printer<W: Write = BufWriter<io::Stdout>> {
    out: W,
    json: bool,
    /// For each open object, section or table: its closing bracket, and whether it has an element yet.
    open: Vec<(char, bool)>,
    /// Keys and widths of the columns of the open table.
    columns: Vec<(&'static str, usize)>,
}

impl Printer {
    /// Starts the output.
    pub(crate) fn new(format: Format) -> Self {
        Self::on(BufWriter::new(io::stdout()), format)
    }
}

impl<W: Write> Printer<W> {
    /// Starts the output on `out`.
    pub(crate) fn on(out: W, format: Format) -> Self {
        Self { out, json: format.json, open: Vec::new(), columns: Vec::new() }
    }

    /// One named value.
    pub(crate) fn field(&mut self, key: &str, value: impl Show) -> io::Result<()> {
        if self.json {
            self.key(key)?;
            return write!(self.out, "{}", json_text(&value.value()));
        }
        let indent = 2 * self.open.len();
        let label = key.replace('_', " ");
        let text = printable(&value.text());
        let space = LABEL_WIDTH.saturating_sub(indent);
        writeln!(self.out, "{:indent$}{label:space$} {text}", "")
    }

    /// A named value, if there is one.
    pub(crate) fn field_if(&mut self, key: &str, value: Option<impl Show>) -> io::Result<()> {
        value.map_or(Ok(()), |value| self.field(key, value))
    }

    /// Starts a group of fields, which lasts until [`Self::end`].
    pub(crate) fn section(&mut self, key: &str) -> io::Result<()> {
        self.start(key, '{', '}')
    }

    /// A section that is called `key` in JSON and starts with the line `headline` in text.
    pub(crate) fn headed_section(&mut self, key: &str, headline: &str) -> io::Result<()> {
        if self.json {
            return self.section(key);
        }
        writeln!(self.out, "{:indent$}{}", "", printable(headline), indent = 2 * self.open.len())?;
        self.open.push(('}', false));
        Ok(())
    }

    /// Whether the output is JSON.
    pub(crate) const fn is_json(&self) -> bool {
        self.json
    }

    /// The name of a field or column: `key` in JSON, `label` in text.
    pub(crate) const fn name(&self, key: &'static str, label: &'static str) -> &'static str {
        if self.json { key } else { label }
    }

    /// Starts a table with these columns (key and minimum width), which lasts until [`Self::end`].
    pub(crate) fn table(&mut self, key: &str, columns: &[(&'static str, usize)]) -> io::Result<()> {
        self.start(key, '[', ']')?;
        self.columns = columns.to_vec();
        if self.json {
            return Ok(());
        }
        let labels: Vec<String> = columns.iter().map(|(key, _)| key.replace('_', " ")).collect();
        self.line(&labels)
    }

    /// One row of the open table.
    pub(crate) fn row(&mut self, cells: &[&dyn Show]) -> io::Result<()> {
        if !self.json {
            let cells: Vec<String> = cells.iter().map(|cell| printable(&cell.text())).collect();
            return self.line(&cells);
        }
        let object: serde_json::Map<String, Value> =
            self.columns.iter().zip(cells).map(|((key, _), cell)| ((*key).to_owned(), cell.value())).collect();
        self.comma()?;
        write!(self.out, "{}", json_text(&Value::Object(object)))
    }

    /// A whole table, whose columns are as wide as their cells.
    pub(crate) fn fitted_table(&mut self, key: &str, keys: &[&'static str], rows: &[Vec<Value>]) -> io::Result<()> {
        if rows.is_empty() && !self.json {
            return self.field(key, "none");
        }
        let fit = |(index, key): (usize, &&'static str)| {
            let widths = rows.iter().filter_map(|row| row.get(index)).map(|cell| cell.text().chars().count());
            (*key, widths.fold(key.len(), usize::max))
        };
        self.table(key, &keys.iter().enumerate().map(fit).collect::<Vec<_>>())?;
        for row in rows {
            self.row(&row.iter().map(|cell| cell as &dyn Show).collect::<Vec<_>>())?;
        }
        self.end()
    }

    /// Ends the innermost section or table.
    pub(crate) fn end(&mut self) -> io::Result<()> {
        match self.open.pop() {
            Some((close, _)) if self.json => write!(self.out, "{close}"),
            _ => Ok(()),
        }
    }

    /// Prints lines: an indented block in text, an array of strings in JSON.
    pub(crate) fn lines(&mut self, key: &str, lines: impl Iterator<Item = String>) -> io::Result<()> {
        self.start(key, '[', ']')?;
        let indent = 2 * self.open.len();
        for line in lines {
            if self.json {
                self.comma()?;
                write!(self.out, "{}", json_text(&Value::String(line)))?;
            } else {
                writeln!(self.out, "{:indent$}{}", "", printable(&line))?;
            }
        }
        self.end()
    }

    /// As [`Self::lines`], but text output omits the key of an empty list.
    pub(crate) fn lines_if_any(&mut self, key: &str, lines: impl IntoIterator<Item = String>) -> io::Result<()> {
        let mut lines = lines.into_iter().peekable();
        if self.json || lines.peek().is_some() { self.lines(key, lines) } else { Ok(()) }
    }

    /// Makes the output so far visible, before a slow step.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// Completes the output of a command that succeeded.
    pub(crate) fn finish(self) -> anyhow::Result<ExitCode> {
        self.complete(Ok(ExitCode::SUCCESS))
    }

    /// Completes the output with the result of the command, which is returned.
    pub(crate) fn complete(mut self, result: anyhow::Result<ExitCode>) -> anyhow::Result<ExitCode> {
        if self.json {
            while self.open.len() > 1 {
                self.end()?;
            }
            if let Err(error) = &result {
                self.field("error", format!("{error:#}"))?;
            }
            if self.open.is_empty() {
                self.begin_object()?;
            }
            self.end()?;
            writeln!(self.out)?;
        }
        self.out.flush()?;
        result
    }

    /// Opens the outermost object, whose first field is the output version.
    fn begin_object(&mut self) -> io::Result<()> {
        write!(self.out, "{{\"output_version\":{OUTPUT_VERSION}")?;
        self.open.push(('}', true));
        Ok(())
    }

    fn key(&mut self, key: &str) -> io::Result<()> {
        if self.open.is_empty() {
            self.begin_object()?;
        }
        self.comma()?;
        write!(self.out, "{}:", json_text(&Value::from(key)))
    }

    fn comma(&mut self) -> io::Result<()> {
        let filled = self.open.last_mut().is_some_and(|(_, filled)| std::mem::replace(filled, true));
        if filled { write!(self.out, ",") } else { Ok(()) }
    }

    fn start(&mut self, key: &str, open: char, close: char) -> io::Result<()> {
        if self.json {
            self.key(key)?;
            write!(self.out, "{open}")?;
        } else {
            let indent = 2 * self.open.len();
            writeln!(self.out, "{:indent$}{}:", "", key.replace('_', " "))?;
        }
        self.open.push((close, false));
        Ok(())
    }

    /// A row of text. The last column is not padded, and never cut.
    fn line(&mut self, cells: &[String]) -> io::Result<()> {
        let mut line = " ".repeat(2 * self.open.len().saturating_sub(1));
        for (index, (cell, (_, width))) in cells.iter().zip(&self.columns).enumerate() {
            let last = index + 1 == cells.len();
            // Writing into a string cannot fail.
            let _ = if last { write!(line, "  {cell}") } else { write!(line, "  {cell:<width$}") };
        }
        writeln!(self.out, "{}", line.trim_end())
    }
}

/// Formats `bytes` with a binary unit, such as `1.5 KiB`.
pub(crate) fn human_bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["bytes", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let mut unit = 0;
    while unit + 1 < UNITS.len() && bytes >> (10 * (unit + 1)) != 0 {
        unit += 1;
    }
    let name = UNITS.get(unit).copied().unwrap_or_default();
    let whole = bytes >> (10 * unit);
    let tenth = if unit == 0 { 0 } else { ((bytes >> (10 * (unit - 1))) & 1023) * 10 / 1024 };
    if tenth == 0 || whole >= 100 { format!("{whole} {name}") } else { format!("{whole}.{tenth} {name}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(
        json: bool,
        print: impl FnOnce(&mut Printer<&mut Vec<u8>>) -> io::Result<()>,
        error: Option<&str>,
    ) -> String {
        let mut out = Vec::new();
        let mut printer = Printer::on(&mut out, Format { json });
        print(&mut printer).unwrap();
        let result = error.map_or(Ok(ExitCode::SUCCESS), |error| Err(anyhow::anyhow!(error.to_owned())));
        assert_eq!(printer.complete(result).is_err(), error.is_some());
        String::from_utf8(out).unwrap()
    }

    fn sample(printer: &mut Printer<&mut Vec<u8>>) -> io::Result<()> {
        printer.field("block_size", Explained(4096, "4 KiB".to_owned()))?;
        printer.section("root")?;
        printer.field("address", 7_u64)?;
        printer.end()?;
        printer.table("rows", &[("name", 6), ("count", 3)])?;
        printer.row(&[&"a", &1])?;
        printer.row(&[&"b\"", &2])
    }

    #[test]
    fn json_is_complete_even_after_an_error_in_a_table() {
        let text = printed(true, sample, Some("block 9: broken"));
        let value: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(value["output_version"], 1);
        assert_eq!(value["rows"][1]["name"], "b\"");
        assert_eq!(value["root"]["address"], 7);
        assert_eq!(value["error"], "block 9: broken");
        let nothing: Value = serde_json::from_str(&printed(true, |_| Ok(()), Some("no"))).unwrap();
        assert_eq!(nothing["error"], "no");
    }

    #[test]
    fn text_is_aligned() {
        let text = printed(false, sample, None);
        let wanted = "block size         4096 (4 KiB)\nroot:\n  address          7\nrows:\n  name    count\n  a       1\n  b\"      2\n";
        assert_eq!(text, wanted);
    }

    #[test]
    fn amounts_are_readable() {
        let cases = [(0, "0 bytes"), (1023, "1023 bytes"), (1024, "1 KiB"), (1536, "1.5 KiB"), (10 << 40, "10 TiB")];
        for (bytes, text) in cases {
            assert_eq!(human_bytes(bytes), text);
        }
        assert_eq!(human_bytes(u64::MAX), "15.9 EiB");
    }
}
