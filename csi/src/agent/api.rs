//! A blocking client of the Kubernetes API, with the credentials of the pod's service account.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(5);
/// Largest reply that is read. It is more than etcd stores for an object.
const REPLY_MAX_BYTES: u64 = 8 << 20;

#[derive(Clone)]
pub(super) struct Api {
    host: String,
    port: u16,
    pub(super) namespace: String,
}

impl Api {
    pub(super) fn of_pod() -> anyhow::Result<Self> {
        let variable = |name| std::env::var(name).with_context(|| format!("the agent runs only in a pod: {name}"));
        Ok(Self {
            host: variable("KUBERNETES_SERVICE_HOST")?,
            port: variable("KUBERNETES_SERVICE_PORT")?.parse().context("KUBERNETES_SERVICE_PORT")?,
            namespace: account("namespace")?,
        })
    }

    /// A consistent read. `None`: the object does not exist.
    pub(super) fn get(&self, path: &str) -> anyhow::Result<Option<Value>> {
        self.request("GET", path, "", 404)
    }

    /// Applies a merge patch. `None`: the object no longer has the patch's resource version.
    pub(super) fn patch(&self, path: &str, patch: &Value) -> anyhow::Result<Option<Value>> {
        self.request("PATCH", path, &patch.to_string(), 409)
    }

    /// Replaces an object, or creates a Lease. `None`: as for [`Api::patch`].
    pub(super) fn put(&self, path: &str, object: &Value) -> anyhow::Result<Option<Value>> {
        self.request("PUT", path, &object.to_string(), 409)
    }

    pub(super) fn node(&self, name: &str) -> anyhow::Result<Option<Value>> {
        self.get(&format!("/api/v1/nodes/{name}"))
    }

    fn request(&self, method: &str, path: &str, body: &str, expected_failure: u16) -> anyhow::Result<Option<Value>> {
        let reply = self.exchange(method, path, body).and_then(|reply| parse(&reply, expected_failure));
        reply.with_context(|| format!("{method} {path} at the Kubernetes API server {} failed", self.host))
    }

    /// Sends one request and returns the raw reply. With HTTP/1.0, the reply is not chunked and ends with the
    /// connection.
    fn exchange(&self, method: &str, path: &str, body: &str) -> anyhow::Result<Vec<u8>> {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        let kind = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: {host}:{}\r\nAuthorization: Bearer {}\r\nUser-Agent: lunfs\r\n\
             Accept: application/json\r\nContent-Type: application/{kind}\r\nContent-Length: {}\r\n\r\n{body}",
            self.port,
            account("token")?,
            body.len()
        );
        let mut stream = self.connect()?;
        let mut reply = Vec::new();
        stream.write_all(request.as_bytes())?;
        match stream.take(REPLY_MAX_BYTES).read_to_end(&mut reply) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => bail!("no reply within {} s", TIMEOUT.as_secs()),
            // An unexpected EOF is accepted, because a truncated object fails to parse later.
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error.into()),
            _ => Ok(reply),
        }
    }

    fn connect(&self) -> anyhow::Result<StreamOwned<ClientConnection, TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(account("ca.crt")?.as_bytes()).flatten());
        #[allow(deprecated, reason = "ring lacks post-quantum algorithms, but the alternative is a large C library")]
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
        let mut socket = Err(ErrorKind::AddrNotAvailable.into());
        for address in (self.host.as_str(), self.port).to_socket_addrs()? {
            socket = socket.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT));
        }
        let socket = socket?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        Ok(StreamOwned::new(ClientConnection::new(Arc::new(config), ServerName::try_from(self.host.clone())?)?, socket))
    }
}

/// Reads a file of the service account. It is read for each request, because the kubelet rotates these files.
fn account(file: &str) -> anyhow::Result<String> {
    let path = format!("{ACCOUNT}/{file}");
    Ok(std::fs::read_to_string(&path).context(path)?.trim().to_owned())
}

fn parse(reply: &[u8], expected_failure: u16) -> anyhow::Result<Option<Value>> {
    let (head, body) = std::str::from_utf8(reply)?.split_once("\r\n\r\n").context("incomplete reply")?;
    let object = serde_json::from_str::<Value>(body);
    match head.split(' ').nth(1).and_then(|code| code.parse::<u16>().ok()).context("the reply is not HTTP")? {
        200 | 201 => Ok(Some(object.context("invalid reply")?)),
        code if code == expected_failure => Ok(None),
        code => bail!("status {code}: {:.300}", object.unwrap_or_default()["message"].as_str().unwrap_or(body)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn only_a_complete_and_successful_reply_yields_an_object(
            code in prop_oneof![Just(200), Just(404), 100_u16..600],
            message in ".{0,20}",
            missing in prop_oneof![Just(0), 0_usize..100],
        ) {
            let object = serde_json::json!({ "message": message });
            let reply = format!("HTTP/1.0 {code} X\r\nA: b\r\n\r\n{object}").into_bytes();
            let parsed = parse(&reply[..reply.len().saturating_sub(missing)], 404).ok();
            prop_assert!(parsed != Some(None) || code == 404);
            prop_assert_eq!(parsed.flatten(), (matches!(code, 200 | 201) && missing == 0).then_some(object));
        }
    }
}
