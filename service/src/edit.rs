//! The changes that an operator can make to a catalog, and their effect on running services.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::catalog::{Catalog, Change, Rejection, Service, shared};
use crate::definition::{Invalid, quoted, require, validate_node};
use crate::options::{Options, Spec};

/// A change of the catalog. It takes effect as a whole or not at all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Edit {
    /// A change of one service without options.
    Change(Change),
    /// Adds an enabled service.
    Add(Box<Spec>),
    /// Replaces the settings of a service.
    Set {
        /// The settings that the operator has seen. The edit is refused if they are outdated.
        old: Box<Spec>,
        /// The new settings, with the same name.
        new: Box<Spec>,
    },
    /// Adds or replaces services.
    Apply {
        /// Each service, and whether it is enabled. `None` keeps the state of an existing service.
        services: Vec<(Spec, Option<bool>)>,
        /// Whether to remove all other services.
        prune: bool,
    },
    /// Returns a service to its priorities.
    Unmove(String),
    /// Keeps all services off a node, or ends that.
    Standby {
        /// The name of the node.
        node: String,
        /// Its new state.
        is_standby: bool,
    },
    /// Stops a service and starts it again on the same node, and clears its failures.
    Restart(String),
    /// Leaves a service and its group to the operator.
    Unmanage(String),
    /// Hands a service and its group back, and clears their failures.
    Manage(String),
}

/// The effect of an edit on one service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    /// It is new.
    Added,
    /// It stops, and its definition is deleted.
    Removed,
    /// It was disabled, and starts.
    Enabled,
    /// It stops.
    Disabled,
    /// It restarts, because its settings change or the operator has asked for that.
    Restarted,
    /// Its settings stay, but it restarts because a service that it starts after does.
    RestartedWithPrerequisite,
    /// Its settings change without a restart. It moves if its priorities call for that.
    Changed,
    /// None.
    Unchanged,
}

impl Effect {
    /// The name in output and events.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Added => "added",
            Self::Removed => "removed",
            Self::Enabled => "enabled",
            Self::Disabled => "disabled",
            Self::Restarted | Self::RestartedWithPrerequisite => "restarted",
            Self::Changed => "changed",
            Self::Unchanged => "unchanged",
        }
    }
}

impl Catalog {
    /// The catalog after `edit`. It keeps its revision if nothing changes.
    ///
    /// # Errors
    /// The service is unknown, or the result would be invalid.
    pub fn edited(&self, edit: &Edit) -> Result<Self, Rejection> {
        let mut next = self.clone();
        next.revision = self.revision.wrapping_add(1);
        next.apply(edit)?;
        let next = next.validated()?;
        // `disable` is the way to end a maintenance without a start.
        if !matches!(edit, Edit::Unmanage(_) | Edit::Manage(_) | Edit::Change(Change::Disable(_))) {
            self.check_unmanaged_groups(&next)?;
        }
        let is_same = (&next.services, &next.options, &next.standby, &next.unmanaged)
            == (&self.services, &self.options, &self.standby, &self.unmanaged);
        Ok(if is_same { self.clone() } else { next })
    }

    /// Refuses to change a group with an unmanaged service, because no node would carry the change out.
    fn check_unmanaged_groups(&self, next: &Self) -> Result<(), Rejection> {
        let group = |catalog: &Self, name: &str| -> Vec<(Service, Options)> {
            catalog.group(name).into_iter().map(|it| (it.clone(), catalog.options(it).clone())).collect()
        };
        match self.unmanaged.iter().find(|name| group(self, name) != group(next, name)) {
            Some(name) => {
                let reason =
                    format!("service {name} is unmanaged; nothing was changed. Run 'lunfs service manage' first");
                Err(Rejection::of(name, "", reason))
            }
            None => Ok(()),
        }
    }

    fn apply(&mut self, edit: &Edit) -> Result<(), Invalid> {
        let revision = self.revision;
        match edit {
            Edit::Change(Change::Add(definition)) => self.add(&Spec::new(definition.clone(), Options::default())),
            Edit::Add(spec) => self.add(spec),
            Edit::Change(Change::Remove(name)) => {
                self.find(name)?;
                self.services.retain(|service| service.definition.name != *name);
            }
            Edit::Change(Change::Enable(name)) => {
                let service = self.find(name)?;
                service.enabled = true;
                service.reset_at = revision;
            }
            Edit::Change(Change::Disable(name)) => {
                // The dependent would stop too, and neither `manage` nor `enable` could then start it.
                let needs_it = |it: &&Service| self.is_unmanaged(it) && self.options(it).after.contains(name);
                if let Some(dependent) = self.services.iter().find(needs_it) {
                    let dependent = &dependent.definition.name;
                    return Err(Invalid(format!(
                        "service {dependent} is unmanaged and needs {name}; disable it first"
                    )));
                }
                self.find(name)?.enabled = false;
            }
            Edit::Change(Change::Move { name, node }) => {
                require!(self.find(name)?.enabled, "service {name} is disabled; enable it first");
                require!(!self.standby.contains(node), "node {node} is in standby; run 'lunfs unstandby' first");
                for service in self.group_of(name) {
                    service.moved_to = Some(node.clone());
                    service.moved_at = revision;
                    service.reset_at = revision;
                }
            }
            Edit::Restart(name) => {
                let service = self.find(name)?;
                require!(service.enabled, "service {name} is disabled; start it with 'lunfs service enable'");
                service.reset_at = revision;
                self.restarted_at.insert(name.clone(), revision);
            }
            Edit::Unmanage(name) => {
                require!(self.find(name)?.enabled, "service {name} is disabled; enable it first");
                let group: Vec<String> = self.group(name).iter().map(|it| it.definition.name.clone()).collect();
                self.unmanaged.extend(group);
            }
            Edit::Manage(name) => {
                self.find(name)?;
                let mut unmanaged = std::mem::take(&mut self.unmanaged);
                for service in self.group_of(name) {
                    if unmanaged.remove(&service.definition.name) {
                        service.reset_at = revision;
                    }
                }
                self.unmanaged = unmanaged;
            }
            Edit::Unmove(name) => {
                self.find(name)?;
                for service in self.group_of(name) {
                    service.moved_to = None;
                    service.moved_at = revision;
                }
            }
            Edit::Set { old, new } => {
                let name = &new.definition.name;
                let current = self.find(name)?.clone();
                require!(self.spec(&current) == **old, "service {name} was changed meanwhile; repeat the command");
                self.replace(new, None)?;
            }
            Edit::Apply { services, prune } => {
                let mut names = BTreeSet::new();
                for (spec, enabled) in services {
                    let name = &spec.definition.name;
                    require!(names.insert(name), "service {} is defined twice", quoted(name));
                    if self.service(name).is_none() {
                        self.add(spec);
                    }
                    self.replace(spec, *enabled)?;
                }
                self.services.retain(|service| !prune || names.contains(&service.definition.name));
            }
            Edit::Standby { node, is_standby } => {
                validate_node(node)?;
                self.standby.retain(|listed| listed != node);
                self.standby.extend(is_standby.then(|| node.clone()));
            }
        }
        Ok(())
    }

    fn add(&mut self, spec: &Spec) {
        let definition = spec.definition.clone();
        let reset_at = self.revision;
        self.options.insert(definition.name.clone(), spec.options.clone());
        self.services.push(Service { definition, enabled: true, moved_to: None, moved_at: 0, reset_at });
    }

    fn replace(&mut self, new: &Spec, enabled: Option<bool>) -> Result<(), Invalid> {
        let name = &new.definition.name;
        let revision = self.revision;
        let old_options = self.options.insert(name.clone(), new.options.clone()).unwrap_or_default();
        let service = self.find(name)?;
        let old = Spec::new(std::mem::replace(&mut service.definition, new.definition.clone()), old_options);
        let may_fix_a_failure = old.needs_restart_for(new)
            || old.definition.check != new.definition.check
            || old.options.start_timeout() != new.options.start_timeout()
            || !service.enabled && enabled == Some(true);
        if may_fix_a_failure {
            service.reset_at = revision;
        }
        service.enabled = enabled.unwrap_or(service.enabled);
        service.moved_to.take_if(|node| !new.definition.allows(node));
        Ok(())
    }

    fn find(&mut self, name: &str) -> Result<&mut Service, Invalid> {
        let found = self.services.iter_mut().find(|service| service.definition.name == name);
        found.ok_or_else(|| Invalid(format!("no service is called '{}'; see 'lunfs service list'", quoted(name))))
    }

    fn group_of(&mut self, name: &str) -> impl Iterator<Item = &mut Service> {
        let keys: Vec<_> = self.group(name).into_iter().map(Service::key).collect();
        self.services.iter_mut().filter(move |service| keys.contains(&service.key()))
    }

    /// Starts or extends the handover, so that no service starts beside an instance of `previous` that it replaces.
    /// A new program may replace any that is dropped, because two programs can use the same data.
    pub(crate) fn with_handover_from(mut self, previous: &Self) -> Result<Self, Rejection> {
        let name = |service: &Service| service.definition.name.clone();
        let mut handover = std::mem::take(&mut self.handover);
        for old in &previous.services {
            let has_new_program = |new: &Service| {
                let old = previous.service(&new.definition.name);
                old.is_none_or(|old| old.definition.program != new.definition.program)
            };
            let drops_program = self.service(&old.definition.name).is_some_and(has_new_program);
            let is_heir = |new: &&Service| {
                new.key() != old.key()
                    && (shared(&old.definition, &new.definition).is_some() || drops_program && has_new_program(new))
            };
            let heirs: Vec<String> = self.services.iter().filter(is_heir).map(name).collect();
            if !heirs.is_empty() || self.service(&old.definition.name).is_none() {
                handover.extend(heirs.into_iter().chain([name(old)]));
            }
        }
        if !handover.is_empty() {
            let is_new = |new: &&Service| {
                let old = previous.service(&new.definition.name);
                old.map(|old| &old.definition).is_none_or(|old| {
                    old.program != new.definition.program
                        || new.definition.addresses.iter().any(|address| !old.addresses.contains(address))
                })
            };
            handover.extend(self.services.iter().filter(is_new).map(name));
        }
        self.handover = handover;
        self.validated()
    }

    /// The catalog without its handover.
    pub(crate) fn without_handover(mut self) -> Result<Self, Rejection> {
        self.handover.clear();
        self.validated()
    }

    /// The effect on each service of replacing `previous`: first the removed ones, then the others in start order.
    pub(crate) fn effects_since(&self, previous: &Self) -> Vec<(String, Effect)> {
        let names = previous.services.iter().map(|service| &service.definition.name);
        let removed = names.filter(|name| self.service(name).is_none());
        let mut effects: Vec<_> = removed.map(|name| (name.clone(), Effect::Removed)).collect();
        for new in self.in_start_order() {
            let name = &new.definition.name;
            let spec = self.spec(new);
            let follows = effects.iter().any(|(other, effect)| {
                let starts = matches!(effect, Effect::Added | Effect::Restarted | Effect::RestartedWithPrerequisite);
                starts && spec.options.after.contains(other)
            });
            let effect = match previous.service(name).map(|old| (old.enabled, previous.spec(old))) {
                None => Effect::Added,
                Some((false, _)) if new.enabled => Effect::Enabled,
                Some((true, _)) if !new.enabled => Effect::Disabled,
                Some(_) if self.restarted_at.get(name) > previous.restarted_at.get(name) => Effect::Restarted,
                Some((true, old)) if old == spec && follows => Effect::RestartedWithPrerequisite,
                Some((true, old)) if old.needs_restart_for(&spec) || follows => Effect::Restarted,
                Some((_, old)) if old != spec => Effect::Changed,
                Some(_) => Effect::Unchanged,
            };
            effects.push((name.clone(), effect));
        }
        effects
    }
}
