//! A gRPC client whose messages are written by field number, independently of the driver's types.

use std::path::Path;

use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};

/// Not a gRPC code: the connection has failed.
pub(super) const DISCONNECTED: i32 = -1;
pub(super) const INVALID_ARGUMENT: i32 = 3;
pub(super) const DEADLINE_EXCEEDED: i32 = 4;
pub(super) const NOT_FOUND: i32 = 5;
pub(super) const ALREADY_EXISTS: i32 = 6;
pub(super) const RESOURCE_EXHAUSTED: i32 = 8;
pub(super) const FAILED_PRECONDITION: i32 = 9;
pub(super) const ABORTED: i32 = 10;
pub(super) const OUT_OF_RANGE: i32 = 11;
pub(super) const UNIMPLEMENTED: i32 = 12;
pub(super) const INTERNAL: i32 = 13;
pub(super) const UNAVAILABLE: i32 = 14;

/// The error is the status code and its percent-encoded message.
pub(super) type Reply = Result<Message, (i32, String)>;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Message(Vec<u8>);

pub(super) const EMPTY: Message = Message(Vec::new());

impl AsRef<[u8]> for Message {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Message {
    /// Adds a string or a message.
    pub(super) fn with(mut self, field: u32, value: impl AsRef<[u8]>) -> Self {
        prost::encoding::bytes::encode(field, &value.as_ref().to_vec(), &mut self.0);
        self
    }

    pub(super) fn with_number(mut self, field: u32, value: u64) -> Self {
        encode_key(field, WireType::Varint, &mut self.0);
        encode_varint(value, &mut self.0);
        self
    }

    /// The first occurrence of a field: its number or length, and its content.
    fn find(&self, wanted: u32) -> (u64, &[u8]) {
        let mut rest = &self.0[..];
        while !rest.is_empty() {
            let ((field, kind), value) = (decode_key(&mut rest).unwrap(), decode_varint(&mut rest).unwrap());
            let content = rest.split_off(..if kind == WireType::Varint { 0 } else { value.try_into().unwrap() });
            if field == wanted {
                return (value, content.unwrap());
            }
        }
        (0, &[])
    }

    pub(super) fn number(&self, field: u32) -> u64 {
        self.find(field).0
    }

    pub(super) fn message(&self, field: u32) -> Self {
        Self(self.find(field).1.to_vec())
    }

    pub(super) fn text(&self, field: u32) -> String {
        String::from_utf8(self.message(field).0).unwrap()
    }
}

pub(super) fn call(socket: &Path, method: &str, request: &Message) -> Reply {
    call_within(socket, method, request, "99H")
}

/// `timeout` is in gRPC's notation. The client itself does not enforce it.
pub(super) fn call_within(socket: &Path, method: &str, request: &Message, timeout: &str) -> Reply {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    runtime
        .block_on(exchange(socket, method, request, timeout))
        .unwrap_or_else(|error| Err((DISCONNECTED, error.to_string())))
}

async fn exchange(
    socket: &Path,
    method: &str,
    request: &Message,
    timeout: &str,
) -> Result<Reply, Box<dyn std::error::Error>> {
    let (mut client, connection) = h2::client::handshake(tokio::net::UnixStream::connect(socket).await?).await?;
    tokio::spawn(connection);
    let head = hyper::Request::post(format!("http://localhost/{method}")).header("content-type", "application/grpc");
    let (response, mut sender) = client.send_request(head.header("grpc-timeout", timeout).body(())?, false)?;
    sender.send_data(
        Bytes::from([&[0][..], &u32::try_from(request.0.len())?.to_be_bytes(), &request.0].concat()),
        true,
    )?;
    let ((head, mut body), mut data) = (response.await?.into_parts(), Vec::new());
    let mut status = head.headers;
    if !status.contains_key("grpc-status") {
        while let Some(chunk) = body.data().await {
            data.extend(chunk?);
        }
        status = body.trailers().await?.ok_or("no trailers")?;
    }
    Ok(match status["grpc-status"].to_str()?.parse()? {
        0 => Ok(Message(data.split_off(5))),
        code => Err((code, status["grpc-message"].to_str()?.replace("%20", " "))),
    })
}
