//! The gRPC server on a unix socket, and its table of methods.

use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use anyhow::Context;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::{UnixListener, UnixStream};
use tonic::Status;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;

use super::controller::Controller;
use super::identity::Identity;
use super::node::NodeService;

/// The specification limits each map to 4 KiB.
const REQUEST_MAX_BYTES: usize = 256 << 10;

/// The service beside the identity service.
pub(super) enum Service {
    Controller(Controller),
    Node(Arc<NodeService>),
}

/// A listening socket that is removed when it is dropped.
pub(super) struct Socket {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl Socket {
    /// Replaces the socket of an earlier process.
    pub(super) fn bind(path: &Path) -> anyhow::Result<Self> {
        let bind = || {
            if path.symlink_metadata().is_ok_and(|old| old.file_type().is_socket()) {
                fs::remove_file(path)?;
            }
            let listener = UnixListener::bind(path)?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
            anyhow::Ok(Self { listener, path: path.to_owned(), inode: path.metadata()?.ino() })
        };
        bind().with_context(|| format!("cannot listen on {}", path.display()))
    }

    pub(super) fn rebind(self) -> anyhow::Result<Self> {
        let path = self.path.clone();
        drop(self);
        Self::bind(&path)
    }

    pub(super) async fn accept(&self) -> anyhow::Result<UnixStream> {
        Ok(self.listener.accept().await.with_context(|| format!("cannot accept on {}", self.path.display()))?.0)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // After a forced deletion of the pod, the name may belong to its successor.
        if self.path.metadata().is_ok_and(|found| found.ino() == self.inode) {
            fs::remove_file(&self.path).ok();
        }
    }
}

pub(super) async fn serve(socket: &Socket, identity: Identity, service: Service) -> anyhow::Result<Infallible> {
    let services = Arc::new((identity, service));
    loop {
        let stream = socket.accept().await?;
        let services = Arc::clone(&services);
        let handler = hyper::service::service_fn(move |request| {
            let services = Arc::clone(&services);
            async move { Ok::<_, Infallible>(route(&services.0, &services.1, request).await) }
        });
        tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), handler));
    }
}

async fn route(identity: &Identity, service: &Service, call: Request<Incoming>) -> Response<Body> {
    use Service::{Controller as C, Node as N};
    let path = call.uri().path().to_owned();
    let timeout = call.headers().get("grpc-timeout").and_then(|value| parse_timeout(value.to_str().ok()?));
    let response = match (path.strip_prefix("/csi.v1.").unwrap_or_default(), service) {
        ("Identity/GetPluginInfo", _) => constant(call, identity.info()).await,
        ("Identity/GetPluginCapabilities", _) => constant(call, Identity::capabilities()).await,
        ("Identity/Probe", _) => constant(call, identity.probe()).await,
        ("Controller/ControllerGetCapabilities", C(_)) => constant(call, Controller::capabilities()).await,
        ("Controller/CreateVolume", C(it)) => unary(call, |request| it.create(request, timeout)).await,
        ("Controller/DeleteVolume", C(it)) => unary(call, |request| it.delete(request)).await,
        ("Controller/CreateSnapshot", C(it)) => unary(call, |request| it.create_snapshot(request, timeout)).await,
        ("Controller/ListSnapshots", C(it)) => unary(call, |request| it.list_snapshots(request)).await,
        ("Controller/DeleteSnapshot", C(it)) => unary(call, |request| it.delete_snapshot(request)).await,
        ("Controller/ControllerExpandVolume", C(it)) => unary(call, |request| it.expand(request)).await,
        ("Controller/ValidateVolumeCapabilities", C(it)) => unary(call, |request| it.validate(request)).await,
        ("Node/NodeGetCapabilities", N(_)) => constant(call, NodeService::capabilities()).await,
        ("Node/NodeGetInfo", N(it)) => constant(call, it.info()).await,
        ("Node/NodePublishVolume", N(it)) => unary(call, |request| it.publish(request)).await,
        ("Node/NodeUnpublishVolume", N(it)) => unary(call, |request| it.unpublish(request)).await,
        ("Node/NodeGetVolumeStats", N(it)) => unary(call, |request| it.stats(request)).await,
        _ => Status::unimplemented(format!("this plugin does not serve {path}")).into_http(),
    };
    if let Some(status) = Status::from_header_map(response.headers()) {
        tracing::warn!(method = path, code = i32::from(status.code()), error = status.message(), "call failed");
    }
    response
}

/// gRPC gives a timeout as up to eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1).filter(|digits| *digits <= 8)?)?;
    let unit = match unit {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_mins(1),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

async fn constant(call: Request<Incoming>, reply: impl Message + Clone + 'static) -> Response<Body> {
    unary(call, |()| std::future::ready(Ok(reply.clone()))).await
}

async fn unary<In, Out, F>(call: Request<Incoming>, handle: impl Fn(In) -> F) -> Response<Body>
where
    In: Message + Default + 'static,
    Out: Message + 'static,
    F: Future<Output = tonic::Result<Out>>,
{
    let method = Method(|request| {
        let reply = handle(request);
        async { reply.await.map(tonic::Response::new) }
    });
    Grpc::new(ProstCodec::default()).max_decoding_message_size(REQUEST_MAX_BYTES).unary(method, call).await
}

struct Method<H>(H);

impl<In, Out, F, H> tower_service::Service<tonic::Request<In>> for Method<H>
where
    H: Fn(In) -> F,
    F: Future<Output = tonic::Result<tonic::Response<Out>>>,
{
    type Response = tonic::Response<Out>;
    type Error = Status;
    type Future = F;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> Poll<tonic::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: tonic::Request<In>) -> F {
        self.0(request.into_inner())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_timeout_has_up_to_eight_digits_and_a_unit(count in "[09é-]{0,10}", unit in "[Smxé]") {
            let number = count.parse::<u64>().ok().filter(|_| count.len() <= 8);
            let unit_ms = match unit.as_str() { "S" => Some(1000), "m" => Some(1), _ => None };
            let expected = number.zip(unit_ms).map(|(number, unit_ms)| number * unit_ms);
            prop_assert_eq!(parse_timeout(&format!("{count}{unit}")), expected.map(Duration::from_millis));
        }
    }
}
