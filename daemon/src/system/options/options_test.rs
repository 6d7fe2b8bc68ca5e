use std::time::Duration;

use fs_core::fs::{DataOrder, NewOwner};
use fs_core::quota::QuotaMode;
use fs_core::volume::atime::AtimePolicy;

use super::*;
use crate::system::settings;

fn parse(list: &str) -> Result<Options, OptionError> {
    Options::parse(&[list], false)
}

#[test]
fn typical_fstab_line_is_parsed() {
    let options =
        parse("defaults,_netdev,nofail,x-systemd.requires=iscsid.service,comment=a b,noatime,single").unwrap();
    assert!(options.single);
    assert_eq!(options.fs.atime, AtimePolicy::Noatime);
    assert!(options.flags.contains(MountFlags::NOATIME));
    assert!(!options.flags.contains(MountFlags::RDONLY));
}

#[test]
fn gfs2_fstab_line_is_accepted() {
    let old = "lockproto=lock_dlm,locktable=a:b,hostdata=jid=0:id=1,localflocks,debug,acl,num_glockd=3,statfs_quantum=30,quota=off,single";
    assert!(parse(old).unwrap().single);
    assert!(parse("lockproto=lock_nolock").unwrap().single && !parse("lockproto=lock_dlm").unwrap().single);
}

#[test]
fn the_last_of_contradicting_options_counts() {
    assert!(!parse("ro,rw").unwrap().fs.read_only);
    assert!(parse("rw,ro").unwrap().fs.read_only);
    assert!(parse("rw,ro").unwrap().flags.contains(MountFlags::RDONLY));
    assert_eq!(parse("noatime,relatime").unwrap().flags, MountFlags::RELATIME);
    assert!(parse("single").unwrap().fs.acl && parse("noacl,acl").unwrap().fs.acl);
    assert!(!parse("acl,noacl").unwrap().fs.acl);
    assert_eq!(parse("users,exec").unwrap().flags, MountFlags::NOSUID | MountFlags::NODEV);
    assert_eq!(Options::parse(&["nosuid", "suid"], false).unwrap().flags, MountFlags::empty());
}

#[test]
fn quotas_are_off_unless_asked_for() {
    let mode = |list| parse(list).unwrap().fs.quota;
    assert_eq!(mode("single"), QuotaMode::Off);
    assert_eq!([mode("quota"), mode("quota=on")], [QuotaMode::On; 2]);
    assert_eq!([mode("quota,noquota"), mode("quota=on,quota=off")], [QuotaMode::Off; 2]);
    assert_eq!([mode("quota=account"), mode("quota=quiet")], [QuotaMode::Account, QuotaMode::Quiet]);
    assert_eq!(parse("quota_quantum=5").unwrap().fs.quota_quantum, Duration::from_secs(5));
    for wrong in ["quota=", "quota=yes", "quota_quantum=0", "quota_quantum=x"] {
        assert!(matches!(parse(wrong), Err(OptionError::BadValue { .. })), "{wrong}");
    }
}

#[test]
fn sizes_and_times_are_read_with_their_limits() {
    assert_eq!(parse("cache=64M").unwrap().fs.cache_bytes, 64 << 20);
    assert_eq!(parse("cache=2gib").unwrap().fs.cache_bytes, 2 << 30);
    assert_eq!(parse("commit=30").unwrap().fs.commit_interval, Duration::from_secs(30));
    for wrong in
        ["cache=", "cache=1", "cache=5X", "cache=99999999T", "cache=-1G", "commit=0", "commit=x", "commit=9999"]
    {
        assert!(matches!(parse(wrong), Err(OptionError::BadValue { .. })), "{wrong}");
    }
}

#[test]
fn the_transport_is_native_unless_another_one_is_asked_for() {
    assert_eq!(parse("single").unwrap().transport, Transport::Native);
    assert_eq!(parse("transport=fuser").unwrap().transport, Transport::Fuser);
    assert_eq!(parse("transport=fuser,transport=native").unwrap().transport, Transport::Native);
    for wrong in ["transport=", "transport=libfuse", "transport=Native"] {
        assert!(matches!(parse(wrong), Err(OptionError::BadValue { .. })), "{wrong}");
    }
    assert!(matches!(parse("transport"), Err(OptionError::UnknownOption(_))));
}

#[test]
fn discard_is_off_by_default() {
    assert!(!parse("single").unwrap().fs.discard);
    assert!(parse("discard").unwrap().fs.discard);
    assert!(!parse("discard,nodiscard").unwrap().fs.discard);
}

#[test]
fn sync_and_dirsync_set_kernel_flags_and_filesystem_options() {
    let read = |list| {
        let options = parse(list).unwrap();
        (options.flags, options.fs.synchronous)
    };
    assert_eq!(read("single"), (MountFlags::empty(), Synchronous::Asked));
    assert_eq!(read("dirsync"), (MountFlags::DIRSYNC, Synchronous::Names));
    assert_eq!(read("sync"), (MountFlags::SYNCHRONOUS, Synchronous::Everything));
    assert_eq!(read("sync,dirsync"), (MountFlags::SYNCHRONOUS | MountFlags::DIRSYNC, Synchronous::Everything));
    assert_eq!(read("sync,async"), (MountFlags::empty(), Synchronous::Asked));
}

#[test]
fn the_kernels_own_options_reach_the_kernel() {
    assert_eq!(parse("lazytime,nosymfollow").unwrap().flags, MountFlags::LAZYTIME | MountFlags::NOSYMFOLLOW);
    assert_eq!(parse("lazytime,nolazytime,nosymfollow,symfollow").unwrap().flags, MountFlags::empty());
}

#[test]
fn suiddir_makes_new_files_inherit_the_owner() {
    let owner = |list| parse(list).unwrap().fs.new_owner;
    assert_eq!([owner("single"), owner("suiddir,nosuiddir")], [NewOwner::Maker; 2]);
    assert_eq!(owner("suiddir"), NewOwner::SetuidDirectory);
}

#[test]
fn data_is_ordered_unless_asked_otherwise() {
    let order = |list| parse(list).unwrap().fs.data;
    assert_eq!([order("single"), order("data=ordered"), order("data=writeback,data=ordered")], [DataOrder::Ordered; 3]);
    assert_eq!(order("data=writeback"), DataOrder::Writeback);
    assert!(matches!(parse("data=journal"), Err(OptionError::BadValue { .. })));
}

#[test]
fn norecovery_implies_read_only() {
    for option in ["norecovery", "spectator", "rw,norecovery", "spectator,rw"] {
        let options = parse(option).unwrap();
        assert_eq!(options.fs.replay, Replay::Never, "{option}");
        assert!(options.fs.read_only && options.flags.contains(MountFlags::RDONLY), "{option}");
    }
    assert_eq!(parse("ro").unwrap().fs.replay, Replay::Always);
}

#[test]
fn errors_panic_is_refused() {
    assert!(parse("errors=withdraw").is_ok());
    assert!(matches!(parse("errors=panic"), Err(OptionError::Panic)));
    assert!(parse("errors=remount-ro").is_ok());
    assert!(matches!(parse("errors=continue"), Err(OptionError::BadValue { .. })));
}

#[test]
fn unsupported_options_are_refused_by_name() {
    for option in ["meta", "iface=eth0"] {
        match parse(option) {
            Err(OptionError::NotYet { option: named, .. }) => assert_eq!(named, option),
            other => panic!("{option}: {other:?}"),
        }
    }
}

#[test]
fn node_addr_and_port_set_the_identity() {
    let identity = parse("node=a,addr=192.0.2.1,addr=2001:db8::1,port=7000").unwrap().identity;
    assert_eq!((identity.name.as_deref(), identity.addresses.len(), identity.port), (Some("a"), 2, 7000));
    assert!(matches!(parse("addr=nowhere"), Err(OptionError::BadValue { .. })));
}

#[test]
fn dead_after_refuses_a_longer_lease() {
    let times = |list| {
        let options = parse(list).unwrap();
        (options.lease.map(|lease| lease.as_ms()), options.dead_after.map(|time| time.as_ms()))
    };
    assert_eq!(times("rw"), (None, None));
    assert_eq!(times("dead_after=9,dead_after=120"), (None, Some(120_000)));
    assert_eq!(times("dead_after=1.5"), (None, Some(1500)));
    assert_eq!(times("dead_after=20,lease=10"), (Some(10_000), Some(20_000)));
    for wrong in
        ["dead_after=0.5", "dead_after=301", "dead_after=nan", "dead_after=", "dead_after", "lease=8,dead_after=7"]
    {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn lease_and_fence_are_parsed_and_validated() {
    let Options { identity, lease, .. } = parse(r#"lease=2.5,fence="agent:fence_virt,port=a""#).unwrap();
    assert_eq!(lease.unwrap().as_ms(), 2500);
    assert!(matches!(identity.fencing.method, Method::Agent(agent) if agent.program == "fence_virt"));
    for wrong in ["lease=0.5", "lease=61", "lease=-1", "lease=nan", "lease=inf", "lease=", "fence=none"] {
        assert!(matches!(parse(wrong), Err(OptionError::BadValue { .. })), "{wrong}");
    }
}

#[test]
fn unknown_options_are_refused_unless_sloppy() {
    for option in ["nonsense", "single=1", "commit", "ro=1", "uid=0"] {
        match parse(option) {
            Err(OptionError::UnknownOption(named)) => assert_eq!(named, option.replace(['0', '1'], "...")),
            other => panic!("{option}: {other:?}"),
        }
    }
    assert_eq!(Options::parse(&["nonsense,single"], true).unwrap().ignored, ["nonsense"]);
}

#[test]
fn no_typing_error_shows_the_password_of_an_agent() {
    for mistyped in [
        r#"fence="agent=fence_pve,password=hunter2""#,
        r#"fence="fence_pve,password=hunter2""#,
        r#"fence="agent:fence_pve,password=hunter2"#,
        r#"fence="agent:fence_pve;password=hunter2""#,
        r#"fence="agent:fence_pve,password:hunter2""#,
        r#"fence=Agent:fence_pve password=hunter2"#,
        r#"fance="agent:fence_pve,password=hunter2""#,
        r#""fence=agent:fence_pve,password=hunter2""#,
        "fence='agent:fence_pve,password=hunter2'",
        "fence=agent:fence_pve,password=hunter2",
        "fence=agent:fence_pve,password=a,hunter2",
        "password:hunter2",
        "metrics_token=hunter2",
    ] {
        let list = format!("noatime,{mistyped}");
        let shown = without_secrets(&list) + &parse(&list).unwrap_err().to_string();
        assert!(shown.starts_with("noatime,") && !shown.contains("hunter2"), "{shown}");
    }
    assert_eq!(without_secrets(r#"ro,fence="agent:a,password=b",rw"#), "ro,fence=agent:...");
    assert_eq!(without_secrets("_netdev,fence=lease,metrics_token=/a"), "_netdev,fence=lease,metrics_token=/a");
}

#[test]
fn a_quoted_context_keeps_its_commas() {
    let options = parse(r#"context="system_u:object_r:tmp_t:s0:c127,c456",ro"#).unwrap();
    assert_eq!(options.security, [r#"context="system_u:object_r:tmp_t:s0:c127,c456""#]);
    assert!(options.fs.read_only);
}

#[test]
fn metrics_need_an_address_and_the_token_a_file() {
    let options = Options::parse(&["metrics=127.0.0.1:1,metrics=[::]:2,metrics_token=/etc/token"], false).unwrap();
    assert_eq!((options.metrics, options.metrics_token), ("[::]:2".parse().ok(), Some("/etc/token".into())));
    for option in ["metrics", "metrics=9745", "metrics=host:1", "metrics=127.0.0.1:0", "metrics_token=secret"] {
        let error = Options::parse(&[option], false).unwrap_err();
        assert!(matches!(error, OptionError::BadValue { .. }) && !error.to_string().contains("secret"), "{error}");
    }
}

#[test]
fn other_spellings_give_the_same_settings() {
    for (typed, usual) in [
        ("cache=1.5G,commit=5s,quota_quantum=2min", "cache=1536M,commit=5,quota_quantum=120"),
        ("cache=+512MB,commit=+5", "cache=512M,commit=5"),
        ("lease=2500ms,dead_after=1m", "lease=2.5,dead_after=60"),
        ("quota=ON,coherence=Strict,fence=silence", "quota=on,coherence=strict,fence=lease"),
        ("metrics=:9745", "metrics=0.0.0.0:9745"),
        ("metrics=localhost:9745", "metrics=127.0.0.1:9745"),
    ] {
        assert_eq!(settings::of(&parse(typed).unwrap()), settings::of(&parse(usual).unwrap()), "{typed}");
    }
    for wrong in ["commit=1500ms", "lease=2min", "metrics=::1", "cache=1,5G"] {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}
