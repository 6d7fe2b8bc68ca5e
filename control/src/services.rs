//! The client's commands about services. With a daemon of late 0.1.0, they fall back to that release's commands.

use service::admin::{Overview, Plan, Report};
use service::catalog::{Change, Rejection};
use service::edit::Edit;
use service::options::Options;

use super::client::{Client, ControlError};
use super::{ExtendedCommand, ServiceRequest};

const fn released(request: ServiceRequest) -> ExtendedCommand {
    ExtendedCommand::Service { request }
}

impl Client {
    /// The services of the volume.
    ///
    /// # Errors
    /// As [`Client::call_extended`].
    pub fn services(&self) -> Result<Overview, ControlError> {
        match self.reply_to(ExtendedCommand::Services) {
            Err(error) if error.is_unknown_command() => {
                self.reply_to::<Vec<Report>>(released(ServiceRequest::List)).map(Overview::from)
            }
            reply => reply,
        }
    }

    /// Stores `edit`, or only reviews it.
    ///
    /// # Errors
    /// As [`Client::call_extended`].
    pub fn edit_services(&self, edit: &Edit, dry_run: bool) -> Result<Result<Plan, Rejection>, ControlError> {
        let unknown = match self.reply_to(ExtendedCommand::EditServices { edit: edit.clone(), dry_run }) {
            Err(error) if error.is_unknown_command() => error,
            reply => return reply,
        };
        let change = match edit {
            Edit::Change(change) => change.clone(),
            Edit::Add(spec) if spec.options == Options::default() => Change::Add(spec.definition.clone()),
            _ => return Err(unknown),
        };
        let mut plan = Plan::default();
        if !dry_run {
            self.call_extended(released(ServiceRequest::Change(change)))?;
        } else if let Change::Add(definition) = change {
            let name = definition.name.clone();
            plan.reviews.push((Some(name), self.reply_to(released(ServiceRequest::Review(definition)))?));
        }
        Ok(Ok(plan))
    }
}
