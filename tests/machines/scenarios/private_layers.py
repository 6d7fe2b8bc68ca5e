"""Mount and doctor name device-mapper layers that hosts cannot share, also below a linear map."""

from launcher import Hardware, Lab, host

LAYERS = {
    "linear": "dmsetup create lower --table '0 409600 linear /dev/vdb 0'",
    "writecache": "dmsetup create lower --table '0 409600 writecache s /dev/vdb /dev/vdc 512 0'",
    "thin": """dd if=/dev/zero of=/dev/vdc bs=1M count=1 conv=fsync
        dmsetup create pool --table '0 524288 thin-pool /dev/vdc /dev/vdb 128 0'; dmsetup mknodes
        dmsetup message pool 0 'create_thin 0'; dmsetup create lower --table '0 409600 thin /dev/mapper/pool 0'""",
}
DEVICE = "/dev/mapper/upper"


def run(lab: Lab) -> None:
    disks = [lab.directory / "data.img", lab.directory / "metadata.img"]
    host.run("truncate", "--size", "256M", *disks)
    guest = lab.guest("node1", 1, Hardware(disks=disks, counted_time=True))
    guest.boot()
    guest.run("modprobe -a dm-mod dm-writecache dm-thin-pool")
    for target, create in LAYERS.items():
        is_private, name = target != "linear", f"lower (dm-{target})"
        guest.run(f"""{create}; dmsetup mknodes
            dmsetup create upper --table '0 409600 linear /dev/mapper/lower 0'; dmsetup mknodes
            mkfs.lunfs -q -f -K -j 2 -J 8 {DEVICE}""")
        doctor = guest.attempt(f"lunfs doctor {DEVICE}")
        lab.check((name in doctor.stdout, doctor.status) == (is_private, int(is_private)), f"doctor judges {target}")
        warnings = guest.run(f"mount -t lunfs {DEVICE} /mydata 2>&1; umount /mydata")
        lab.check((name in warnings) == is_private, f"a shared mount judges {target}")
        warnings = guest.run(f"mount -t lunfs -o single {DEVICE} /mydata 2>&1")
        lab.check(name not in warnings, f"a single-node mount accepts {target}")
        lab.check(guest.attempt("lunfs doctor /mydata").status == 0, f"doctor accepts {target} in single-node mode")
        guest.run("umount /mydata; dmsetup remove --retry upper; dmsetup remove --retry lower")
