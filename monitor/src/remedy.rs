//! Finds the commands in the description of a problem, so that a view can set them apart from the prose.

use serde::Serialize;

/// A command follows a colon, and starts with one of these programs.
const PROGRAMS: [&str; 4] = ["lunfs ", "umount ", "systemctl ", "du "];

/// A part of a description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// Sentences.
    Prose(String),
    /// A line for the shell.
    Command(String),
}

impl Part {
    /// Splits `text`. A command ends with its sentence, or at a parenthesis.
    #[must_use]
    pub fn all(mut text: &str) -> Vec<Self> {
        let mut parts = Vec::new();
        let is_command = |(at, _): &(usize, &str), text: &str| {
            text.get(at + 2..).is_some_and(|rest| PROGRAMS.iter().any(|program| rest.starts_with(program)))
        };
        while let Some((at, _)) = text.match_indices(": ").find(|found| is_command(found, text)) {
            let (prose, rest) = text.split_at(at + 2);
            let (command, rest) = rest.split_at(command_len(rest));
            parts.extend([Self::Prose(prose.trim().to_owned()), Self::Command(command.to_owned())]);
            text = rest.trim_start_matches(['.', ' ']);
        }
        parts.extend((!text.is_empty()).then(|| Self::Prose(text.to_owned())));
        parts
    }
}

/// The length of the command at the start of `text`.
fn command_len(text: &str) -> usize {
    let mut is_quoted = false;
    for (at, character) in text.char_indices() {
        is_quoted ^= character == '\'';
        let (before, rest) = text.split_at(at);
        let ends_sentence = rest.starts_with(". ") && !before.ends_with('.');
        if !is_quoted && (ends_sentence || rest.starts_with(" (")) {
            return at;
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marked(text: &str) -> String {
        let mark = |part| match part {
            Part::Prose(text) => text,
            Part::Command(text) => format!("[{text}]"),
        };
        Part::all(text).into_iter().map(mark).collect()
    }

    #[test]
    fn a_command_ends_with_its_sentence() {
        for (text, parts) in [
            ("It failed: no reply. Run lunfs thaw.", "It failed: no reply. Run lunfs thaw."),
            ("Run: lunfs evict /m b --confirm-dead", "Run:[lunfs evict /m b --confirm-dead]"),
            ("See: lunfs locks /m. Or: umount -f /m", "See:[lunfs locks /m]Or:[umount -f /m]"),
            ("Run: lunfs fence set /m agent=FILE (or not).", "Run:[lunfs fence set /m agent=FILE](or not)."),
            ("Run: lunfs clear '/a. b (c)'. Then wait.", "Run:[lunfs clear '/a. b (c)']Then wait."),
            ("Run: lunfs fence set /ä METHOD...", "Run:[lunfs fence set /ä METHOD...]"),
            (": ", ": "),
        ] {
            assert_eq!(marked(text), parts);
        }
    }
}
