//! `lunfs man`: manual pages, made from the same descriptions as `--help`.

mod examples;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Args;
use clap::builder::StyledStr;
use clap_mangen::Man as Page;
use clap_mangen::roff::{Roff, bold, roman};

use super::{COMMANDS, Command, Run};

/// The manual section for administration commands.
pub(crate) const SECTION: &str = "8";

/// Print a manual page
///
/// To read it: lunfs man | man -l -
#[derive(Debug, Args)]
pub(crate) struct Man {
    /// Page name: lunfs, lunfs-SUBCOMMAND, or a helper such as mkfs.lunfs
    #[arg(default_value = "lunfs")]
    name: String,
    /// Write all pages to this directory as NAME.8
    #[arg(long, value_name = "DIR", conflicts_with = "name")]
    dir: Option<PathBuf>,
}

impl Run for Man {
    fn run(self) -> anyhow::Result<ExitCode> {
        if let Some(dir) = self.dir {
            write_all(&dir)?;
            return Ok(ExitCode::SUCCESS);
        }
        let pages = pages();
        let Some((_, page)) = pages.iter().find(|(name, _)| *name == self.name) else {
            let names: Vec<_> = pages.iter().map(|(name, _)| name.as_str()).collect();
            bail!("no manual page '{}'; available pages: {}", self.name.escape_debug(), names.join(", "));
        };
        io::stdout().write_all(page)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Writes every page into `dir`, which is made if it does not exist.
fn write_all(dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create directory {}", dir.display()))?;
    for (name, page) in pages() {
        let path = dir.join(format!("{name}.{SECTION}"));
        fs::write(&path, page).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// The name and text of every page: one for `lunfs`, and one for each command.
pub(crate) fn pages() -> Vec<(String, Vec<u8>)> {
    let mut pages = vec![("lunfs".to_owned(), render(super::lunfs(), ""))];
    for command in COMMANDS {
        let name = page_name(command);
        let description = command.called.first().map_or_else(
            || command.clap(command.name).display_name(&name).bin_name(format!("lunfs {}", command.name)),
            |name| command.clap(name),
        );
        pages.push((name, render(description, command.name)));
    }
    pages
}

/// `name` is that of the subcommand, or empty for `lunfs` itself.
fn render(mut command: clap::Command, name: &str) -> Vec<u8> {
    command.build();
    let commands = commands_section(&command);
    let page = Page::new(command).section(SECTION).manual("lunfs");
    let mut text = Vec::new();
    let mut parts = || -> io::Result<()> {
        page.render_title(&mut text)?;
        page.render_name_section(&mut text)?;
        page.render_synopsis_section(&mut text)?;
        page.render_description_section(&mut text)?;
        page.render_options_section(&mut text)?;
        commands.to_writer(&mut text)?;
        closing_sections(name).to_writer(&mut text)?;
        page.render_version_section(&mut text)
    };
    // Writing into memory cannot fail.
    let _ = parts();
    text
}

/// The examples of a command, and the reference to the manual.
fn closing_sections(name: &str) -> Roff {
    let mut sections = Roff::new();
    for (index, (purpose, line)) in examples::of(name).enumerate() {
        if index == 0 {
            sections.control("SH", ["EXAMPLES"]);
        }
        sections.control("PP", []).text([roman(format!("{purpose}:"))]);
        sections.control("RS", []).control("nf", []).text([bold(line)]).control("fi", []).control("RE", []);
    }
    let parent = if name.is_empty() { String::new() } else { format!("lunfs({SECTION}). ") };
    sections.control("SH", ["SEE ALSO"]);
    sections.text([roman(format!("{parent}The manual starts at /usr/share/doc/lunfs/manual/README.md."))]);
    sections
}

/// The commands below `command`: references to their pages, or else their full descriptions.
fn commands_section(command: &clap::Command) -> Roff {
    let mut section = Roff::new();
    if visible_commands(command).next().is_some() {
        section.control("SH", ["COMMANDS"]);
    }
    for sub in visible_commands(command) {
        match COMMANDS.iter().find(|entry| command.get_name() == "lunfs" && entry.name == sub.get_name()) {
            Some(entry) => {
                let reference = roman(format!(", see {}({SECTION})", page_name(entry)));
                section.control("TP", []).text([bold(sub.get_name()), reference]);
                paragraphs(&mut section, sub.get_about());
            }
            None => describe(&mut section, sub),
        }
    }
    section
}

fn visible_commands(command: &clap::Command) -> impl Iterator<Item = &clap::Command> {
    command.get_subcommands().filter(|sub| sub.get_name() != "help" && !sub.is_hide_set())
}

/// Adds everything that `--help` says about a subcommand.
fn describe(section: &mut Roff, command: &clap::Command) {
    let usage = command.clone().render_usage().to_string();
    section.control("SS", [command.get_name()]).text([bold(usage.trim_start_matches("Usage: "))]).control("PP", []);
    paragraphs(section, command.get_long_about().or(command.get_about()));
    for argument in command.get_arguments().filter(|it| !it.is_hide_set() && it.get_id() != "help") {
        let short = argument.get_short().filter(|_| argument.get_long().is_some());
        let short = short.map(|letter| format!("-{letter}, ")).unwrap_or_default();
        section.control("TP", []).text([bold(format!("{short}{argument}"))]);
        paragraphs(section, argument.get_long_help().or(argument.get_help()));
    }
    if let Some(text) = command.get_after_long_help().or(command.get_after_help()) {
        paragraphs(section.control("PP", []), Some(text));
    }
    for sub in visible_commands(command) {
        describe(section, sub);
    }
}

/// Adds help text. A paragraph of several lines, such as a table, keeps its layout.
fn paragraphs(section: &mut Roff, text: Option<&StyledStr>) {
    for (index, paragraph) in text.map(ToString::to_string).unwrap_or_default().split("\n\n").enumerate() {
        if index > 0 {
            section.control("sp", []);
        }
        if paragraph.contains('\n') {
            section.control("nf", []).text([roman(paragraph)]).control("fi", []);
        } else {
            section.text([roman(paragraph)]);
        }
    }
}

/// The name of a command's page.
fn page_name(command: &Command) -> String {
    command.called.first().map_or_else(|| format!("lunfs-{}", command.name), |name| (*name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_has_the_options_of_its_subcommands_and_no_internal_command() {
        let pages: std::collections::BTreeMap<_, _> = pages().into_iter().collect();
        let [service, fence] =
            ["lunfs-service", "lunfs-fence"].map(|name| String::from_utf8_lossy(&pages[name]).replace("\\-", "-"));
        assert!(service.contains("--failback-delay <DURATION>") && !service.contains("supervise"), "{service}");
        assert!(fence.contains("no-reservation") && fence.contains("fence_ipmilan"), "{fence}");
    }

    #[test]
    fn every_command_has_a_page_with_its_description() {
        let pages = pages();
        assert_eq!(pages.len(), 1 + COMMANDS.len());
        for (name, page) in pages {
            let text = String::from_utf8(page).unwrap();
            assert!(text.contains(".SH NAME") && text.contains(".SH SYNOPSIS") && text.len() > 200, "{name}");
        }
    }

    #[test]
    fn pages_that_are_referred_to_exist() {
        let pages = pages();
        let text = String::from_utf8(pages[0].1.clone()).unwrap();
        for (name, _) in &pages[1..] {
            assert!(text.replace("\\-", "-").contains(&format!("see {name}(8)")), "{name} is not in {text}");
        }
    }
}
