//! `lunfs monitor`: the HTTP server of one mount.

pub(super) mod companion;
pub(super) mod source;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use monitor::Collector;
use monitor::http::{self, Token};

use self::source::MountSource;
use super::Run;

/// Serve the status page, /metrics and /healthz of a mounted volume
///
/// The mount option metrics=ADDR:PORT runs this command for as long as the volume is mounted. Run it yourself to monitor
/// a volume without mounting it again; it then serves until it is interrupted.
///
/// The server is read-only and uses plain HTTP. It shows file names only to clients that present the token.
/// /healthz returns 200 while the volume is HEALTHY, DEGRADED, CORRUPT or FROZEN, and 503
/// otherwise. /healthz/service/NAME returns 200 only while that service is running and ready on this node.
#[derive(Debug, Args)]
pub(crate) struct Monitor {
    /// Mount point or device [default: the only mounted volume]
    spec: Option<PathBuf>,
    /// Address and port to listen on
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:9745")]
    listen: SocketAddr,
    /// Show file names to clients that present the token in this file
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[arg(long, hide = true, requires = "spec")]
    companion: Option<companion::Role>,
}

impl Run for Monitor {
    fn run(self) -> anyhow::Result<ExitCode> {
        if let Some((role, point)) = self.companion.zip(self.spec.clone()) {
            companion::run(role, point)?;
            return Ok(ExitCode::SUCCESS);
        }
        let token = self.token_file.as_deref().map(read_token).transpose()?;
        let source = MountSource::find(self.spec.as_deref())?;
        let listener = TcpListener::bind(self.listen).with_context(|| format!("cannot listen on {}", self.listen))?;
        println!("http://{}/", listener.local_addr()?);
        match http::serve(listener, Collector::start(source)?, token)? {}
    }
}

fn read_token(path: &Path) -> anyhow::Result<Token> {
    Token::read(path).with_context(|| format!("cannot use the token file {}", path.display()))
}
