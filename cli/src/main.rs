//! The single executable of lunfs.
//!
//! `mkfs.lunfs`, `mount.lunfs` and the other helpers are links to it, and the name under which it runs selects the
//! command. Each command is a module of [`commands`].

mod commands;
mod concurrently;
mod core_dumps;
mod history;
mod host_volumes;
mod names;
mod output;
#[cfg(target_env = "gnu")]
mod resolver;
mod secrets;
mod systemd;
mod waiting;
mod wrapping;

fn main() -> std::process::ExitCode {
    core_dumps::disable();
    #[cfg(target_env = "gnu")]
    resolver::use_builtin();
    commands::main(std::env::args_os().collect())
}
