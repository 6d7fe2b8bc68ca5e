//! The TOML file of `lunfs service export` and `lunfs service apply`.

mod parse;
#[cfg(test)]
mod tests;

use service::definition::Program;
use service::options::Spec;
use support::units::duration::format_ms;
use toml_edit::{Array, DocumentMut, InlineTable, Table, Value, value};

pub(super) use self::parse::{BYTES_MAX, ServiceEntry, parse};
use crate::output::json_text;

const HEADER: &str = "# Services for: lunfs service apply MOUNTPOINT FILE\n";

/// The file for some services, each with whether it is enabled. It omits settings that have their default.
pub(super) fn render(services: &[(Spec, bool)]) -> String {
    let render = |(spec, is_enabled): &(Spec, bool)| {
        let mut services = Table::new();
        let mut document = DocumentMut::new();
        services.set_implicit(true);
        services.insert(&spec.definition.name, table(spec, *is_enabled).into());
        document.insert("service", services.into());
        format!("\n{document}")
    };
    [HEADER.to_owned()].into_iter().chain(services.iter().map(render)).collect()
}

/// TOML allows the C1 controls unescaped, but terminals obey them. It reads the escapes of JSON.
fn string(text: &str) -> Value {
    let has_c1 = text.contains(|char: char| char.is_control() && !char.is_ascii());
    let escaped = has_c1.then(|| json_text(&text.into()).parse().ok()).flatten();
    escaped.unwrap_or_else(|| text.into())
}

fn table(Spec { definition, options, .. }: &Spec, is_enabled: bool) -> Table {
    let list =
        |words: &[String]| (!words.is_empty()).then(|| value(Array::from_iter(words.iter().map(|word| string(word)))));
    let duration = |millis: Option<u64>| millis.map(|millis| value(format_ms(millis)));
    let addresses: Vec<String> = definition.addresses.iter().map(ToString::to_string).collect();
    let env = options.env.iter().map(|(name, text)| (name, string(text)));
    let program = match &definition.program {
        Program::Unit(unit) => ("unit", Some(value(unit))),
        Program::Command(words) => ("command", list(words)),
    };
    let keys = [
        program,
        ("user", options.user.as_ref().map(value)),
        ("env", (!options.env.is_empty()).then(|| value(InlineTable::from_iter(env)))),
        ("nodes", list(&definition.nodes)),
        ("address", list(&addresses)),
        ("after", list(&options.after)),
        ("no-failback", (!definition.failback).then(|| value(true))),
        ("failback-delay", duration(options.failback_delay_ms)),
        ("check", definition.check.as_deref().map(string).map(value)),
        ("check-interval", duration(options.check_interval_ms)),
        ("start-timeout", duration(options.start_timeout_ms)),
        ("stop-timeout", duration(options.stop_timeout_ms)),
        ("enabled", (!is_enabled).then(|| value(false))),
    ];
    keys.into_iter().filter_map(|(key, item)| Some((key, item?))).collect()
}
