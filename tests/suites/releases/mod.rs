//! What a release delivers: the demo, installation, packages, and compatibility with earlier releases.

mod compatibility;
mod demo;
mod install;
mod packages;
mod service_upgrade;
