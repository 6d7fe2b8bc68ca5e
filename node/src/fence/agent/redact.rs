//! Prepares an agent's standard error for logs and status.

/// Length of a summary, in characters.
const SUMMARY_CHARS_MAX: usize = 600;
/// An option whose name contains one of these holds a secret.
const SECRET_NAMES: [&str; 8] = ["pass", "pwd", "secret", "token", "key", "community", "credential", "cookie"];
const MASK: char = '*';

fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|part| name.contains(part))
}

/// The end of `text` as one printable line. Masks the value of a secret option everywhere, and that of any option after
/// `name=`, which is how agents quote an option that they do not know.
pub(super) fn summary(text: &str, options: &[(String, String)]) -> String {
    let mut hidden = vec![false; text.len()];
    for (name, value) in options {
        // Agents strip blanks and quotes from values.
        let bare = value.trim().trim_matches('"');
        let (pattern, skip) =
            if is_secret(name) { (bare.to_owned(), 0) } else { (format!("{name}={value}"), name.len() + 1) };
        if pattern.is_empty() {
            continue;
        }
        // All positions, because occurrences may overlap.
        for (start, _) in
            text.char_indices().filter(|(at, _)| text.get(*at..).is_some_and(|rest| rest.starts_with(&pattern)))
        {
            for byte in hidden.iter_mut().take(start + pattern.len()).skip(start + skip) {
                *byte = true;
            }
        }
    }
    let mut line = String::new();
    let mut was_hidden = false;
    for (at, letter) in text.char_indices() {
        let is_hidden = hidden.get(at) == Some(&true);
        match (is_hidden, was_hidden) {
            (true, true) => {}
            (true, false) => line.extend([MASK; 3]),
            (false, _) => line.push(if letter.is_control() { ' ' } else { letter }),
        }
        was_hidden = is_hidden;
    }
    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    line.chars().skip(line.chars().count().saturating_sub(SUMMARY_CHARS_MAX)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn secrets_and_quoted_options_are_masked() {
        let options =
            [("password", "hunter2"), ("pw", "typo"), ("ip", "bmc")].map(|(n, v)| (n.to_owned(), v.to_owned()));
        let text = "ipmitool -H bmc -P hunter2\n\x1b[2JIgnoring 'pw=typo'\n";
        assert_eq!(summary(text, &options), "ipmitool -H bmc -P *** [2JIgnoring 'pw=***'");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn a_summary_is_short_printable_and_without_the_secret(secret in "[abé]{1,4}", text in "[abé \n\x07]{0,900}") {
            let line = summary(&text, &[("passwd".to_owned(), secret.clone())]);
            prop_assert!(!line.contains(&secret) && !line.contains(char::is_control));
            prop_assert!(line.chars().count() <= SUMMARY_CHARS_MAX);
        }
    }
}
