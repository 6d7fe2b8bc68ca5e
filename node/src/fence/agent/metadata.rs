//! Parses the XML that a fence agent prints for the action `metadata`.

use std::collections::BTreeSet;

/// The facts that decide whether an agent is safe to use.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Metadata {
    pub(super) name: Option<String>,
    parameters: BTreeSet<String>,
    actions: BTreeSet<String>,
    /// The agent cuts a machine off from storage and leaves it running.
    pub(super) is_fabric: bool,
}

impl Metadata {
    /// `None` if `output` is not the metadata of an agent.
    pub(super) fn parse(output: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(output);
        let options = roxmltree::ParsingOptions { allow_dtd: true, nodes_limit: 20_000, ..Default::default() };
        // Warnings of the interpreter may precede the document.
        let document = roxmltree::Document::parse_with_options(text.get(text.find('<')?..)?, options).ok()?;
        let root = Some(document.root_element()).filter(|root| root.has_tag_name("resource-agent"))?;
        let elements = |tag: &'static str| root.descendants().filter(move |node| node.has_tag_name(tag));
        let names = |tag| elements(tag).filter_map(|node| node.attribute("name")).map(canonical).collect();
        // Fabric agents ask the cluster to run `on` automatically when a node starts.
        let is_fabric = elements("action").any(|action| {
            action.attribute("name") == Some("on") && matches!(action.attribute("automatic"), Some("1" | "true"))
        });
        let name = root.attribute("name").map(str::to_owned);
        Some(Self { name, parameters: names("parameter"), actions: names("action"), is_fabric })
    }

    pub(super) fn has_parameter(&self, name: &str) -> bool {
        self.parameters.contains(&canonical(name))
    }

    pub(super) fn has_action(&self, name: &str) -> bool {
        self.actions.contains(name)
    }

    /// Whether `plug` selects the machine. Agents for management controllers list it, but need `port_as_ip` to use it.
    pub(super) fn uses_plug(&self, options: &[(String, String)]) -> bool {
        let is_true = |value: &str| ["1", "yes", "on", "true"].contains(&value.to_ascii_lowercase().as_str());
        let as_ip = options.iter().any(|(name, value)| canonical(name) == "port_as_ip" && is_true(value));
        (self.has_parameter("plug") || self.has_parameter("port")) && (as_ip || !self.has_parameter("port_as_ip"))
    }
}

/// Agents treat `-` and `_` in names alike.
pub(super) fn canonical(name: &str) -> String {
    name.trim().replace('-', "_")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const SAMPLE: &str = r#"<?xml version="1.0" ?><resource-agent name="x"><parameters><parameter name="plug"/>
        <parameter name="port_as_ip"/></parameters><actions><action name="on" automatic="0"/></actions></resource-agent>"#;

    #[test]
    fn a_controller_agent_uses_plug_only_with_port_as_ip() {
        let metadata = Metadata::parse(SAMPLE.as_bytes()).unwrap();
        assert!(!metadata.is_fabric && !metadata.uses_plug(&[]));
        assert!(metadata.uses_plug(&[("port-as-ip".to_owned(), "1".to_owned())]));
        assert!(!metadata.uses_plug(&[("port_as_ip".to_owned(), "0".to_owned())]));
        assert_eq!(Metadata::parse(b"<html/>"), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn truncated_metadata_is_rejected(end in 0..SAMPLE.len(), noise in any::<(usize, u8)>()) {
            let mut bytes = SAMPLE.as_bytes()[..end].to_vec();
            prop_assert_eq!(Metadata::parse(&bytes), None);
            bytes.insert(noise.0 % (end + 1), noise.1);
            bytes.push(b'<');
            prop_assert_eq!(Metadata::parse(&bytes), None);
        }
    }
}
