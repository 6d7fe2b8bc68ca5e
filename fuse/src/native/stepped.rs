//! Runs the native transport without threads or `/dev/fuse`, for a simulation that passes in each request.

use std::sync::Arc;
use std::time::Duration;

use super::intercept::{Interceptor, Receipt};
use super::{Buffer, FuseChannel, Negotiated, OperationDriver, Shared};
use crate::drive::SimulatedTasks;
use crate::{FuseProtocol, Service, TransportOptions};

pub struct SteppedTransport<S>(Arc<Shared<S>>);

impl<S: Service> SteppedTransport<S> {
    pub fn new(
        (service, interceptor): (Arc<S>, Arc<dyn Interceptor>),
        (channel, protocol): (FuseChannel, FuseProtocol),
        tasks: Arc<dyn SimulatedTasks>,
    ) -> Self {
        Self(Arc::new(Shared {
            service,
            driver: OperationDriver::simulated(tasks),
            requests: Arc::default(),
            retrievals: Arc::default(),
            late: None,
            readers: None,
            writes: Arc::default(),
            appends: true,
            interceptor: Some(interceptor),
            channels: vec![Arc::new(channel)],
            negotiated: Negotiated { setxattr_ext: true, protocol },
            data_max_bytes: TransportOptions::default().write_max_bytes,
        }))
    }

    pub fn replay(&self) {
        self.0.replay();
    }

    /// Returns false if the request is malformed.
    pub fn serve(&self, receipt: Receipt, request: (&mut Buffer, usize)) -> bool {
        self.0.channels.first().is_some_and(|channel| self.0.serve(channel, request, Some(receipt), None).is_ok())
    }

    pub async fn end<F: Future<Output = ()>>(&self, sleep: impl Fn(Duration) -> F) {
        self.0.requests.abandon();
        self.0.service.ending();
        while !self.0.driver.is_idle() {
            sleep(Duration::from_millis(5)).await;
        }
    }
}
