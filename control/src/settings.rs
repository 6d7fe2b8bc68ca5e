//! The settings of a volume and of one of its nodes, as `lunfs get` shows them.

use serde::{Deserialize, Serialize};

/// The settings that are in force on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    pub values: Vec<Setting>,
    /// The usage of users and groups is being counted, so it is too low.
    pub is_counting: bool,
    /// Where the request, or else the mount, has changed a setting of the other nodes or was overruled by one.
    pub warnings: Vec<String>,
}

/// One setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    pub name: String,
    /// As an operator would type it.
    pub value: String,
    /// It is stored on the volume, and applies to all nodes.
    pub is_shared: bool,
}

impl Settings {
    /// The value of the setting called `name`.
    #[must_use]
    pub fn value(&self, name: &str) -> Option<&str> {
        self.values.iter().find(|setting| setting.name == name).map(|setting| setting.value.as_str())
    }
}
