//! Glimpses: the value that a glimpse returns was current at some time since the glimpse began.

use std::collections::BTreeMap;

use dlm::ResourceName;

/// A value that a resource had, and until when.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PastValue {
    pub bytes: Vec<u8>,
    /// `None` if the value is still current.
    pub until: Option<u64>,
}

/// Every value that each resource has had.
#[derive(Debug, Default)]
pub struct History(BTreeMap<ResourceName, Vec<PastValue>>);

impl History {
    /// Replaces the current value. `None`: the value is unknown.
    pub fn set(&mut self, name: ResourceName, bytes: Option<Vec<u8>>, now: u64) {
        let past = self.0.entry(name).or_default();
        for value in past.iter_mut().filter(|value| value.until.is_none()) {
            value.until = Some(now);
        }
        past.extend(bytes.map(|bytes| PastValue { bytes, until: None }));
    }

    /// Records a value that a holder supplied for a glimpse, which is current only at that moment.
    pub fn shown(&mut self, name: ResourceName, bytes: Vec<u8>, now: u64) {
        self.0.entry(name).or_default().push(PastValue { bytes, until: Some(now) });
    }

    pub fn check(&self, name: ResourceName, asked: u64, told: Option<&[u8]>) -> Result<(), String> {
        let Some(told) = told else { return Ok(()) };
        let past = self.0.get(&name).map_or(&[][..], Vec::as_slice);
        if past.iter().any(|value| value.bytes == told && value.until.is_none_or(|until| until >= asked)) {
            return Ok(());
        }
        Err(format!("glimpses: {name} was asked for at {asked} and is told to be {told:?}, but was {:?}", past.last()))
    }
}

#[test]
fn stale_glimpse_value_is_detected() {
    let name = ResourceName { class: dlm::Class(1), number: 1, generation: 1 };
    let mut history = History::default();
    history.set(name, Some(vec![1]), 10);
    history.set(name, Some(vec![2]), 20);
    assert!(history.check(name, 20, Some(&[1])).is_ok() && history.check(name, 30, Some(&[2])).is_ok());
    assert!(history.check(name, 21, Some(&[1])).is_err() && history.check(name, 0, Some(&[3])).is_err());
}
