//! Queries a [`Source`] at a limited rate, and keeps five minutes of history.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use control::activity::{Activity, ContendedLock, NodeCounters};
use control::faults::Faults;
use control::quotas::QuotaUsage;
use control::roster::Roster;
use control::symptoms::Symptoms;
use control::usage::Usage;
use parking_lot::Mutex;

use crate::cached_query::CachedQuery;
use crate::metrics::Measurements;
use crate::rates::{ClusterSample, NodeRates, Sample};
use crate::snapshot::{Event, Snapshot, Source, Space, Status};

const INTERVAL: Duration = Duration::from_secs(1);
const HISTORY_SAMPLES: usize = 300;
/// A little less than [`INTERVAL`], so that a client that polls at that rate gets new data each time.
const MAX_AGE: Duration = Duration::from_millis(800);
/// The daemon gives up on unresponsive peers well before this.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(6);
/// For data that needs a glock or the disk, and changes slowly.
const SLOW_MAX_AGE: Duration = Duration::from_secs(3);
const SLOW_TIMEOUT: Duration = Duration::from_millis(500);
/// The holders of a glock are unknown for longer only if a peer does not reply, which the status reports.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Less than the 2 s that load balancers wait by default.
const READINESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Rates are not computed over a longer gap between two readings.
const GAP_MAX: Duration = Duration::from_secs(10);

/// The current state of one mount. All methods block, for at most a few seconds.
pub struct Collector {
    pub(crate) mount_point: String,
    status: CachedQuery<Status>,
    space: CachedQuery<Option<Space>>,
    activity: CachedQuery<Option<(Instant, Activity)>>,
    contention: CachedQuery<Option<(Vec<ContendedLock>, Vec<NodeRates>)>>,
    usage: CachedQuery<Option<Usage>>,
    events: CachedQuery<Option<Vec<Event>>>,
    faults: CachedQuery<Option<Faults>>,
    roster: CachedQuery<Option<Roster>>,
    symptoms: CachedQuery<Option<Symptoms>>,
    quotas: CachedQuery<Option<Vec<QuotaUsage>>>,
    readiness: CachedQuery<Result<BTreeMap<String, bool>, String>>,
    node_counters: CachedQuery<Option<(Instant, Vec<NodeCounters>)>>,
    history: Mutex<VecDeque<Sample>>,
    cluster_history: Mutex<VecDeque<ClusterSample>>,
}

/// Adds the sample that `between` computes from the `previous` reading and the `latest` one.
fn record<R, S>(
    history: &Mutex<VecDeque<S>>,
    previous: &mut Option<(Instant, R)>,
    latest: Option<(Instant, R)>,
    between: impl FnOnce(&R, &R, Duration, u64) -> Option<S>,
) {
    let Some((now, after)) = latest else { return };
    if let Some((then, before)) = previous.as_ref().filter(|(then, _)| *then < now && now - *then < GAP_MAX) {
        let since_1970 = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let time_ms = u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX);
        let mut history = history.lock();
        history.extend(between(before, &after, now - *then, time_ms));
        if history.len() > HISTORY_SAMPLES {
            history.pop_front();
        }
    }
    *previous = Some((now, after));
}

impl Collector {
    /// Starts a thread that samples the counters until the collector is dropped. Everything else is read on demand.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(source: impl Source) -> io::Result<Arc<Self>> {
        let mount_point = source.mount_point();
        let source = Arc::new(source);
        let [status, space, activity, contention, usage, events, faults, roster, symptoms, quotas, readiness] =
            [(); 11].map(|()| Arc::clone(&source));
        let previous = Mutex::new((Instant::now(), Vec::<NodeCounters>::new()));
        let collector = Arc::new(Self {
            mount_point,
            status: CachedQuery::new(MAX_AGE, DAEMON_TIMEOUT, move || status.status()),
            space: CachedQuery::new(SLOW_MAX_AGE, SLOW_TIMEOUT, move || space.space()),
            activity: CachedQuery::new(MAX_AGE, DAEMON_TIMEOUT, move || {
                activity.activity().map(|now| (Instant::now(), now))
            }),
            contention: CachedQuery::new(MAX_AGE, CONTENTION_TIMEOUT, move || {
                let now = contention.contention()?;
                let mut previous = previous.lock();
                let elapsed = previous.0.elapsed();
                let rates = (elapsed < GAP_MAX).then(|| NodeRates::between(&previous.1, &now.nodes, elapsed));
                *previous = (Instant::now(), now.nodes);
                Some((now.locks, rates.unwrap_or_default()))
            }),
            usage: CachedQuery::new(MAX_AGE, CONTENTION_TIMEOUT, move || usage.usage()),
            events: CachedQuery::new(SLOW_MAX_AGE, SLOW_TIMEOUT, move || events.events()),
            faults: CachedQuery::new(MAX_AGE, DAEMON_TIMEOUT, move || faults.faults()),
            roster: CachedQuery::new(MAX_AGE, DAEMON_TIMEOUT, move || roster.roster()),
            symptoms: CachedQuery::new(MAX_AGE, DAEMON_TIMEOUT, move || symptoms.symptoms()),
            quotas: CachedQuery::new(SLOW_MAX_AGE, SLOW_TIMEOUT, move || quotas.quotas()),
            readiness: CachedQuery::new(Duration::ZERO, READINESS_TIMEOUT, move || readiness.readiness()),
            node_counters: CachedQuery::new(MAX_AGE, SLOW_TIMEOUT, move || {
                source.node_counters().map(|now| (Instant::now(), now))
            }),
            history: Mutex::default(),
            cluster_history: Mutex::default(),
        });
        let weak = Arc::downgrade(&collector);
        std::thread::Builder::new().name("sampler".to_owned()).spawn(move || {
            let (mut own, mut all) = (None, None);
            while weak.upgrade().map(|collector| collector.sample(&mut own, &mut all)).is_some() {
                std::thread::sleep(INTERVAL);
            }
        })?;
        Ok(collector)
    }

    /// `own` and `all` are the previous readings.
    fn sample(&self, own: &mut Option<(Instant, Activity)>, all: &mut Option<(Instant, Vec<NodeCounters>)>) {
        record(&self.history, own, self.activity.get().flatten(), Sample::between);
        record(&self.cluster_history, all, self.node_counters.get().flatten(), |before, after, elapsed, time_ms| {
            let rates = NodeRates::between(before, after, elapsed);
            (!rates.is_empty()).then(|| ClusterSample::of(&rates, time_ms))
        });
    }

    pub(crate) fn status(&self) -> Status {
        self.status.get().unwrap_or_else(Status::unresponsive)
    }

    /// Whether the service is running and ready on this node now; `None` if there is no such service.
    pub(crate) fn is_ready(&self, service: &str) -> Result<Option<bool>, String> {
        Ok(self.readiness.get().ok_or("the daemon does not respond")??.get(service).copied())
    }

    /// Runs `query` while the faults and the roster are read, so that a hung daemon delays the caller only once.
    pub(crate) fn with_records<T>(&self, query: fn(&Self) -> T) -> (T, Option<Faults>, Option<Roster>) {
        self.faults.refresh();
        self.roster.refresh();
        (query(self), self.faults.finish().flatten(), self.roster.finish().flatten())
    }

    /// The data behind `/metrics`.
    pub(crate) fn measurements(&self) -> Measurements {
        self.symptoms.refresh();
        self.quotas.refresh();
        self.space.refresh();
        self.activity.refresh();
        Measurements {
            status: self.status(),
            space: self.space.finish_or_last().flatten(),
            activity: self.activity.finish().flatten().map(|(_, now)| now),
            symptoms: self.symptoms.finish().flatten(),
            quotas: self.quotas.finish_or_last().flatten(),
        }
    }

    /// The data behind the status page and the terminal view.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        self.space.refresh();
        self.contention.refresh();
        self.events.refresh();
        self.usage.refresh();
        let status = self.status();
        let (locks, node_rates) = self.contention.finish_or_last().flatten().unwrap_or_default();
        let space = self.space.finish_or_last().flatten();
        let events = self.events.finish_or_last().flatten();
        Snapshot {
            mount_point: self.mount_point.clone(),
            status,
            space,
            history: self.history.lock().iter().cloned().collect(),
            cluster_history: self.cluster_history.lock().iter().cloned().collect(),
            node_rates,
            locks,
            paths_hidden: false,
            events: events.unwrap_or_default(),
            usage: self.usage.finish().flatten().unwrap_or_default(),
        }
    }
}

impl Status {
    /// The status of a mount whose daemon does not reply.
    #[must_use]
    pub fn unresponsive() -> Self {
        let problem = "The daemon does not reply on its control socket: it is stopped, hung or starved of CPU or \
                       memory. Check its log (journalctl -t lunfs), and run lunfs status on another node.";
        Self {
            summary: "the daemon does not respond".to_owned(),
            problems: vec![problem.to_owned()],
            ..Self::default()
        }
    }
}
