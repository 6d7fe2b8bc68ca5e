//! Changes the launcher's user. The lookups can block, so the supervisor does not make them.
#![allow(unsafe_code)] // The process-wide credential calls exist only in the C library.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use crate::definition::quoted;

struct Account {
    name: OsString,
    uid: libc::uid_t,
    gid: libc::gid_t,
    home: OsString,
}

/// Checks that this host knows `USER[:GROUP]`.
///
/// # Errors
/// The name that is unknown.
pub fn check_user(identity: &str) -> io::Result<()> {
    resolve(identity).map(drop)
}

fn resolve(identity: &str) -> io::Result<(Option<Account>, libc::uid_t, libc::gid_t)> {
    let (user, group) = identity.split_once(':').map_or((identity, None), |(user, group)| (user, Some(group)));
    let unknown = |kind, name| io::Error::other(format!("{kind} {} does not exist on this host", quoted(name)));
    let account = account(user)?;
    let uid = account.as_ref().map(|account| account.uid).or_else(|| number(user));
    let uid = uid.ok_or_else(|| unknown("user", user))?;
    let gid = match (group, &account) {
        (Some(group), _) => group_id(group)?.ok_or_else(|| unknown("group", group))?,
        (None, Some(account)) => account.gid,
        (None, None) => return Err(io::Error::other(format!("{}; give USER:GROUP", unknown("user", user)))),
    };
    Ok((account, uid, gid))
}

/// Permanently switches to the identity `USER[:GROUP]`, and returns the environment variables that describe it.
pub(super) fn switch(identity: &str) -> io::Result<Vec<(&'static str, OsString)>> {
    let (account, uid, gid) = resolve(identity)?;
    let groups = account.as_ref().map_or_else(|| Ok(vec![gid]), |account| groups(&account.name, gid))?;
    // Programs open /dev/stdout by name, which needs permission on the pipe.
    std::os::unix::fs::fchown(io::stdout(), Some(uid), None).ok();
    // SAFETY: the list is valid for its length, and the other calls take only numbers.
    if unsafe {
        libc::setgroups(groups.len(), groups.as_ptr()) != 0 || libc::setgid(gid) != 0 || libc::setuid(uid) != 0
    } {
        let error = io::Error::last_os_error();
        return Err(io::Error::other(format!("cannot change to user {}: {error}", quoted(identity))));
    }
    let variables =
        account.map(|Account { name, home, .. }| [("USER", name.clone()), ("LOGNAME", name), ("HOME", home)]);
    Ok(variables.into_iter().flatten().collect())
}

/// The highest value means "unchanged" to the kernel.
fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

fn account(user: &str) -> io::Result<Option<Account>> {
    Ok(match &entry("passwd", user.as_ref())?[..] {
        [name, _, uid, gid, .., home, _] => {
            id(uid).zip(id(gid)).map(|(uid, gid)| Account { name: name.clone(), uid, gid, home: home.clone() })
        }
        _ => None,
    })
}

fn id(field: &OsStr) -> Option<u32> {
    number(field.to_str()?)
}

fn group_id(group: &str) -> io::Result<Option<libc::gid_t>> {
    number(group)
        .map_or_else(|| Ok(entry("group", group.as_ref())?.get(2).and_then(|gid| id(gid))), |gid| Ok(Some(gid)))
}

/// `gid` and the supplementary groups of `user`.
fn groups(user: &OsStr, gid: libc::gid_t) -> io::Result<Vec<libc::gid_t>> {
    let line = entry("initgroups", user)?.pop().unwrap_or_default();
    let list = String::from_utf8_lossy(line.as_bytes().get(user.len()..).unwrap_or_default());
    Ok([gid].into_iter().chain(list.split_whitespace().filter_map(number).filter(|other| *other != gid)).collect())
}

/// The fields of an entry, or none. A static program cannot load the host's name service modules, so getent(1) does.
fn entry(database: &str, key: &OsStr) -> io::Result<Vec<OsString>> {
    let name = key.to_string_lossy();
    // getent(1) would wrap a number that is out of range around, to root for instance.
    if name.trim_start().trim_start_matches(['+', '-']).bytes().all(|it| it.is_ascii_digit()) && number(&name).is_none()
    {
        return Ok(Vec::new());
    }
    let failure = |cause| io::Error::other(format!("cannot look up {} with getent: {cause}", quoted(&name)));
    let output =
        Command::new("getent").args(["--", database]).arg(key).output().map_err(|it| failure(it.to_string()))?;
    let fields = output.stdout.trim_ascii_end().split(|byte| *byte == b':');
    match output.status.code() {
        Some(0) => Ok(fields.map(|field| OsStr::from_bytes(field).to_owned()).collect()),
        Some(2) => Ok(Vec::new()),
        _ => Err(failure(output.status.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_out_of_range_names_no_account() {
        assert_eq!(account("0").unwrap().unwrap().name, "root");
        assert_eq!(group_id("root").unwrap(), Some(0));
        for key in ["4294967296", "-0", " 0", "", "--help"] {
            assert!(account(key).unwrap().is_none() && group_id(key).unwrap().is_none(), "{key}");
        }
    }
}
