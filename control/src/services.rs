//! The client's commands about services.

use service::admin::{Overview, Plan};
use service::catalog::Rejection;
use service::edit::Edit;

use super::Command;
use super::client::{Client, ControlError};

impl Client {
    /// The services of the volume.
    pub fn services(&self) -> Result<Overview, ControlError> {
        self.reply_to(Command::Services)
    }

    /// Stores `edit`, or only reviews it.
    pub fn edit_services(&self, edit: &Edit, dry_run: bool) -> Result<Result<Plan, Rejection>, ControlError> {
        self.reply_to(Command::EditServices { edit: edit.clone(), dry_run })
    }
}
