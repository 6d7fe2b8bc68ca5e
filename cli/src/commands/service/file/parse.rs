//! Reads the definitions in a TOML file. Each error names its line.

use std::collections::BTreeMap;
use std::ops::Range;

use service::catalog::{CATALOG_MAX_BYTES, SERVICES_MAX};
use service::definition::Program;
use service::options::Spec;
use support::units::duration::parse_ms;
use toml_edit::{Document, Item, TableLike, Value};

use crate::commands::service::settings::{blank, parse_variable};
use crate::output::escape;

/// The largest file.
pub(crate) const BYTES_MAX: usize = 256 << 10;
/// The largest encoded size of all services in a file.
const DEFINITIONS_BYTES_MAX: usize = CATALOG_MAX_BYTES + (8 << 10);
const KEYS: &str = "unit, command, user, env, nodes, address, after, no-failback, failback-delay, check, \
                    check-interval, start-timeout, stop-timeout and enabled";

/// One service of a file.
#[derive(Debug)]
pub(crate) struct ServiceEntry {
    pub(crate) spec: Spec,
    pub(crate) enabled: Option<bool>,
    /// The line of its table.
    line: usize,
    /// The line of each key, by the name of its option.
    lines: BTreeMap<String, usize>,
}

impl ServiceEntry {
    pub(crate) fn line_of(&self, option: &str) -> usize {
        self.lines.get(option).copied().unwrap_or(self.line)
    }
}

/// The services of a file, in its order.
pub(crate) fn parse(bytes: &[u8]) -> Result<Vec<ServiceEntry>, String> {
    if bytes.len() > BYTES_MAX {
        return Err(format!("the file exceeds {} KiB", BYTES_MAX >> 10));
    }
    let text = decode(bytes)?;
    let source = Source(&text);
    let document = Document::parse(text.as_str()).map_err(|error| source.syntax_error(&error))?;
    let mut entries = Vec::new();
    for (line, key, item) in source.keys(document.as_table()) {
        let is_known = matches!(key.to_lowercase().as_str(), "service" | "services");
        let services = item.as_table_like().filter(|_| is_known);
        let services =
            services.ok_or_else(|| format!("line {line}: expected a table [service.NAME], not '{}'", shown(key)))?;
        for (line, name, item) in source.keys(services) {
            if entries.len() == SERVICES_MAX {
                return Err(format!("line {line}: a volume can have at most {SERVICES_MAX} services"));
            }
            let table = item.as_table_like().ok_or_else(|| format!("line {line}: expected a table [service.NAME]"))?;
            entries.push(source.service(line, name, table)?);
        }
    }
    let size = |entry: &ServiceEntry| serde_json::to_vec(&entry.spec).map_or(0, |bytes| bytes.len());
    if entries.iter().map(size).sum::<usize>() > DEFINITIONS_BYTES_MAX {
        return Err("all definitions together are too long; move long commands into scripts".to_owned());
    }
    Ok(entries)
}

/// Accepts UTF-8 and UTF-16 with any line ending.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let (units, odd) = rest.as_chunks();
        let text = char::decode_utf16(units.iter().copied().map(unit)).collect::<Result<String, _>>().ok();
        text.filter(|_| odd.is_empty()).ok_or("the file is not valid UTF-16; save it as UTF-8")
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8(rest.to_vec()).map_err(|error| {
            let lines = rest.get(..error.utf8_error().valid_up_to()).unwrap_or_default().split(|byte| *byte == b'\n');
            format!("line {}: the text is not UTF-8; save the file as UTF-8", lines.count())
        })?,
    };
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// The start of a user's text, without control characters.
fn shown(text: &str) -> String {
    escape(text.chars().take(64).collect::<String>().as_bytes())
}

#[derive(Clone, Copy)]
struct Source<'a>(&'a str);

impl<'a> Source<'a> {
    fn line(self, span: Option<Range<usize>>) -> usize {
        span.and_then(|span| self.0.get(..span.start)).unwrap_or_default().matches('\n').count() + 1
    }

    fn syntax_error(self, error: &toml_edit::TomlError) -> String {
        let line = self.line(error.span());
        let text = self.0.lines().nth(line - 1).unwrap_or_default();
        let hint = if text.contains(['“', '”', '‘', '’', '„', '\u{a0}']) {
            "; the line has typographic quotes or a no-break space"
        } else if text.trim_start().starts_with("```") {
            "; remove the Markdown fence"
        } else if text.contains('=') && !text.contains(['"', '\'']) && !error.message().contains("duplicate") {
            "; put text in double quotes"
        } else {
            ""
        };
        format!("line {line}: {}{hint}", escape(error.message().trim().replace('\n', "; ").as_bytes()))
    }

    /// The line, the name and the content of each key.
    fn keys(self, table: &'a dyn TableLike) -> impl Iterator<Item = (usize, &'a str, &'a Item)> {
        table.iter().map(move |(name, item)| (self.line(table.key(name).and_then(toml_edit::Key::span)), name, item))
    }

    fn service(self, line: usize, name: &str, table: &'a dyn TableLike) -> Result<ServiceEntry, String> {
        let mut entry = ServiceEntry { spec: blank(name), enabled: None, line, lines: BTreeMap::new() };
        // With a valid program in place, each violation shows at the key that causes it.
        entry.spec.definition.program = Program::Command(vec!["-".to_owned()]);
        entry.spec.validate().map_err(|error| format!("line {line}: {error}"))?;
        for (line, key, item) in self.keys(table) {
            let option = match key.to_lowercase().replace('_', "-").as_str() {
                "node" => "nodes".to_owned(),
                "addresses" => "address".to_owned(),
                "environment" => "env".to_owned(),
                other => other.to_owned(),
            };
            let rival = match option.as_str() {
                "unit" => "command",
                "command" => "unit",
                "failback" => "no-failback",
                "no-failback" => "failback",
                same => same,
            };
            if let Some(other) = entry.lines.get(rival).or(entry.lines.get(&option)) {
                return Err(format!("line {line}: '{}' conflicts with line {other}", shown(key)));
            }
            match self.set(&mut entry, &option, item) {
                Ok(true) => entry.spec.validate().map_err(|error| format!("line {line}: {error}"))?,
                Ok(false) if item.is_table() => {
                    let name = format!("{name}.{}", shown(key));
                    return Err(format!("line {line}: a name with a dot needs quotes: [service.\"{name}\"]"));
                }
                Ok(false) => return Err(format!("line {line}: unknown key '{}'; the keys are {KEYS}", shown(key))),
                Err(error) => return Err(format!("line {line}: {option}: {error}")),
            }
            entry.lines.insert(option, line);
        }
        if !entry.lines.contains_key("unit") && !entry.lines.contains_key("command") {
            return Err(format!("line {line}: service {name} needs the key 'unit' or 'command'"));
        }
        Ok(entry)
    }

    /// Returns whether the option exists.
    fn set(self, entry: &mut ServiceEntry, option: &str, item: &'a Item) -> Result<bool, String> {
        let Spec { definition, options, .. } = &mut entry.spec;
        let text = || self.text(item.as_value());
        let millis = || text().and_then(|text| parse_ms(&text)).map(Some);
        let flag = || match text()?.trim().to_lowercase().as_str() {
            "true" | "yes" | "on" | "1" => Ok(true),
            "false" | "no" | "off" | "0" => Ok(false),
            _ => Err("expected true or false".to_owned()),
        };
        match option {
            "unit" => definition.program = Program::Unit(text()?.trim().to_owned()),
            "command" if item.is_array() => definition.program = Program::Command(self.texts(item)?),
            "command" => definition.program = Program::Command(split_command(&text()?)?),
            "user" => options.user = Some(text()?.trim().to_owned()),
            "env" => options.env = self.variables(item)?,
            "nodes" => definition.nodes = self.names(item)?,
            "address" => {
                let addresses = self.names(item)?.iter().map(|address| address.parse()).collect::<Result<_, _>>();
                definition.addresses = addresses.map_err(|error| format!("{error}"))?;
            }
            "after" => options.after = self.names(item)?,
            "no-failback" => definition.failback = !flag()?,
            "failback" => definition.failback = flag()?,
            "failback-delay" => options.failback_delay_ms = millis()?,
            "check" => definition.check = Some(text()?),
            "check-interval" => options.check_interval_ms = millis()?,
            "start-timeout" => options.start_timeout_ms = millis()?,
            "stop-timeout" => options.stop_timeout_ms = millis()?,
            "enabled" => entry.enabled = Some(flag()?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// A string, or another single value as it was typed: `1.10` must not become `1.1`.
    fn text(self, value: Option<&Value>) -> Result<String, String> {
        let text = value.and_then(|value| match value {
            Value::String(text) => Some(text.value().as_str()),
            Value::Array(_) | Value::InlineTable(_) => None,
            _ => self.0.get(value.span()?),
        });
        text.map(str::to_owned).ok_or_else(|| "expected a single value".to_owned())
    }

    fn texts(self, item: &Item) -> Result<Vec<String>, String> {
        match item.as_array() {
            Some(array) => array.iter().map(|value| self.text(Some(value))).collect(),
            None => Ok(vec![self.text(item.as_value())?]),
        }
    }

    /// An array, or text with commas as on the command line.
    fn names(self, item: &Item) -> Result<Vec<String>, String> {
        let texts = self.texts(item)?;
        let names = texts.iter().flat_map(|text| text.split([',', ' ', '\t', '\n'])).filter(|name| !name.is_empty());
        Ok(names.map(str::to_owned).collect())
    }

    /// A table, or `NAME=VALUE` as on the command line.
    fn variables(self, item: &Item) -> Result<BTreeMap<String, String>, String> {
        match item.as_table_like() {
            Some(table) => {
                table.iter().map(|(name, item)| Ok((name.to_owned(), self.text(item.as_value())?))).collect()
            }
            None => self.texts(item)?.iter().map(|text| parse_variable(text)).collect(),
        }
    }
}

/// Splits a command line at spaces outside quotes, and refuses what only a shell would understand.
fn split_command(line: &str) -> Result<Vec<String>, String> {
    let line = line.trim();
    let mut quote = None;
    let mut is_escaped = false;
    let mut previous = ' ';
    for character in line.chars() {
        match (quote, character) {
            _ if std::mem::take(&mut is_escaped) => {}
            (None | Some('"'), '\\') => is_escaped = true,
            (None, '"' | '\'') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            (None, _) if character.is_whitespace() && !character.is_ascii() => {
                return Err("it has a no-break space, which does not separate words; type a plain one".to_owned());
            }
            (None, '#') if !previous.is_whitespace() => {}
            (None, '|' | '&' | ';' | '<' | '>' | '#' | '\n') | (None | Some('"'), '$' | '`') => {
                let character = character.escape_default();
                return Err(format!(
                    "no shell interprets '{character}'; write [\"sh\", \"-c\", \"COMMAND\"] to use one"
                ));
            }
            _ => {}
        }
        previous = character;
    }
    shlex::split(line).ok_or_else(|| "a quote is not closed".to_owned())
}
