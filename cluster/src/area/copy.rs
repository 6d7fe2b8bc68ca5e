//! Turns the bytes of a cluster area into those of an independent copy of the volume.
//!
//! Invariants
//! * The result holds neither the old key nor any byte of a corrupt record beyond its seal, because a corrupt header
//!   still contains most of the key.
//! * A valid record stays valid, and a corrupt one keeps its [`Flaw`].
//! * No node of the original can write to the copy, so each is recorded as stopped, without its process. Otherwise
//!   the first mount of the copy would fence nodes that are serving the original.
//! * The fencing policy is dropped. The copy has the original's UUID, so it would use the original's fence agent.

use zerocopy::FromBytes;

use super::descriptor::HostProcess;
use super::header::{FIELDS_END, Header};
use super::heartbeat::{Heartbeat, State, TieBreakFlags};
use super::join_request::JoinRequest;
use super::keys::KEYS_END;
use super::layout::{Layout, REGISTER_BYTES, SECTOR_BYTES};
use super::pointer::POINTER_BYTES;
use super::register::RegisterRecord;
use super::release::LunfsVersion;
use super::seal::{Flaw, Kind, RawSeal, SEAL_BYTES, Seal, check_form};
use super::survey::{entry_offsets, range};

/// Seals `area` and its `pointer` sector with `key`, and with `uuid` if given. Bytes outside the records become zero.
pub fn detach(area: &mut [u8], pointer: &mut [u8], uuid: Option<[u8; 16]>, key: [u8; 32]) {
    let old_area = area.to_vec();
    area.fill(0);
    let layout = Layout::of_len(area.len() as u64);
    let header_at = |offset| Header::decode(offset, old_area.get(range(offset, SECTOR_BYTES))?).ok();
    let old = layout.and_then(|layout| header_at(0).or_else(|| header_at(layout.header_b))).map(|header| header.seal);
    let convert = |kind, offset, record: &mut [u8]| match &old {
        Some(old) if old.open(kind, offset, record).is_ok() => {
            reseal(&Seal { cluster: uuid.unwrap_or(old.cluster), key }, kind, offset, record);
        }
        _ => scrub_invalid(kind, record),
    };
    convert(Kind::Pointer, POINTER_BYTES, pointer);
    for (kind, offset, len) in layout.iter().flat_map(records) {
        if let (Some(from), Some(to)) = (old_area.get(range(offset, len)), area.get_mut(range(offset, len))) {
            to.copy_from_slice(from);
            convert(kind, offset, to);
        }
    }
}

/// Kind, offset and length of every record.
fn records(layout: &Layout) -> Vec<(Kind, u64, u64)> {
    let mut records = vec![(Kind::Header, 0, SECTOR_BYTES), (Kind::Header, layout.header_b, SECTOR_BYTES)];
    records.extend((0..layout.claim_count).map(|index| (Kind::Claim, layout.join_request(index), SECTOR_BYTES)));
    for slot in layout.all_slots() {
        records.push((Kind::Heartbeat, layout.slot(slot), SECTOR_BYTES));
        records.extend([0, 1].map(|copy| (Kind::Register, layout.register(slot, copy), REGISTER_BYTES)));
    }
    records.extend(entry_offsets(layout).map(|offset| (Kind::Ring, offset, SECTOR_BYTES)));
    records
}

/// Seals a record that was valid under the old key, and marks its node as stopped and without a process.
fn reseal(seal: &Seal, kind: Kind, offset: u64, record: &mut [u8]) {
    // The key is the first field of a header.
    if let (Kind::Header, Some(key)) = (kind, record.get_mut(SEAL_BYTES..SEAL_BYTES + seal.key.len())) {
        key.copy_from_slice(&seal.key);
        for byte in record.iter_mut().take(KEYS_END).skip(FIELDS_END) {
            *byte = 0;
        }
    }
    seal.close(kind, offset, record);
    let version = Some(LunfsVersion::of_sector(record));
    let changed = match kind {
        Kind::Heartbeat => Heartbeat::decode(seal, offset, record).ok().map(|mut heartbeat| {
            if matches!(heartbeat.state, State::Bootstrapping | State::Member | State::Suspended) {
                heartbeat.state = State::Drained;
            }
            heartbeat.descriptor.host = HostProcess::default();
            heartbeat.encode_full(version, None, TieBreakFlags::default(), None, seal, offset)
        }),
        Kind::Claim => JoinRequest::decode(seal, offset, record).ok().map(|mut request| {
            request.descriptor.host = HostProcess::default();
            request.encode_full(version, &[], false, seal, offset)
        }),
        Kind::Register => RegisterRecord::decode(seal, offset, record).ok().map(|mut register| {
            register.descriptor.host = HostProcess::default();
            register.encode(seal, offset)
        }),
        _ => None,
    };
    if let Some(changed) = changed.filter(|changed| changed.len() == record.len()) {
        record.copy_from_slice(&changed);
    }
}

/// Replaces an invalid record by one that has the same flaw and no content.
fn scrub_invalid(kind: Kind, record: &mut [u8]) {
    let flaw = check_form(kind, record).err();
    let old = RawSeal::read_from_prefix(record).map(|(seal, _)| seal).ok();
    record.fill(0);
    match (flaw, old) {
        (Some(Flaw::Empty), _) | (_, None) => {}
        (Some(Flaw::Foreign), _) => {
            for byte in record.iter_mut().take(4) {
                *byte = 0xff;
            }
        }
        (_, Some(old)) => {
            let set = |record: &mut [u8], crc: u32| {
                if let Ok((seal, _)) = RawSeal::mut_from_prefix(record) {
                    *seal = RawSeal { crc32c: crc.into(), pad: 0.into(), mac: [0; 16], ..old };
                }
            };
            set(record, 0);
            let crc = crc32c::crc32c(record);
            set(record, if flaw == Some(Flaw::Torn) { !crc } else { crc });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::area::descriptor::NodeDescriptor;
    use crate::area::survey::Survey;
    use crate::id::{Generation, Nonce, SlotNo, SlotSet, Span};
    use crate::times::Lease;

    #[test]
    fn a_detached_area_keeps_records_and_flaws_but_not_key_or_processes() {
        let layout = Layout::SMALL;
        let seal = Seal { cluster: [1; 16], key: [0xa5; 32] };
        let header = Header { seal: seal.clone(), layout, lease: Lease::DEFAULT, device: Vec::new() };
        let heartbeat = Heartbeat {
            nonce: Nonce(5),
            generation: Generation(1),
            sequence: 9,
            state: State::Member,
            lease: Lease::DEFAULT,
            reachable: SlotSet(0),
            epoch: 1,
            latency: Span(0),
            descriptor: NodeDescriptor {
                name: "a".into(),
                host: HostProcess { pid: 7, ..HostProcess::default() },
                ..NodeDescriptor::default()
            },
        };
        let mut area = vec![0; range(0, layout.len).len()];
        let mut put = |offset, bytes: &[u8]| area[range(offset, bytes.len() as u64)].copy_from_slice(bytes);
        let slot = |number| layout.slot(SlotNo(number));
        put(0, &header.encode(0));
        put(1000, b"torn");
        put(layout.header_b, &header.encode(layout.header_b));
        put(slot(0), &heartbeat.encode_full(Some(LunfsVersion::own()), None, Default::default(), None, &seal, slot(0)));
        put(slot(1), &heartbeat.encode(&seal, slot(0)));
        put(slot(2), &heartbeat.encode(&Seal { key: [2; 32], ..seal.clone() }, slot(2)));
        put(slot(3), &header.encode(slot(3)));
        put(slot(4), &seal.key);
        put(layout.len - 32, &seal.key);
        let flaws = |survey: &Survey| survey.slots.iter().map(|slot| slot.heartbeat.corruption()).collect::<Vec<_>>();
        let before = Survey::decode(&header, &area);

        detach(&mut area, &mut [0; 4096], None, [3; 32]);
        assert!(!area.windows(8).any(|bytes| bytes == [0xa5; 8]));
        let header = Header::decode(layout.header_b, &area[range(layout.header_b, SECTOR_BYTES)]).unwrap();
        assert_eq!(header.seal.key, [3; 32]);
        let after = Survey::decode(&header, &area);
        assert_eq!((after.headers[0].corruption(), flaws(&after)), (Some(Flaw::Torn), flaws(&before)));
        assert_eq!(flaws(&after).iter().flatten().count(), 4);
        assert_eq!(LunfsVersion::of_sector(&area[range(slot(0), SECTOR_BYTES)]), LunfsVersion::own());
        let descriptor = NodeDescriptor { name: "a".into(), ..NodeDescriptor::default() };
        assert_eq!(after.slots[0].heartbeat.record, Ok(Heartbeat { state: State::Drained, descriptor, ..heartbeat }));
    }
}
