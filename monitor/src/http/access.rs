//! Decides which clients may see file names.

use std::io::{self, Read};
use std::path::Path;

use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;

const TOKEN_BYTES: std::ops::RangeInclusive<usize> = 16..=256;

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

/// The origin of a connection proves nothing: a forwarder on this host connects from loopback, often as root, on behalf
/// of any client.
pub(super) fn may_see_paths(headers: &HeaderMap, token: Option<&Token>) -> bool {
    let given = headers.get(AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    token.zip(given).is_some_and(|(token, given)| token.0 == blake3::hash(given))
}
