//! Tests the file of definitions.

use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;
use crate::commands::service::settings::blank;

const EXPORTED: &str = r#"# Services for: lunfs service apply MOUNTPOINT FILE

[service.db]
unit = "postgresql"
nodes = ["n1", "n2"]
no-failback = true
start-timeout = "1m30s"

[service."web.1"]
command = ["/srv/app", "--port", "8080", "a b"]
user = "33"
env = { DEBUG = "true", VERSION = "1.10" }
address = ["192.0.2.80/24"]
after = ["db"]
check = "http://192.0.2.80/"
check-interval = "500ms"
enabled = false
"#;

const TYPED: &str = r#"
  [services.db]   # the database
  Unit = ' postgresql '
  nodes = "n1, n2,"
  failback = "no"
  start_timeout = 90

[services."web.1"]
command = "/srv/app --port 8080 'a b'"
user = 33
addresses = "192.0.2.80/24"
after = "db"
check = "http://192.0.2.80/"
check_interval = 0.5
enabled = false
[services."web.1".env]
VERSION = 1.10
DEBUG = true
"#;

fn reread(bytes: &[u8]) -> Result<String, String> {
    let services = parse(bytes)?.into_iter().map(|entry| (entry.spec, entry.enabled != Some(false)));
    Ok(render(&services.collect::<Vec<_>>()))
}

#[test]
fn an_export_has_no_control_character_that_a_terminal_obeys() {
    let mut spec = blank("app");
    let hostile = "\u{1b}[2J\u{7f}\u{9b}2J".to_owned();
    spec.definition.program = Program::Command(vec![hostile.clone()]);
    spec.definition.check = Some(hostile.clone());
    spec.options.env.insert("A".to_owned(), hostile);
    let exported = render(&[(spec.clone(), true)]);
    assert!(exported.lines().all(|line| !line.contains(char::is_control)), "{exported:?}");
    assert_eq!(parse(exported.as_bytes()).unwrap()[0].spec, spec);
}

#[test]
fn a_file_means_the_same_however_it_is_typed_and_saved() {
    let utf16 = |unit: fn(u16) -> [u8; 2]| format!("\u{feff}{TYPED}").encode_utf16().flat_map(unit).collect::<Vec<_>>();
    let windows = format!("\u{feff}{}", TYPED.trim_end().replace('\n', "\r\n"));
    for bytes in [EXPORTED.into(), TYPED.into(), windows.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        assert_eq!(reread(&bytes).as_deref(), Ok(EXPORTED));
    }
}

#[test]
fn an_error_names_its_line_and_its_cause() {
    for (line, cause) in [
        ("nodes = n1", "double quotes"),
        ("nodes = “n1”", "typographic"),
        ("```", "Markdown"),
        ("nodes = ['a', 'a']", "listed twice"),
        ("adress = '192.0.2.80/24'", "unknown key 'adress'"),
        ("address = '192.0.2.80'", "ADDRESS/PREFIX"),
        ("stop-timeout = 'soon'", "expected a duration"),
        ("stop-timeout = 0", "between 1 s and 24 h"),
        ("enabled = 'maybe'", "true or false"),
        ("env = ['A']", "NAME=VALUE"),
        ("unit = 'apache2'", "conflicts with line 3"),
        ("command = 'b'", "duplicate"),
        ("[service.other]", "needs the key 'unit' or 'command'"),
        ("[service.a.b]", "[service.\"a.b\"]"),
        ("[service.'a/b']", "invalid service name"),
        ("[web]", "[service.NAME]"),
    ] {
        let error = parse(format!("\n[service.a]\ncommand = 'a'\n{line}\n").as_bytes()).unwrap_err();
        assert!(error.starts_with("line 4: ") && error.contains(cause), "{line}: {error}");
    }
    assert!(parse(b"# a\n# caf\xe9\n").unwrap_err().starts_with("line 2: the text is not UTF-8"));
    assert!(parse(&vec![b'#'; BYTES_MAX + 1]).unwrap_err().contains("exceeds"));
}

#[test]
fn a_command_line_that_needs_a_shell_is_refused() {
    let parse = |command: &str| parse(format!("[service.a]\ncommand = '''{command} '''").as_bytes());
    for command in ["a | b", "a >log", "a $HOME", "a \"$HOME\"", "a; b", "a #b", "a\nb"] {
        assert!(parse(command).unwrap_err().contains("no shell"), "{command}");
    }
    assert!(parse("a\u{a0}b").unwrap_err().contains("no-break space"));
    let words = ["sh", "-c", "a | $b", "c;", "d#e"].map(String::from).into();
    assert_eq!(parse(r"sh -c 'a | $b' c\; d#e").unwrap()[0].spec.definition.program, Program::Command(words));
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::with_cases(500) })]

    #[test]
    fn any_text_survives_an_export(words in prop::collection::vec("[^\0]{1,12}", 1..4), name in "[a-z0-9][a-z._-]{0,5}") {
        let mut spec = blank(&name);
        spec.options.env.insert("A".to_owned(), words[0].clone());
        spec.definition.check = Some(format!("true {}", words[0]));
        spec.definition.program = Program::Command(words);
        prop_assert_eq!(&parse(render(&[(spec.clone(), true)]).as_bytes()).unwrap()[0].spec, &spec);
    }

    #[test]
    fn a_damaged_file_is_refused_with_a_line_or_is_valid(
        edits in prop::collection::vec((2..TYPED.len(), prop_oneof![any::<u8>(), b' '..=b'~']), 1..4),
    ) {
        let mut bytes = TYPED.as_bytes().to_vec();
        edits.into_iter().for_each(|(at, byte)| bytes[at] = byte);
        match reread(&bytes) {
            Ok(text) => prop_assert_eq!(reread(text.as_bytes()), Ok(text)),
            Err(error) => prop_assert!(error.starts_with("line ") && !error.contains(char::is_control), "{}", error),
        }
    }
}
