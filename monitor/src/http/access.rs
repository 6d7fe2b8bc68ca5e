//! Decides which clients may see file names.

use std::io::{self, Read};
use std::net::IpAddr;
use std::path::Path;

use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::http::uri::Authority;

use super::client::Client;

const TOKEN_BYTES: std::ops::RangeInclusive<usize> = 16..=256;
/// A reverse proxy on this host connects from loopback, on behalf of any client.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];

/// A bearer token. Only its hash is kept, which is compared in constant time.
pub struct Token(pub(super) blake3::Hash);

impl Token {
    /// Reads the token from a file. Whitespace around it is ignored.
    ///
    /// # Errors
    /// The file cannot be read, or does not contain a token.
    pub fn read(path: &Path) -> io::Result<Self> {
        let mut content = Vec::new();
        std::fs::File::open(path)?.take(4096).read_to_end(&mut content)?;
        let token = content.trim_ascii();
        if !TOKEN_BYTES.contains(&token.len()) || !token.iter().all(u8::is_ascii_graphic) {
            return Err(io::Error::other(
                "expected 16 to 256 printable ASCII characters, as from: openssl rand -hex 16",
            ));
        }
        Ok(Self(blake3::hash(token)))
    }

    /// The hash as text, to pass it to another process.
    #[must_use]
    pub fn hash(&self) -> String {
        self.0.to_string()
    }

    /// The reverse of [`Token::hash`].
    #[must_use]
    pub fn from_hash(text: &str) -> Option<Self> {
        text.parse().ok().map(Self)
    }
}

pub(super) fn may_see_paths(headers: &HeaderMap, peer: Client, token: Option<&Token>) -> bool {
    let given = headers.get(AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    if token.zip(given).is_some_and(|(token, given)| token.0 == blake3::hash(given)) {
        return true;
    }
    // With DNS rebinding, a foreign page in a local browser connects from loopback, but under its own host name.
    let host = headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    host.is_some_and(|host| is_loopback(host.host()))
        && !PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
        && peer.is_local_operator()
}

fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
