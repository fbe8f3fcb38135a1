//! Debian's Ceph: `ceph-volume` prepares an OSD in a pod, and the image's kernel mounts RBD and CephFS from that OSD.
//! The machine then reboots, although the OSD stops before its client has written everything. It follows `--pause`.

pub mod servers;

use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::hardware::{Controller, Disk};
use qemu::{Hardware, up};
use serde_json::Value;

use self::servers::Ceph;
use crate::context::{Context, TIMEOUT};
use crate::runner::Steps;
use crate::scenarios::ecosystem::lab;
use crate::scenarios::faults::network_volumes::{SHUTDOWN_LIMIT, incomplete_shutdowns};
use crate::scenarios::faults::orderly;

/// The pools `blocks` and `files` are on the pod's OSD. Only CephFS's metadata is on this host.
const CREATE_POOLS: &str = "ceph osd crush rule create-replicated pods pods osd
ceph osd pool create blocks 4 replicated pods
ceph osd pool create files 4 replicated pods
ceph osd pool create metadata
ceph fs new shared metadata files
rbd create --size 128M blocks/disk";
const MOUNT: &str = "mkdir -p /rbd /cephfs
[ -b /dev/rbd0 ] || rbd map --options noudev blocks/disk
blkid --probe /dev/rbd0 || mkfs.ext4 -q /dev/rbd0
mountpoint -q /rbd || mount /dev/rbd0 /rbd
mountpoint -q /cephfs || mount -t ceph admin@.shared=/ /cephfs -o ms_mode=secure";
const WRITE: &str = "seq 100000 | tee /rbd/numbers > /cephfs/numbers
sync /rbd/numbers /cephfs/numbers /rbd /cephfs";
const READ: &str = r#"expected=$(seq 100000 | md5sum)
[ "$(md5sum < /rbd/numbers)" = "$expected" ]
[ "$(md5sum < /cephfs/numbers)" = "$expected" ]"#;
/// Leaves unwritten data in both file systems for as long as the pod lives.
const KEEP_WRITING: &str = "for _ in $(seq 600); do date | tee -a /rbd/log >> /cephfs/log; sleep 1; done >&- 2>&- &";

pub fn run(context: &Context) -> Result<()> {
    let for_osd = Disk { bytes: 8 << 30, ..Disk::new(Controller::Virtio) };
    let hardware = Hardware { disks: vec![Disk::new(Controller::Virtio), for_osd], ..Hardware::default() };
    lab::on_cluster(context, "e2eceph", 1, &hardware, |context| {
        let start = Instant::now();
        up::power_on(&context.cluster, &context.artifacts, start)?;
        let ceph = Ceph::start(context)?;
        up::wait_until_ready(&context.cluster, &context.artifacts, start)?;
        context.prepare()?;
        lab::route_to_pods(context, context.node())?;
        let explain = || explain(context);
        let mut steps = Steps::new(start, &explain);
        steps.run("the image is imported", || ceph.import_image())?;
        steps.run("ceph-volume prepares an OSD", || start_osd(context, &ceph))?;
        steps.run("its inventory knows the disk", || check_inventory(context))?;
        steps.run("pools are created", || ceph.run(CREATE_POOLS).map(drop))?;
        steps.run("RBD and CephFS are written", || shell(context, "client", &[MOUNT, WRITE].join("\n")).map(drop))?;
        steps.run("the machine reboots", || {
            shell(context, "client", KEEP_WRITING)?;
            let duration = orderly::reboot(context, context.node(), SHUTDOWN_LIMIT + TIMEOUT)?;
            println!("  the kubelet was back after {duration:.0?}");
            ensure!(incomplete_shutdowns(context, context.node())? == 1, "the loss is not reported");
            orderly::had_a_clean_data_disk(context)
        })?;
        steps.run("the OSD returns with the data", || {
            let has_data = || shell(context, "client", &[MOUNT, READ].join("\n")).map(drop);
            context.within(lab::STEP_TIMEOUT, "the data", has_data).map(drop)
        })?;
        steps.finish()
    })
}

fn start_osd(context: &Context, ceph: &Ceph<'_>) -> Result<()> {
    context.eventually("the pods", || context.apply(include_str!("pods.yaml")).map(drop))?;
    let is_up = || {
        let map = ceph.run("ceph osd dump")?;
        ensure!(map.contains("osd.1 up"), "{map}");
        Ok(())
    };
    context.within(lab::STEP_TIMEOUT, "the pod's OSD", is_up).map(drop)
}

/// Rook takes only disks that are available, and selects them by properties that come from udev's records.
fn check_inventory(context: &Context) -> Result<()> {
    let disk: Value = serde_json::from_str(&shell(context, "osd", "cat /rook/inventory.json")?)?;
    ensure!(disk["available"] == true && disk["device_id"] == "disk1", "{disk:#}");
    let properties = shell(context, "osd", "udevadm info --query=property $DISK")?;
    for expected in ["ID_FS_TYPE=ceph_bluestore", "/dev/disk/by-id/virtio-disk1"] {
        ensure!(properties.contains(expected), "{expected} is missing:\n{properties}");
    }
    Ok(())
}

fn shell(context: &Context, pod: &str, script: &str) -> Result<String> {
    context.kubectl_args(&["exec", pod, "--", "sh", "-ec", script])
}

fn explain(context: &Context) {
    lab::explain(context);
    println!("--- the OSD\n{}", context.kubectl("logs osd --tail=40").unwrap_or_else(|error| format!("{error:#}")));
}
