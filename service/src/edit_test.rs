//! Tests the edits of a catalog.

use crate::catalog::{Catalog, Change};
use crate::definition::{Definition, Program};
use crate::edit::{Edit, Effect};
use crate::options::{Options, Spec};

pub(crate) fn spec(name: &str, nodes: &[&str], after: &[&str]) -> Spec {
    let words = |words: &[&str]| words.iter().map(ToString::to_string).collect();
    let (name, program) = (name.to_owned(), Program::Command(vec![name.to_owned()]));
    let definition =
        Definition { name, nodes: words(nodes), addresses: Vec::new(), failback: true, check: None, program };
    Spec::new(definition, Options { after: words(after), ..Options::default() })
}

pub(crate) fn apply(specs: &[Spec]) -> Edit {
    Edit::Apply { services: specs.iter().map(|spec| (spec.clone(), None)).collect(), prune: true }
}

fn catalog(specs: &[Spec]) -> Catalog {
    Catalog::default().edited(&apply(specs)).unwrap()
}

fn changed(mut spec: Spec, change: fn(&mut Spec)) -> Spec {
    change(&mut spec);
    spec
}

fn with_address(spec: Spec) -> Spec {
    changed(spec, |spec| spec.definition.addresses.push("192.0.2.80/24".parse().unwrap()))
}

#[test]
fn only_the_program_its_environment_and_its_addresses_restart_a_service_and_its_dependents() {
    let (db, web, other) = (spec("db", &[], &[]), spec("web", &[], &["db"]), spec("other", &[], &[]));
    let before = catalog(&[web.clone(), db.clone(), other.clone()]);
    let effects = |db: Spec| {
        let after = before.edited(&apply(&[db, web.clone(), other.clone()])).unwrap();
        let effects: Vec<Effect> = after.effects_since(&before).into_iter().map(|(_, effect)| effect).collect();
        (after.revision - before.revision, effects)
    };
    assert_eq!(effects(db.clone()), (0, vec![Effect::Unchanged; 3]));
    for change in [
        (|db| db.definition.nodes.push("a".to_owned())) as fn(&mut Spec),
        |db| db.definition.check = Some("true".to_owned()),
        |db| db.options.stop_timeout_ms = Some(5000),
    ] {
        assert_eq!(
            effects(changed(db.clone(), change)),
            (1, vec![Effect::Changed, Effect::Unchanged, Effect::Unchanged])
        );
    }
    let restarted = vec![Effect::Restarted, Effect::RestartedWithPrerequisite, Effect::Unchanged];
    assert_eq!(effects(with_address(db.clone())), (1, restarted.clone()));
    assert_eq!(effects(changed(db, |db| db.options.user = Some("nobody".to_owned()))), (1, restarted));
}

#[test]
fn an_order_that_no_node_could_follow_is_refused() {
    let refusal = |specs: &[Spec]| Catalog::default().edited(&apply(specs)).unwrap_err().reason;
    assert!(refusal(&[spec("a", &[], &["a"])]).ends_with("cycle: a after a"));
    let cycle = [spec("d", &[], &["a"]), spec("a", &[], &["b"]), spec("b", &[], &["c"]), spec("c", &[], &["a"])];
    assert!(refusal(&cycle).ends_with("cycle: a after b after c after a"));
    assert!(refusal(&[spec("a", &[], &["b"])]).contains("would not be defined"));
    assert!(refusal(&[spec("a", &["n1"], &["b"]), spec("b", &["n2"], &[])]).contains("no node in common"));
    let pair = catalog(&[spec("web", &[], &["db"]), spec("db", &[], &[])]);
    assert!(
        pair.edited(&Edit::Change(Change::Remove("db".to_owned())))
            .unwrap_err()
            .to_string()
            .contains("web starts after 'db'")
    );
}

#[test]
fn a_service_that_may_replace_another_waits_for_it() {
    let (a, b, c) = (spec("a", &[], &[]), spec("b", &[], &[]), spec("c", &[], &[]));
    let before = catalog(&[with_address(a.clone()), b.clone()]);
    let handover = |specs: &[Spec]| {
        let after = before.edited(&apply(specs)).unwrap().with_handover_from(&before).unwrap();
        after.handover.into_iter().collect::<String>()
    };
    assert_eq!(handover(&[with_address(a.clone()), b.clone(), c.clone()]), "");
    assert_eq!(handover(&[a.clone(), b.clone()]), "");
    assert_eq!(handover(&[with_address(a.clone()), c]), "bc");
    assert_eq!(handover(&[changed(b.clone(), |b| b.options.user = Some("nobody".to_owned()))]), "a");
    let renewed = changed(b.clone(), |b| b.definition.program = Program::Unit("b".to_owned()));
    assert_eq!(handover(&[a.clone(), renewed.clone()]), "");
    assert_eq!(handover(&[a.clone(), renewed, spec("d", &[], &[])]), "bd");
    assert_eq!(handover(&[a, with_address(b)]), "ab");
}

#[test]
fn only_disable_and_manage_change_an_unmanaged_group() {
    let (db, web, other) = (spec("db", &[], &[]), spec("web", &[], &["db"]), spec("other", &[], &[]));
    let unmanaged = catalog(&[db.clone(), web.clone(), other.clone()]).edited(&Edit::Unmanage("web".into())).unwrap();
    assert_eq!(Vec::from_iter(&unmanaged.unmanaged), ["db", "web"]);
    for edit in [
        Edit::Restart("db".into()),
        Edit::Unmove("db".into()),
        Edit::Change(Change::Move { name: "db".into(), node: "a".into() }),
        Edit::Change(Change::Enable("db".into())),
        Edit::Change(Change::Remove("web".into())),
        Edit::Add(spec("cache", &[], &["db"]).into()),
        apply(&[with_address(db.clone()), web.clone()]),
        apply(&[changed(db.clone(), |db| db.options.after.push("other".into())), web.clone(), other]),
        apply(&[]),
    ] {
        assert!(unmanaged.edited(&edit).unwrap_err().reason.contains("is unmanaged"), "{edit:?}");
    }
    assert_eq!(unmanaged.edited(&apply(&[db, web])).unwrap().unmanaged, unmanaged.unmanaged);
    let disabled = unmanaged.edited(&Edit::Change(Change::Disable("web".into()))).unwrap();
    assert_eq!(Vec::from_iter(&disabled.unmanaged), ["db"]);
    let managed = disabled.edited(&Edit::Manage("web".into())).unwrap();
    assert!(managed.unmanaged.is_empty() && !managed.service("web").unwrap().enabled);
}

#[test]
fn an_unmanaged_service_is_stored_as_disabled() {
    let unmanaged = catalog(&[spec("db", &[], &[])]).edited(&Edit::Unmanage("db".into())).unwrap();
    let bytes = unmanaged.encode().unwrap();
    assert_eq!(Catalog::decode(&bytes).unwrap(), unmanaged);
    let mut stored: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
    stored.as_object_mut().unwrap().remove("unmanaged").unwrap();
    assert_eq!(stored["version"], 1);
    assert!(!Catalog::decode(stored.to_string().as_bytes()).unwrap().services[0].enabled);
}

#[test]
fn an_edit_of_outdated_settings_is_refused() {
    let (old, new) = (Box::new(spec("a", &[], &[])), Box::new(spec("a", &["n1"], &[])));
    let edit = Edit::Set { old: old.clone(), new };
    let edited = catalog(&[*old]).edited(&edit).unwrap();
    assert!(edited.edited(&edit).unwrap_err().reason.contains("changed meanwhile"));
}
