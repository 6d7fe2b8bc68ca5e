//! Addresses and datagrams, which can be lost, delayed and reordered.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use node::runtime::platform::{Mesh, Network};
use parking_lot::Mutex;
use tokio::sync::Notify;
use transport::mesh::{Config, Handler};

use super::executor::MS;
use super::process::Process;
use super::streams::Streams;

const PORT: u16 = 7450;
/// The datagrams that a socket buffers, as for a paused process.
const QUEUE_MAX: usize = 200;

pub(super) fn address_of(machine: usize) -> IpAddr {
    Ipv4Addr::new(192, 0, 2, machine as u8).into()
}

pub(super) fn machine_at(address: IpAddr) -> usize {
    match address.to_canonical() {
        IpAddr::V4(address) => address.octets()[3].into(),
        IpAddr::V6(address) => panic!("no machine has the address {address}"),
    }
}

/// The incoming datagrams and connections of a process.
#[derive(Default)]
pub(super) struct Port {
    datagrams: Mutex<VecDeque<(Vec<u8>, SocketAddr)>>,
    arrived: Notify,
    pub(super) listener: Mutex<Weak<Streams>>,
}

pub(super) struct Interface(pub(super) Arc<Process>);

impl Network for Interface {
    fn port(&self) -> u16 {
        PORT
    }

    fn send(&self, datagram: &[u8], addresses: &[SocketAddrV6]) {
        let (sim, from) = (&self.0.sim, self.0.machine);
        for to in addresses.iter().map(|address| machine_at((*address.ip()).into())) {
            if !self.0.is_running() || !sim.reaches(from, to) || (!sim.plan.is_calm() && sim.chance(1)) {
                continue;
            }
            let (delay, datagram, target) = (sim.sleep_between(30, 2 * MS), datagram.to_vec(), sim.process(to));
            let Some(target) = target else { continue };
            sim.spawn(async move {
                delay.await;
                let mut queue = target.port.datagrams.lock();
                if queue.len() < QUEUE_MAX {
                    queue.push_back((datagram, SocketAddr::new(address_of(from), PORT)));
                    target.port.arrived.notify_one();
                }
            });
        }
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(async move {
            loop {
                let next = self.0.port.datagrams.lock().pop_front();
                if let Some((datagram, source)) = next {
                    return Ok((io::Read::read(&mut datagram.as_slice(), buffer)?, source));
                }
                self.0.port.arrived.notified().await;
            }
        })
    }

    fn listen(&self, config: Config, handler: Arc<dyn Handler>) -> io::Result<Arc<dyn Mesh>> {
        let streams = Streams::start(Arc::clone(&self.0), config, handler);
        *self.0.port.listener.lock() = Arc::downgrade(&streams);
        Ok(streams)
    }
}
