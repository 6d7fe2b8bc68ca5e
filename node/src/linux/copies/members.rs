//! Asks the hosts that a cluster area names whether they have the volume mounted on another disk.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use block::device::DeviceError;
use cluster::area::lineage::{DiskLineage, Mark};
use cluster::area::{Area, Seal};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::UdpSocket;

use crate::engine::datagram::DATAGRAM_BYTES;
use crate::linux::{ports, random};
use crate::runtime::member::marks::Challenge;

/// Kept low, because the first mount of a volume gets no reply and waits for all attempts.
const ATTEMPTS: usize = 3;
const TIMEOUT: Duration = Duration::from_millis(150);
const ADDRESSES_MAX: usize = 256;

/// The writable mounts that have replied.
pub(super) enum RunningMounts {
    None,
    OnThisDisk,
    OnAnotherDisk(IpAddr),
}

pub(super) async fn find_running_mounts(area: &Area) -> Result<RunningMounts, DeviceError> {
    let survey = area.survey().await?;
    let occupants = survey.slots.iter().filter_map(|slot| Some(&slot.heartbeat.record.as_ref().ok()?.descriptor));
    let joining = survey.claims.iter().filter_map(|request| Some(&request.record.as_ref().ok()?.descriptor));
    let recorded = Vec::from_iter(occupants.chain(joining).flat_map(|descriptor| &descriptor.addresses));
    let hosts: BTreeSet<IpAddr> = recorded.iter().map(|address| address.ip().to_canonical()).collect();
    let ask_host = async |host: IpAddr| {
        let used = recorded.iter().filter(|address| address.ip().to_canonical() == host).map(|address| address.port());
        // A later mount may have got another default port.
        let ports: BTreeSet<u16> = used.chain(ports::DEFAULT).collect();
        Some((host, mark_of(host, ports, &area.header().seal).await?))
    };
    let mut replies: FuturesUnordered<_> = hosts.into_iter().take(ADDRESSES_MAX).map(ask_host).collect();
    let mut found = RunningMounts::None;
    while let Some(reply) = replies.next().await {
        let Some((host, mark)) = reply else { continue };
        if DiskLineage::read(area).await?.holds(mark) {
            return Ok(RunningMounts::OnThisDisk);
        }
        found = RunningMounts::OnAnotherDisk(host);
    }
    Ok(found)
}

/// Asks the node at `host` for a mark: a heartbeat that every later state of its disk holds.
async fn mark_of(host: IpAddr, mut ports: BTreeSet<u16>, seal: &Seal) -> Option<Mark> {
    let challenge = Challenge(random());
    let request = challenge.request(seal);
    ports.retain(|port| !is_closed_here(SocketAddr::new(host, *port), &request));
    // Not connected: a host with several addresses may reply from another one.
    let any = if host.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await.ok()?;
    let mut reply = [0; DATAGRAM_BYTES + 1];
    for _ in 0..ATTEMPTS {
        let attempt = async {
            let mut is_sent = false;
            for port in &ports {
                is_sent |= socket.send_to(&request, (host, *port)).await.is_ok();
            }
            while is_sent && let Ok(len) = socket.recv(&mut reply).await {
                if let Some(mark) = challenge.mark_in(seal, reply.get(..len)?) {
                    return Some(mark);
                }
            }
            None
        };
        if let Ok(mark) = tokio::time::timeout(TIMEOUT, attempt).await {
            return mark;
        }
    }
    None
}

/// Whether `address` belongs to this host, whose kernel refuses a datagram at once. That saves the timeouts.
fn is_closed_here(address: SocketAddr, request: &[u8]) -> bool {
    std::net::UdpSocket::bind((address.ip(), 0)).is_ok_and(|socket| {
        let sent = socket.connect(address).and_then(|()| socket.send(request));
        sent.is_ok() && socket.take_error().is_ok_and(|error| error.is_some())
    })
}
