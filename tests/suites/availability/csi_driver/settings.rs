//! Parameters, fsGroup and statistics.

use super::*;

fn with_parameters(call: Call, pairs: &[(&str, &str)]) -> Call {
    pairs.iter().fold(call, |call, (key, value)| call.with(4, EMPTY.with(1, key).with(2, value)))
}

#[test]
fn parameters_set_owner_mode_and_name_and_have_a_volume_archived() {
    need::tools(&["getfattr"]);
    let site = Site::new("csi-parameters");
    for wrong in [
        ("uid", "root"),
        ("gid", "-1"),
        ("mode", "888"),
        ("onDelete", "keep"),
        ("pointInTime", "no"),
        ("directoryName", "claim"),
    ] {
        assert!(site.fails(INVALID_ARGUMENT, &with_parameters(create("a", MIB), &[wrong])).contains(wrong.0));
    }
    let claim = [("csi.storage.k8s.io/pvc/namespace", "shop"), ("csi.storage.k8s.io/pvc/name", "data")];
    let class = [("uid", "7"), ("gid", "8"), ("mode", "2770"), ("directoryName", "claim"), ("onDelete", "archive")];
    let id = site.ok(&with_parameters(create("a", MIB), &[&claim[..], &class].concat())).message(1).text(2);
    site.ok(&delete(&id));
    let show = r#"cd "$1"; stat -c %u:%g:%a .; getfattr --only-values -n trusted.lunfs-csi.claim ."#;
    assert_eq!(bash(show, [site.scratch.path("node/.lunfs-csi/archive/shop_data_a")]).ok().stdout, "7:8:2770\ndata");
    site.end();
}

#[test]
fn an_fs_group_reaches_old_and_new_files_once_and_follows_no_link() {
    let site = Site::new("csi-group");
    let [first, second] = ["1", "2"].map(|name| site.target(name));
    let shell = |script| bash(&format!("cd $1; umask 22; {script}"), [site.scratch.path("node")]).ok().stdout;
    shell("mkdir -p site/old; touch outside site/old/file; ln -s ../outside site/link");
    site.ok(&publish("/site", &first, with_group("7")));
    let modes = shell("touch site/old/new; stat -c %g:%a outside site/old{,/file,/new}; chmod 700 site/old");
    assert_eq!(modes, "0:644\n7:2775\n7:664\n7:644\n");
    site.ok(&publish("/site", &second, with_group("7")));
    assert_eq!(shell("stat -c %a site/old"), "2700\n");
}

#[test]
fn the_default_acls_of_0_3_0_are_removed_once_also_below_a_running_pod() {
    need::tools(&["setfacl"]);
    let site = Site::new("csi-umask");
    let shell = |script: &str| bash(&format!("cd $1; umask 77; {script}"), [site.scratch.path("node")]).ok().stdout;
    let acl = "setfacl -Rdm u::rwx,g::rwx,o::rx site";
    shell(&format!(
        "mkdir -p site/old site/team; chgrp -R 7 site; chmod -R 2775 site; {acl}; setfacl -dm u:9:r site/team"
    ));
    let modes = || shell("rm -f site/{,*/}key; touch site/{,old/,team/}key; stat -c %a site/{,old/,team/}key");
    let target = site.target("pod");
    site.ok(&publish("/site", &target, writable()));
    assert_eq!(modes(), "664\n664\n664\n");
    site.ok(&publish("/site", &target, with_group("7")));
    assert_eq!(modes(), "600\n600\n664\n");
    shell(acl);
    site.ok(&publish("/site", &site.target("later"), with_group("7")));
    assert_eq!(modes(), "664\n664\n664\n");
}

#[test]
fn a_full_pool_shows_in_the_statistics_of_an_empty_volume_and_still_archives() {
    let site = Site::new("csi-full");
    let target = site.target("a");
    site.ok(&with_parameters(create("a", 64 * MIB), &[("onDelete", "archive")]));
    let fill = "cd $1; ! cat /dev/zero >large; for ((n = 0; ; n++)); do true >$n || break; done; sync large";
    bash(fill, [site.scratch.path("node")]).ok();
    site.ok(&publish("a", &target, capability(1, EMPTY.with(3, "7"))));
    until("the volume is full and abnormal", WAIT_MAX, || {
        let reply = site.call(&stats("a", &target)).unwrap();
        reply.message(1).number(1) < 2 * MIB && reply.message(2).number(1) == 1
    });
    site.ok(&unpublish("a", &target));
    site.ok(&delete("a"));
    site.end();
}
