//! Translates between the names and IDs of users and groups.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use fs_core::quota::{QuotaId, QuotaKind};

/// The names in `/etc/passwd` and `/etc/group`. Other names are looked up individually with getent(1).
pub(crate) struct Names(BTreeMap<QuotaId, String>);

/// The name and ID in a line of passwd(5) or group(5). Both formats have them in the same fields.
fn parse(line: &str) -> Option<(&str, u32)> {
    let mut fields = line.split(':');
    let name = fields.next().filter(|name| !name.is_empty())?;
    Some((name, fields.nth(1)?.parse().ok()?))
}

const fn database(kind: QuotaKind) -> &'static str {
    match kind {
        QuotaKind::User => "passwd",
        QuotaKind::Group => "group",
    }
}

impl Names {
    pub(crate) fn read() -> Self {
        let mut names = BTreeMap::new();
        for kind in [QuotaKind::User, QuotaKind::Group] {
            let text = std::fs::read(format!("/etc/{}", database(kind))).unwrap_or_default();
            for (name, id) in String::from_utf8_lossy(&text).lines().filter_map(parse) {
                names.entry(QuotaId { kind, id }).or_insert_with(|| name.to_owned());
            }
        }
        Self(names)
    }

    pub(crate) fn name(&self, id: QuotaId) -> Option<String> {
        self.0.get(&id).cloned()
    }

    /// The quota ID for `text`, which is a number or a name.
    pub(crate) fn id(&self, kind: QuotaKind, text: &str) -> anyhow::Result<QuotaId> {
        if let Ok(id) = text.parse() {
            return Ok(QuotaId { kind, id });
        }
        let known = self.0.iter().find(|(id, name)| id.kind == kind && *name == text).map(|(id, _)| *id);
        known.or_else(|| look_up_with_getent(kind, text)).ok_or_else(|| {
            let what = if kind == QuotaKind::User { "user" } else { "group" };
            anyhow::anyhow!("no {what} '{}' on this host; specify a numeric ID", text.escape_debug())
        })
    }
}

/// Looks a name up with getent(1), which also knows the users and groups of a directory service.
fn look_up_with_getent(kind: QuotaKind, name: &str) -> Option<QuotaId> {
    let answer = Command::new("getent").arg("--").args([database(kind), name]).stderr(Stdio::null()).output().ok()?;
    let text = String::from_utf8(answer.stdout).ok()?;
    // getent(1) truncates a number that is too large. A name may come back in another spelling.
    let is_number = name.trim_start().trim_start_matches(['+', '-']).bytes().all(|byte| byte.is_ascii_digit());
    let (_, id) = text.lines().filter_map(parse).find(|(found, _)| *found == name || !is_number)?;
    Some(QuotaId { kind, id })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_both_files_are_understood() {
        assert_eq!(parse("root:x:0:0:root:/root:/bin/sh"), Some(("root", 0)));
        assert_eq!(parse("staff:x:50:"), Some(("staff", 50)));
        for wrong in ["", "#", "+::::::", "a:b", "a:x:y:"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn numbers_need_no_name() {
        let names = Names::read();
        assert_eq!(names.id(QuotaKind::Group, "4000000000").unwrap(), QuotaId::group(4_000_000_000));
        assert_eq!(names.id(QuotaKind::User, "root").unwrap(), QuotaId::user(0));
        assert_eq!(names.name(QuotaId::user(0)).as_deref(), Some("root"));
        for wrong in ["4294967296", "-1", "no such user"] {
            assert!(names.id(QuotaKind::User, wrong).is_err(), "{wrong}");
        }
    }
}
