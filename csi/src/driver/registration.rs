//! Registers the node plugin with the kubelet, in place of the node-driver-registrar sidecar.
//!
//! On this socket the kubelet sends a file path as `:authority`, which the h2 crate rejects. Its two calls need no
//! header, so this module exchanges the HTTP/2 frames itself. Both calls get the reply of `GetInfo`: that of
//! `NotifyRegistrationStatus` has no fields, and a decoder skips unknown ones. The two calls of a connection never
//! exhaust a flow control window.

use std::convert::Infallible;
use std::io;
use std::path::Path;

use anyhow::bail;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinSet;

use super::messages::{PluginInfo, RegistrationStatus};
use super::server::Socket;

const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The default limit of HTTP/2. It also limits a request.
const FRAME_MAX_BYTES: usize = 16 << 10;
/// The compression flag and the length of a gRPC message.
const PREFIX_BYTES: usize = 5;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// In HPACK: `:status: 200` from the static table, and literals without indexing.
const REPLY_HEADERS: &[u8] = b"\x88\x00\x0ccontent-type\x10application/grpc";
const REPLY_TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";

/// Fails if the kubelet rejects the plugin. The socket of the next process makes it try again.
pub(super) async fn serve(socket: &Socket, driver_name: &str, endpoint: &Path) -> anyhow::Result<Infallible> {
    let info = PluginInfo {
        kind: "CSIPlugin".to_owned(),
        name: driver_name.to_owned(),
        endpoint: endpoint.to_string_lossy().into_owned(),
        supported_versions: vec!["1.0.0".to_owned()],
    };
    let reply = [&[0][..], &u32::try_from(info.encoded_len())?.to_be_bytes(), &info.encode_to_vec()].concat();
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            stream = socket.accept() => drop(connections.spawn(converse(stream?, reply.clone()))),
            Some(ended) = connections.join_next() => if let Ok(Ok(rejection)) = ended {
                bail!("the kubelet has rejected the plugin: {rejection}");
            }
        }
    }
}

/// Returns the kubelet's reason for a rejection, or an error when the connection ends.
async fn converse(mut peer: impl AsyncRead + AsyncWrite + Unpin, reply: Vec<u8>) -> io::Result<String> {
    peer.write_all(&frame(SETTINGS, 0, 0, &[])).await?;
    peer.read_exact(&mut [0; PREFACE.len()]).await?;
    let mut request = Vec::new();
    loop {
        let [high, middle, low, kind] = peer.read_u32().await?.to_be_bytes();
        let flags = peer.read_u8().await?;
        let stream = peer.read_u32().await?;
        let len = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        if request.len() + len > FRAME_MAX_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut payload = vec![0; len];
        peer.read_exact(&mut payload).await?;
        match kind {
            SETTINGS if flags & ACK == 0 => peer.write_all(&frame(SETTINGS, ACK, 0, &[])).await?,
            PING if flags & ACK == 0 => peer.write_all(&frame(PING, ACK, 0, &payload)).await?,
            DATA => request.append(&mut payload),
            _ => {}
        }
        if kind == DATA && flags & END_STREAM != 0 {
            let frames = [
                frame(HEADERS, END_HEADERS, stream, REPLY_HEADERS),
                frame(DATA, 0, stream, &reply),
                frame(HEADERS, END_HEADERS | END_STREAM, stream, REPLY_TRAILERS),
            ];
            peer.write_all(&frames.concat()).await?;
            // The request of `GetInfo` is empty.
            let status = RegistrationStatus::decode(request.get(PREFIX_BYTES..).unwrap_or_default())?;
            if status.plugin_registered {
                tracing::info!("registered with the kubelet");
            } else if !status.error.is_empty() {
                return Ok(status.error);
            }
            request.clear();
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [.., high, middle, low] = payload.len().to_be_bytes();
    [&[high, middle, low, kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn exchange(frames: &[u8]) -> (io::Result<String>, Vec<u8>) {
        let (input, mut output) = ([PREFACE, frames].concat(), Vec::new());
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        (runtime.block_on(converse(tokio::io::join(&input[..], &mut output), Vec::new())), output)
    }

    #[test]
    fn an_oversized_request_ends_the_connection() {
        let error = exchange(&frame(DATA, 0, 1, &[0; 9000]).repeat(2)).0.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_rejection_is_found_among_any_other_frames(
            others in vec((1_u8..12, any::<u8>(), any::<u32>(), vec(any::<u8>(), 0..20)), 0..8),
            cut in 0_usize..10,
        ) {
            let (first, last) = b"\0\0\0\0\x04\x12\x02no".split_at(cut);
            let others = others.iter().flat_map(|(kind, flags, stream, payload)| frame(*kind, *flags, *stream, payload));
            let (result, output) =
                exchange(&[frame(DATA, 0, 3, first), others.collect(), frame(DATA, END_STREAM, 3, last)].concat());
            prop_assert_eq!(result.unwrap(), "no");
            prop_assert!(output.ends_with(REPLY_TRAILERS));
        }
    }
}
