//! Parses and prints the method names of `lunfs fence`, and words the warnings about unsafe methods.

use cluster::area::descriptor::{Fences, NodeDescriptor};
use cluster::area::policy::{Policy, Reserve};
use cluster::id::Span;

/// The risk of the method `silence`.
pub const SILENCE_WARNING: &str = "Silence counts as fencing, which is unsafe: a node that is paused for more than a \
                                   minute, or a write that is delayed that long, can corrupt the volume.";
/// Part of each warning about a method that can corrupt the volume.
pub const IS_UNSAFE: &str = "is unsafe";
/// The words that mark a method whose last attempt has failed, as opposed to one whose probe has.
pub const COULD_NOT_FENCE: &str = "could not fence";

/// Part of the warning about nodes that only the method `reboot` covers.
pub const WAITS_FOR_REBOOT: &str = "takeover waits for a reboot";

/// The warning about a node that announces a watchdog which may not stop its writes.
#[must_use]
pub fn watchdog_warning(node: &NodeDescriptor) -> Option<String> {
    (node.watchdog > Span(0) && node.fences.has(Fences::UNSAFE_WATCHDOG)).then(|| {
        format!(
            "The watchdog of node {} {IS_UNSAFE}: it is virtual or softdog, so the node can write after a takeover.",
            node.name
        )
    })
}

/// The warning about a virtual machine whose agent relies on a watchdog.
#[must_use]
pub fn agent_warning(node: &NodeDescriptor) -> Option<String> {
    node.fences.has(Fences::UNSAFE_AGENT).then(|| {
        format!(
            "The fence agent of node {} {IS_UNSAFE}: fence_sbd relies on a watchdog, which stops while a virtual \
             machine is paused, so the node can write after a takeover. Use the agent for its hypervisor.",
            node.name
        )
    })
}

const RESERVE_WORDS: [(&str, Reserve); 4] = [
    ("reservation", Reserve::Auto),
    ("no-reservation", Reserve::Never),
    ("scsi-pr", Reserve::Scsi),
    ("nvme", Reserve::Nvme),
];

/// The policy that consists of these methods. Reservations are included unless a word says otherwise.
///
/// # Errors
/// A word is unknown or contradicts another one.
pub fn parse<S: AsRef<str>>(words: &[S]) -> Result<Policy, String> {
    let mut policy = Policy::default();
    let mut reserve_word = None;
    for word in words {
        // The mount option's names are accepted too.
        match if word.as_ref() == "auto" { "reservation" } else { word.as_ref() } {
            "agent" => policy.agent = true,
            "watchdog" => policy.watchdog = true,
            "silence" | "lease" => policy.silence = true,
            word => {
                let Some((word, reserve)) = RESERVE_WORDS.into_iter().find(|(known, _)| *known == word) else {
                    // The rest may be agent options with a secret.
                    let name = word.split([':', ',', '=']).next().unwrap_or_default().escape_debug();
                    return Err(format!(
                        "{name}: unknown method or syntax; expected reservation, no-reservation, scsi-pr, nvme, \
                         agent[=FILE], watchdog[=DEVICE] or silence"
                    ));
                };
                if let Some(other) = reserve_word.replace(word).filter(|other| *other != word) {
                    return Err(format!("{other} and {word} contradict each other; give one of them"));
                }
                policy.reserve = reserve;
            }
        }
    }
    Ok(policy)
}

/// The methods of a policy, in fencing order.
#[must_use]
pub fn words(policy: Policy) -> Vec<String> {
    let reserve = RESERVE_WORDS.map(|(word, reserve)| (word, reserve == policy.reserve));
    let others = [("agent", policy.agent), ("watchdog", policy.watchdog), ("silence", policy.silence)];
    reserve.into_iter().chain(others).filter(|(_, is_set)| *is_set).map(|(word, _)| word.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn methods_add_to_reservations() {
        assert_eq!(words(parse(&["watchdog", "agent"]).unwrap()), ["reservation", "agent", "watchdog"]);
        assert_eq!(words(parse(&["lease", "no-reservation"]).unwrap()), ["no-reservation", "silence"]);
        assert!(parse(&["auto", "no-reservation"]).unwrap_err().contains("contradict"));
        assert!(!parse(&["agent:fence_pve,password=hunter2"]).unwrap_err().contains("hunter2"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_accepted_list_survives_printing(list in prop::collection::vec("agent|watchdog|lease|auto|nvme|scsi-pr|.{0,3}", 0..4)) {
            match parse(&list) {
                Ok(policy) => prop_assert_eq!(parse(&words(policy)), Ok(policy)),
                Err(message) => prop_assert!(!message.contains(char::is_control)),
            }
        }
    }
}
