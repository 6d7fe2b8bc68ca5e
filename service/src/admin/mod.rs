//! The operator's commands. They work on any member, whether or not it runs services.

mod report;
mod review;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, join_all, maybe_done, select};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

pub use self::report::{Failure, Item, Overview, Report};
pub use self::review::Review;
use crate::catalog::{Catalog, Change, Rejection, Service};
use crate::definition::quoted;
use crate::edit::{Edit, Effect};
use crate::event::{Event, Kind};
use crate::locks::Locks;
use crate::manager::Manager;
use crate::node::{Node, View};
pub use crate::store::LoadError;
use crate::store::{LOCK_TIMEOUT, REPLY_TIMEOUT, Store};

/// How long a report waits for the volume and for peers while it is known that they may not reply.
const STALLED_REPLY_TIMEOUT: Duration = Duration::from_millis(400);

/// The outcome of an edit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The effect on each service: first the removed ones, then the others in start order.
    pub effects: Vec<(String, Effect)>,
    /// Only for a dry run: the probable mistakes, each with the name of its service if it has one.
    pub reviews: Vec<(Option<String>, Review)>,
}

/// Lists and changes the services of a volume. Errors are messages for the operator.
pub struct Admin {
    store: Store,
    manager: Option<Manager>,
    /// Held during a read for a report, so that blocked reads do not pile up.
    reading: Arc<Mutex<()>>,
}

/// An edit that the cluster can carry out.
struct Draft {
    previous: Catalog,
    next: Catalog,
    /// Why the stored catalog, which the edit replaces as a whole, is unusable.
    discarded: Option<String>,
    view: View,
}

impl Admin {
    /// `manager` is given if this node runs services.
    #[must_use]
    pub fn new(node: Arc<dyn Node>, locks: Arc<Locks>, manager: Option<Manager>) -> Self {
        Self { store: Store { node, locks }, manager, reading: Arc::default() }
    }

    /// Reports on all services. While the volume is blocked, it uses the manager's copy of the definitions.
    ///
    /// # Errors
    /// The definitions cannot be read.
    pub async fn overview(&self) -> Result<Overview, LoadError> {
        let store = self.store.clone();
        let read = async {
            let reading = Arc::clone(&self.reading).lock_owned().await;
            // The task finishes the read even after a timeout.
            tokio::spawn(async move { (store.load().await, reading).0 }).await
        };
        let known = self.manager.as_ref().and_then(Manager::catalog);
        let view = self.view();
        // A health check must not wait for a peer that has failed.
        let is_stalled = view.as_ref().is_ok_and(|view| view.is_stalled);
        let limit = if is_stalled { STALLED_REPLY_TIMEOUT } else { REPLY_TIMEOUT };
        let read = pin!(timeout(if known.is_some() { limit } else { REPLY_TIMEOUT }, read));
        // It runs beside the read, and is awaited only if there are services.
        let survey = async { Some(self.collect_statuses_within(view.as_ref().ok()?, limit).await) };
        let mut survey = pin!(maybe_done(survey));
        let read = match select(read, survey.as_mut()).await {
            Either::Left((read, _)) => read,
            Either::Right(((), read)) => read.await,
        };
        let catalog = match read {
            Ok(Ok(loaded)) => Some(loaded?),
            _ => known,
        };
        let blocked = "cannot read the service definitions because the volume is blocked; see 'lunfs status'";
        let catalog = catalog.ok_or_else(|| LoadError::Unreadable(blocked.to_owned()))?;
        let standby = catalog.standby.iter().cloned().collect();
        let removed = catalog.handover.iter().filter(|name| catalog.service(name).is_none()).map(|name| quoted(name));
        let mut overview = Overview {
            services: Vec::new(),
            standby,
            removed: removed.collect(),
            is_foreign: self.store.is_foreign(&catalog),
        };
        if !catalog.services.is_empty() {
            let view = view.as_ref().map_err(|error| LoadError::Unreadable(error.clone()))?;
            survey.as_mut().await;
            let survey = survey.take_output().flatten().unwrap_or_default();
            overview.services = catalog.services.iter().map(|it| self.item(&catalog, it, view, &survey)).collect();
        }
        Ok(overview)
    }

    /// The effects and the probable mistakes of an edit. Changes nothing.
    ///
    /// # Errors
    /// [`Self::edit`] would refuse it.
    pub async fn plan(&self, edit: &Edit) -> Result<Plan, Rejection> {
        let Draft { previous, next, discarded, view } = &self.draft(edit).await?;
        let review = async |new: &Service| {
            let mut review = self.review_service(&new.definition, previous, view).await;
            // No other host is examined, so this one must meet the new needs of a service that may be running.
            let old = previous.service(&new.definition.name).filter(|old| old.enabled);
            review.is_candidate |= old.is_some_and(|old| !previous.spec(old).has_same_needs(&next.spec(new)));
            (Some(new.definition.name.clone()), review)
        };
        let is_changed = |new: &&Service| {
            let old = previous.service(&new.definition.name);
            old.is_none_or(|old| {
                old.definition != new.definition || previous.spec(old).needs_restart_for(&next.spec(new))
            })
        };
        let changed = next.services.iter().filter(is_changed);
        let mut reviews = join_all(changed.map(review).collect::<Vec<_>>()).await;
        match edit {
            Edit::Standby { node, .. } => reviews.push((None, self.review_standby(node, previous, next, view).await)),
            _ => reviews.extend(self.review_placement(previous, next, view).await),
        }
        if let Some(error) = discarded {
            let objections = vec![format!("this discards the definitions on the volume, which are invalid: {error}")];
            reviews.push((None, Review { objections, ..Review::default() }));
        }
        Ok(Plan { effects: next.effects_since(previous), reviews })
    }

    /// Stores an edit and announces it. Returns when the services that it removes or disables have stopped.
    ///
    /// # Errors
    /// The edit is invalid or cannot be stored, or a service has not stopped in time.
    pub async fn edit(&self, edit: &Edit) -> Result<Plan, Rejection> {
        let lock = self.store.lock().await?;
        let Draft { previous, mut next, discarded, view } = self.draft(edit).await?;
        next.on_link = review::on_link(&previous, &next).await;
        let effects = next.effects_since(&previous);
        if next.revision == previous.revision && discarded.is_none() {
            drop(lock);
        } else {
            self.store.commit(next.clone(), &events(edit, &effects, &view.own.name), lock).await?;
        }
        let deadline = Instant::now() + LOCK_TIMEOUT.max(previous.stop_timeout());
        let is_disabled = |name: &String| matches!(edit, Edit::Change(Change::Disable(disabled)) if disabled == name);
        let is_stopping = |(name, effect): &&(String, Effect)| {
            *effect == Effect::Disabled
                || is_disabled(name)
                || *effect == Effect::Removed && !next.handover.contains(name)
        };
        let stopping: Vec<String> = effects.iter().filter(is_stopping).map(|(name, _)| name.clone()).collect();
        let still_running = |names: Vec<String>| {
            format!("the change is stored, but service {} may still be running; see 'lunfs status'", names.join(" or "))
        };
        if !self.store.have_stopped(stopping.iter(), deadline - Instant::now()).await {
            return Err(still_running(stopping).into());
        }
        let failed = |error| format!("the change is stored, but has not taken effect yet: {error}");
        while next.handover != previous.handover && !self.store.end_handover().await.map_err(failed)? {
            if Instant::now() >= deadline {
                return Err(still_running(next.handover.into_iter().collect()).into());
            }
            tokio::time::sleep(REPLY_TIMEOUT / 100).await;
        }
        Ok(Plan { effects, reviews: Vec::new() })
    }

    async fn draft(&self, edit: &Edit) -> Result<Draft, Rejection> {
        let store = self.store.clone();
        let view = self.view()?;
        if view.peers.iter().any(|peer| peer.name.is_empty()) {
            let reason = "a node is joining, and its name is not known yet; nothing was changed. Try again";
            return Err(reason.to_owned().into());
        }
        let blocked = |_| "cannot read the service definitions; nothing was changed. See 'lunfs status'".to_owned();
        // The task finishes the read even after a timeout.
        let loaded = timeout(LOCK_TIMEOUT, tokio::spawn(async move { store.load().await })).await.map_err(blocked)?;
        let (previous, discarded) = match loaded.map_err(|error| error.to_string())? {
            Ok(catalog) => (catalog, None),
            Err(LoadError::Invalid(error)) if matches!(edit, Edit::Apply { prune: true, .. }) => {
                // The nodes still act on their last valid catalog, and must see a revision that they do not know.
                let mut last = self.manager.as_ref().and_then(Manager::catalog).unwrap_or_default();
                let known = self.collect_statuses(&view).await.candidates().map(|node| node.status.revision).max();
                last.revision = known.unwrap_or(0).max(last.revision).wrapping_add(1);
                // `manage` cannot change an invalid catalog, so an unmanaged service must not block its replacement.
                last.unmanaged.clear();
                (last, Some(error.to_string()))
            }
            Err(error) => return Err(error.to_string().into()),
        };
        let next = previous.edited(edit)?.with_handover_from(&previous)?;
        next.encode()?;
        self.check(edit, &previous, &next, &view).await?;
        Ok(Draft { previous, next, discarded, view })
    }

    fn view(&self) -> Result<View, String> {
        let view = self.store.node.view();
        view.ok_or_else(|| "this node is not a cluster member at present; see 'lunfs status'".to_owned())
    }
}

/// The events of an edit that the operator has made on `node`.
fn events(edit: &Edit, effects: &[(String, Effect)], node: &str) -> Vec<Event> {
    let changed = |service: &String, cause: String| Event::Service {
        service: service.clone(),
        kind: Kind::Changed,
        node: node.to_owned(),
        previous: None,
        cause,
    };
    match edit {
        Edit::Standby { node, is_standby } => vec![Event::Standby { node: node.clone(), is_standby: *is_standby }],
        Edit::Change(Change::Move { name, node }) => {
            vec![changed(name, format!("the operator has moved it to {node}"))]
        }
        Edit::Change(Change::Enable(name)) => vec![changed(name, "the operator has enabled it".to_owned())],
        Edit::Restart(name) => vec![changed(name, "the operator has restarted it".to_owned())],
        Edit::Unmanage(name) => vec![changed(name, "the operator has left it unmanaged".to_owned())],
        Edit::Manage(name) => vec![changed(name, "the operator has handed it back".to_owned())],
        Edit::Unmove(name) => vec![changed(name, "the operator has returned it to its priorities".to_owned())],
        _ => {
            let verb = |effect| match effect {
                Effect::Unchanged | Effect::RestartedWithPrerequisite => None,
                Effect::Restarted | Effect::Changed => Some("edited"),
                effect => Some(effect.name()),
            };
            let event = |(name, effect): &(String, Effect)| {
                Some(changed(name, format!("the operator has {} it", verb(*effect)?)))
            };
            effects.iter().filter_map(event).collect()
        }
    }
}
