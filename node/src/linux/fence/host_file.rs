//! The fencing file of a host: the fence agent and the watchdog that it uses for one volume.
//!
//! The file is named after the volume's UUID, so a foreign disk finds no configuration. It holds secrets and names a
//! program that root runs, so only root may have access. Errors never quote a value.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use toml_edit::{DocumentMut, Item, TableLike, Value};

use super::options::{AGENT_TIMEOUT, Timer};
pub(crate) use super::watchdog_timer::WatchdogChoice;
use crate::fence::agent::{AgentFence, AgentSet, Options};

const DIRECTORY: &str = "/etc/lunfs/fence";
/// Replaces [`DIRECTORY`].
const DIRECTORY_VARIABLE: &str = "LUNFS_FENCE_DIR";
const FILE_BYTES_MAX: usize = 64 << 10;
/// The maximum number of slots in a cluster area.
const NODE_COUNT_MAX: usize = 128;
const TIMEOUT_S_MAX: i64 = 3600;

/// A fencing file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct HostFileError {
    path: PathBuf,
    reason: String,
}

/// The content of a fencing file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostConfig {
    /// The table `agent`.
    pub agent: Option<AgentSet>,
    /// The table `watchdog`.
    pub watchdog: Option<WatchdogChoice>,
}

/// A fencing file as text, for editing without loss of comments.
#[derive(Clone)]
pub struct HostFile {
    path: PathBuf,
    document: DocumentMut,
}

/// The fencing file of the volume with this UUID.
#[must_use]
pub fn path_of(volume: [u8; 16]) -> PathBuf {
    let directory = std::env::var_os(DIRECTORY_VARIABLE).map(PathBuf::from).filter(|path| path.is_absolute());
    directory.unwrap_or_else(|| DIRECTORY.into()).join(format!("{}.toml", uuid::Uuid::from_bytes(volume)))
}

impl HostFile {
    /// Reads the file. A missing file is empty.
    ///
    /// # Errors
    /// A user other than root has access, or the file is not TOML.
    pub fn read(path: &Path) -> Result<Self, HostFileError> {
        let failed = |reason| HostFileError { path: path.to_owned(), reason };
        let document = read_private(path).and_then(|text| parse_toml(&text)).map_err(failed)?;
        Ok(Self { path: path.to_owned(), document })
    }

    /// Interprets the file.
    ///
    /// # Errors
    /// A key is unknown, missing or of the wrong type.
    pub fn config(&self) -> Result<HostConfig, HostFileError> {
        interpret(&self.document).map_err(|reason| HostFileError { path: self.path.clone(), reason })
    }

    /// Takes the table `agent` from another file.
    pub fn set_agent(&mut self, from: &Self) {
        if let Some(agent) = from.document.get("agent") {
            self.document.insert("agent", agent.clone());
        }
    }

    /// Sets the watchdog's device, `PATH` or `trusted:PATH`, and keeps its timeout.
    pub fn set_watchdog(&mut self, device: &str) {
        if let Some(table) = self.document.entry("watchdog").or_insert_with(toml_edit::table).as_table_like_mut() {
            table.insert("device", toml_edit::value(device));
        }
    }

    /// Replaces the file atomically.
    ///
    /// # Errors
    /// The file or its directory cannot be written.
    pub fn save(&self) -> Result<(), HostFileError> {
        let failed = |reason| HostFileError { path: self.path.clone(), reason };
        let directory = self.path.parent().unwrap_or(Path::new("/"));
        let cannot_write = |error: io::Error| failed(format!("cannot write the file: {error}"));
        DirBuilder::new().recursive(true).mode(0o755).create(directory).map_err(cannot_write)?;
        check_directory(&self.path).map_err(failed)?;
        let temporary = self.path.with_extension(format!("new-{}", std::process::id()));
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
            file.write_all(self.document.to_string().as_bytes())?;
            file.sync_all()?;
            std::fs::rename(&temporary, &self.path)?;
            File::open(directory)?.sync_all()
        };
        write().inspect_err(|_| _ = std::fs::remove_file(&temporary)).map_err(cannot_write)
    }
}

/// Verifies that only root can replace the file.
fn check_directory(path: &Path) -> Result<(), String> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let found = std::fs::metadata(directory).map_err(|error| format!("cannot inspect its directory: {error}"))?;
    if found.uid() != 0 || found.mode() & 0o022 != 0 {
        return Err(
            "users other than root can write to its directory; make root the owner and run chmod go-w".to_owned()
        );
    }
    Ok(())
}

fn read_private(path: &Path) -> Result<String, String> {
    let cannot_read = |error: io::Error| format!("cannot read the file: {error}");
    // O_NONBLOCK, because opening a FIFO would wait for a writer.
    let file = match File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        file => file.map_err(cannot_read)?,
    };
    let found = file.metadata().map_err(cannot_read)?;
    if !found.is_file() {
        return Err("not a regular file".to_owned());
    }
    if found.uid() != 0 || found.mode() & 0o077 != 0 {
        return Err("users other than root have access to the file; run chown root and chmod 600 on it".to_owned());
    }
    check_directory(path)?;
    let mut text = String::new();
    file.take(FILE_BYTES_MAX as u64 + 1).read_to_string(&mut text).map_err(cannot_read)?;
    if text.len() > FILE_BYTES_MAX { Err("the file is larger than 64 KiB".to_owned()) } else { Ok(text) }
}

fn parse_toml(text: &str) -> Result<DocumentMut, String> {
    // The error's `Display` would quote the line.
    text.parse().map_err(|error: toml_edit::TomlError| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        format!("line {}: {}", before.matches('\n').count() + 1, error.message().replace('\n', "; "))
    })
}

/// A table and its dotted name.
struct Section<'a> {
    name: String,
    table: &'a dyn TableLike,
}

impl<'a> Section<'a> {
    fn key(&self, key: &str) -> String {
        format!("{}{}{}", self.name, if self.name.is_empty() { "" } else { "." }, key.escape_debug())
    }

    fn allow_only(&self, known: &[&str]) -> Result<(), String> {
        match self.table.iter().find(|(key, _)| !known.contains(key)) {
            Some((key, _)) => Err(format!("unknown key {}; expected {}", self.key(key), known.join(", "))),
            None => Ok(()),
        }
    }

    fn section(&self, key: &str) -> Result<Option<Section<'a>>, String> {
        let Some(item) = self.table.get(key) else { return Ok(None) };
        let table = item.as_table_like().ok_or_else(|| format!("{} must be a table", self.key(key)))?;
        Ok(Some(Section { name: self.key(key), table }))
    }

    fn text(&self, key: &str) -> Result<&'a str, String> {
        let text = self
            .table
            .get(key)
            .and_then(Item::as_str)
            .filter(|text| !text.is_empty() && !text.contains(char::is_control));
        text.ok_or_else(|| format!("{} must be set to a string", self.key(key)))
    }

    fn timeout(&self) -> Result<Option<Duration>, String> {
        let Some(item) = self.table.get("timeout") else { return Ok(None) };
        let number = || format!("{} must be a whole number of seconds, without quotes", self.key("timeout"));
        let seconds =
            Some(item.as_integer().ok_or_else(number)?).filter(|seconds| (1..=TIMEOUT_S_MAX).contains(seconds));
        let seconds = seconds.ok_or_else(|| format!("{} must be 1 to {TIMEOUT_S_MAX} seconds", self.key("timeout")))?;
        Ok(Some(Duration::from_secs(seconds.unsigned_abs())))
    }

    fn options(&self) -> Result<Options, String> {
        let option = |(name, item): (&str, &Item)| {
            let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
            let value = match item.as_value().filter(|_| is_name) {
                Some(Value::String(text)) if !text.value().contains(char::is_control) => text.value().clone(),
                Some(Value::Integer(number)) => number.value().to_string(),
                Some(Value::Boolean(flag)) => u8::from(*flag.value()).to_string(),
                _ => {
                    return Err(format!(
                        "{} must be a plain name with a one-line string, integer or boolean",
                        self.key(name)
                    ));
                }
            };
            Ok((name.to_owned(), value))
        };
        self.table.iter().map(option).collect()
    }
}

fn interpret(document: &DocumentMut) -> Result<HostConfig, String> {
    let root = Section { name: String::new(), table: document.as_table() };
    root.allow_only(&["agent", "watchdog"])?;
    Ok(HostConfig {
        agent: root.section("agent")?.as_ref().map(agent).transpose()?,
        watchdog: root.section("watchdog")?.as_ref().map(watchdog).transpose()?,
    })
}

fn agent(section: &Section<'_>) -> Result<AgentSet, String> {
    section.allow_only(&["program", "timeout", "options", "nodes"])?;
    let common = AgentFence {
        program: section.text("program")?.into(),
        options: section.section("options")?.map(|options| options.options()).transpose()?.unwrap_or_default(),
        plugs: Vec::new(),
        timeout: section.timeout()?.unwrap_or(AGENT_TIMEOUT),
    };
    let mut nodes = BTreeMap::new();
    if let Some(all) = section.section("nodes")? {
        if all.table.len() > NODE_COUNT_MAX || all.table.iter().any(|(name, _)| name.contains(char::is_control)) {
            return Err(format!("agent.nodes must have at most {NODE_COUNT_MAX} nodes, with printable names"));
        }
        for (name, _) in all.table.iter() {
            nodes.insert(
                name.to_owned(),
                all.section(name)?.map(|node| node.options()).transpose()?.unwrap_or_default(),
            );
        }
    }
    Ok(AgentSet { common, nodes, is_strict: true })
}

fn watchdog(section: &Section<'_>) -> Result<WatchdogChoice, String> {
    section.allow_only(&["device", "timeout"])?;
    let timer: Timer = section.text("device")?.parse().map_err(|expected| format!("watchdog.device: {expected}"))?;
    Ok(WatchdogChoice { timer, timeout: section.timeout()? })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const SAMPLE: &str = r#"# Rack 4
[watchdog]
device = "/dev/watchdog"
timeout = 120
[agent]
program = "fence_ipmilan"
options = { password = "hunter2", lanplus = true }
[agent.nodes."web.example"]
ipport = 623
"#;

    fn config(text: &str) -> Result<HostConfig, String> {
        interpret(&parse_toml(text)?)
    }

    #[test]
    fn options_are_read_for_all_nodes_and_for_each() {
        let found = config(SAMPLE).unwrap();
        let (agent, pair) = (found.agent.unwrap(), |name: &str, value: &str| (name.to_owned(), value.to_owned()));
        assert_eq!(agent.common.options, [pair("password", "hunter2"), pair("lanplus", "1")]);
        assert_eq!(agent.nodes["web.example"], [pair("ipport", "623")]);
        assert_eq!(agent.common.timeout, Duration::from_secs(300));
        assert_eq!(found.watchdog.unwrap().timeout, Some(Duration::from_secs(120)));
    }

    #[test]
    fn an_error_names_the_key_or_line() {
        for (old, new, message) in [
            ("timeout", "timout", "unknown key watchdog.timout"),
            ("120", "\"60\"", "watchdog.timeout must be a whole number of seconds, without quotes"),
            ("120", "0", "watchdog.timeout must be 1 to 3600"),
            ("\"/dev/watchdog\"", "\"watchdog\"", "watchdog.device: expected a device"),
            ("\"hunter2\"", "hunter2", "line 7"),
            ("hunter2", "hunter2\\naction=off", "agent.options.password must be"),
            ("\"web.example\"", "web.example", "agent.nodes.web.example must be"),
        ] {
            let error = config(&SAMPLE.replace(old, new)).unwrap_err();
            assert!(error.contains(message) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn setting_the_watchdog_keeps_the_rest_of_the_file() {
        let mut file = HostFile { path: PathBuf::new(), document: parse_toml(SAMPLE).unwrap() };
        file.set_watchdog("/dev/watchdog1");
        assert_eq!(file.document.to_string(), SAMPLE.replace("/dev/watchdog", "/dev/watchdog1"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_error_reveals_a_value(at in 0..SAMPLE.len(), cut in 0_usize..3, noise in "[\\[\\]{}=,.\"'#\n a]{0,2}") {
            let text = format!("{}{noise}{}", &SAMPLE[..at], &SAMPLE[(at + cut).min(SAMPLE.len())..]);
            let shown = config(&text).map_or_else(|error| error, |config| format!("{config:?}"));
            prop_assert!(!shown.contains("hunter2") && !shown.contains('\n'), "{}", shown);
        }
    }
}
