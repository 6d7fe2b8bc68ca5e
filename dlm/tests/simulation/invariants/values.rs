//! LVBs: a valid LVB that is granted with a mode above CR is the one that the last holder of PW or EX set.

use std::collections::BTreeMap;

use dlm::{LockValueBlock, Mode, ResourceName};

/// The LVB that a resource must have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExpectedValue {
    Set(Vec<u8>),
    /// The resource has been without locks since the LVB was set, so the LVB may be gone with it.
    MaybeFreed(Vec<u8>),
    /// A holder of PW or EX has failed, so the LVB is unknown.
    Lost,
}

pub fn check(
    expected_values: &BTreeMap<ResourceName, ExpectedValue>,
    name: ResourceName,
    mode: Mode,
    value: Option<&LockValueBlock>,
) -> Result<(), String> {
    let Some(value) = value.filter(|value| value.valid) else { return Ok(()) };
    if matches!(mode, Mode::Null | Mode::ConcurrentRead) {
        return Ok(());
    }
    match expected_values.get(&name) {
        Some(ExpectedValue::Set(bytes) | ExpectedValue::MaybeFreed(bytes)) if bytes[..] == value.bytes[..] => Ok(()),
        expected => {
            Err(format!("values: {name} is granted in {mode} with {:?}, but the truth is {expected:?}", value.bytes))
        }
    }
}

/// Checks that, while no node fails, joins and clean leaves do not lose the LVB of a resource that has a holder.
pub fn check_kept(
    expected_values: &BTreeMap<ResourceName, ExpectedValue>,
    name: ResourceName,
    mode: Mode,
    value: Option<&LockValueBlock>,
    others_hold: bool,
) -> Result<(), String> {
    let is_set = matches!(expected_values.get(&name), Some(ExpectedValue::Set(_)));
    if others_hold
        && is_set
        && mode != Mode::Null
        && mode != Mode::ConcurrentRead
        && value.is_none_or(|value| !value.valid)
    {
        return Err(format!(
            "values: {name} is granted in {mode} with {value:?}, but nobody has died: {:?}",
            expected_values.get(&name)
        ));
    }
    Ok(())
}
