//! Fuzzes the decoders of reservation replies. None may panic or return more than its limits allow.

use node::fence::reservation::Reservations;
use node::fence::{nvme, scsi};
use test_kit::Rng;

/// A disk that returns random replies.
struct RandomDisk(Rng);

impl RandomDisk {
    fn fill_reply(&mut self, reply: &mut [u8]) -> usize {
        let len = if self.0.permille(500) { self.0.index(64) } else { self.0.index(reply.len() + 1) };
        for byte in reply.iter_mut().take(len) {
            *byte = if self.0.permille(600) { 0 } else { self.0.next_u64() as u8 };
        }
        len
    }
}

impl scsi::Carrier for RandomDisk {
    fn send(&mut self, _: &[u8], _: &[u8]) -> std::io::Result<()> {
        Ok(())
    }

    fn fetch(&mut self, _: &[u8], reply: &mut [u8]) -> std::io::Result<usize> {
        Ok(self.fill_reply(reply))
    }
}

impl nvme::Carrier for RandomDisk {
    fn run(&mut self, _: nvme::Command, data: &mut [u8]) -> std::io::Result<()> {
        self.fill_reply(data);
        Ok(())
    }
}

/// Queries the keys and the reservation, and returns whether the latter query succeeds. Asserts that there are no more
/// keys than fit into a reply.
fn query(disk: &mut dyn Reservations) -> bool {
    let keys = disk.keys();
    assert!(keys.as_ref().is_ok_and(|keys| keys.len() <= 1024) || keys.is_err());
    disk.is_reserved().is_ok()
}

#[test]
fn no_reply_causes_a_panic_or_exceeds_limits() {
    const COUNT: u64 = 2500;
    let first = test_kit::seeds::first();
    let mut accepted = [0; 2];
    for seed in first..first + COUNT {
        println!("seed {seed}");
        accepted[0] += u64::from(query(&mut scsi::Scsi(RandomDisk(Rng::from_state(seed)))));
        accepted[1] += u64::from(query(&mut nvme::Nvme(RandomDisk(Rng::from_state(seed)))));
    }
    // The test would prove little if the decoders rejected nearly all replies.
    assert!(accepted.iter().all(|accepted| *accepted > COUNT / 125), "{accepted:?}");
}
