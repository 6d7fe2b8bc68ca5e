//! Accepts the connections of the control socket, and limits those of unprivileged users.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UnixListener;

use super::control::ControlServer;

/// The limits on the concurrent connections of one unprivileged user, and of all of them. One user thus cannot keep the
/// others from running `lunfs sync`.
const USER_CLIENTS_MAX: usize = 64;
const CLIENTS_MAX: usize = 256;
/// The pause after accept(2) has failed. An immediate retry would meet the same lack of resources.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The file of the listening socket. Dropping it removes the file.
#[derive(Debug)]
pub(crate) struct ControlSocket {
    path: PathBuf,
}

/// By user ID, a token of which each open connection of that user holds a reference.
#[derive(Default)]
struct Clients(HashMap<u32, Arc<()>>);

impl Clients {
    /// `None` if a limit is reached.
    fn admit(&mut self, user: u32) -> Option<Arc<()>> {
        let connections = |token: &Arc<()>| Arc::strong_count(token) - 1;
        self.0.retain(|_, token| connections(token) > 0);
        let total: usize = self.0.values().map(connections).sum();
        let token = self.0.entry(user).or_default();
        (total < CLIENTS_MAX && connections(token) < USER_CLIENTS_MAX).then(|| Arc::clone(token))
    }
}

impl ControlSocket {
    /// Creates the socket. Must be called within the runtime.
    ///
    /// # Errors
    /// The socket cannot be bound, or its permissions cannot be set.
    pub(crate) fn bind(path: &Path) -> io::Result<(Self, UnixListener)> {
        // The socket is named after this daemon's mount, so an existing file is left over from an earlier daemon.
        std::fs::remove_file(path).ok();
        let listener = UnixListener::bind(path)?;
        let socket = Self { path: path.to_owned() };
        // Any user may connect. Permissions are checked for each request.
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666))?;
        Ok((socket, listener))
    }
}

/// Accepts and serves connections for as long as the future is polled.
pub(super) async fn serve(listener: UnixListener, server: ControlServer) {
    let server = Arc::new(server);
    let mut clients = Clients::default();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                // For example EMFILE. The daemon must keep listening, or a frozen volume could never be thawed.
                tracing::warn!(%error, "cannot accept a control connection; retrying");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let Ok(user) = stream.peer_cred().map(|peer| peer.uid()) else { continue };
        let is_root = user == 0;
        // A client that is not admitted sees its connection closed.
        let Some(token) = (if is_root { Some(Arc::default()) } else { clients.admit(user) }) else { continue };
        let server = Arc::clone(&server);
        tokio::spawn(async move {
            if let Err(error) = server.serve_connection(stream, is_root).await {
                tracing::debug!(%error, "control client disconnected");
            }
            drop(token);
        });
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        std::fs::remove_file(&self.path).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_at_the_limit_does_not_lock_out_another() {
        let mut clients = Clients::default();
        let mut open: Vec<_> = (0..1000).filter_map(|_| clients.admit(1)).collect();
        assert_eq!(open.len(), USER_CLIENTS_MAX);
        assert!(clients.admit(2).is_some());
        open.extend((2..1000).filter_map(|user| clients.admit(user)));
        assert_eq!(open.len(), CLIENTS_MAX);
        open.clear();
        assert!(clients.admit(1).is_some());
    }
}
