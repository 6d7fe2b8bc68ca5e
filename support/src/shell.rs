//! Quotes paths in the commands that messages suggest.

use std::path::Path;

/// `path` as one word for bash. It has only printable characters, so it is safe to show on a terminal.
#[must_use]
pub fn word(path: &Path) -> String {
    let needs_escape = |it: char| "\\'".contains(it) || !(it.is_alphanumeric() || matches!(it, ' '..='~'));
    let needs_quotes = |it: char| !(it.is_alphanumeric() || "/._-+=:,@%".contains(it));
    match path.to_str().filter(|text| !text.contains(needs_escape)) {
        Some(text) if text.is_empty() || text.contains(needs_quotes) => format!("'{text}'"),
        Some(text) => text.to_owned(),
        None => {
            let encode = |&byte: &u8| match char::from(byte) {
                plain if plain.is_ascii() && !needs_escape(plain) => plain.to_string(),
                _ => format!("\\x{byte:02x}"),
            };
            format!("$'{}'", path.as_os_str().as_encoded_bytes().iter().map(encode).collect::<String>())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shell_reads_a_word_as_the_path() {
        use std::os::unix::ffi::OsStrExt;
        for name in [
            &b"/my-data"[..],
            b"/my data",
            "/ä\u{202e}".as_bytes(),
            b"/a'b\\c",
            b"/$(x)*;\"",
            b"/two\nlines\x1b",
            b"/donn\xe9es",
            b"",
        ] {
            let word = word(Path::new(std::ffi::OsStr::from_bytes(name)));
            let script = format!("set -- {word}; printf '%s' \"$#$1\"");
            let read = std::process::Command::new("bash").args(["-c", &script]).output().unwrap().stdout;
            assert_eq!(read, [b"1", name].concat(), "{word}");
            assert!(!word.contains(char::is_control));
        }
    }
}
