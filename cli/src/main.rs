//! The one executable of lunfs.
//!
//! `mkfs.lunfs`, `mount.lunfs` and the others are links to it: the name it is called by picks the command. Everything
//! else is in [`commands`], one file each.

mod commands;
mod concurrently;
mod output;
#[cfg(target_env = "gnu")]
mod resolver;
mod waiting;

fn main() -> std::process::ExitCode {
    #[cfg(target_env = "gnu")]
    resolver::use_builtin();
    commands::main(std::env::args_os().collect())
}
