//! Tests of the udev links and records, with a made-up sysfs tree and disk images in files.

use std::os::unix::fs::symlink;
use std::process::Command;

use super::*;
use crate::tests::shell;

const CONTROLLER: &str = "pci0000:00/0000:00:04.0";

/// A temporary root directory whose sysfs has one PCI controller.
struct Root {
    temporary: tempfile::TempDir,
    paths: Paths,
}

impl Root {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let paths = Machine::new(directory.path().to_owned()).paths;
        let controller = paths.at("/sys/devices").join(CONTROLLER);
        fs::create_dir_all(&controller).unwrap();
        fs::create_dir_all(paths.at("/sys/block")).unwrap();
        symlink("../../../bus/pci", controller.join("subsystem")).unwrap();
        Self { temporary: directory, paths }
    }

    /// Adds a disk of 320 MiB at `location` in /sys/devices. `$PCI` in the location stands for the PCI controller. The
    /// `files` are sysfs attributes, each as a path relative to the disk's directory and a content.
    fn add(&self, location: &str, files: &[(&str, &str)]) -> Disk {
        let directory = self.paths.at("/sys/devices").join(location.replace("$PCI", CONTROLLER));
        // sysfs gives the size in sectors of 512 bytes.
        for (file, text) in [("dev", "8:0\n"), ("size", "655360\n")].iter().chain(files) {
            fs::create_dir_all(directory.join(file).parent().unwrap()).unwrap();
            fs::write(directory.join(file), text).unwrap();
        }
        let name = location.rsplit('/').next().unwrap();
        symlink(directory, self.paths.at("/sys/block").join(name)).unwrap();
        sysfs::disks(&self.paths).remove(name).unwrap()
    }

    /// Runs a command that formats an image file, and examines that file as if it were `disk`.
    fn examine(&self, disk: &Disk, command: &str) -> Found {
        shell(self.temporary.path(), &format!("rm -f disk && truncate -s 320M disk && echo text > key && {command}"));
        contents::examine(&fs::File::open(self.temporary.path().join("disk")).unwrap(), disk)
    }
}

#[test]
fn links_have_the_names_of_udev() {
    let root = Root::new();
    let iscsi = [
        ("../../../../iscsi_session/session3/targetname", "iqn.2019-10.io.longhorn:v\n"),
        ("../../../../connection3:0/iscsi_connection/connection3:0/persistent_address", "10.0.0.1\n"),
        ("../../../../connection3:0/iscsi_connection/connection3:0/persistent_port", "3260\n"),
        ("device/wwid", "naa.6001405a\n"),
    ];
    // A `vpd_pg*` file is a page of SCSI vital product data, with a header of four bytes. Page 0x83 identifies the
    // device, here with one vendor-specific designator, "d1".
    let qemu = [
        ("device/vendor", "QEMU  \n"),
        ("device/model", "QEMU HARDDISK\n"),
        ("device/vpd_pg83", "\0s\0\x06\x02\0\0\x02d1"),
    ];
    // Page 0x80 has the serial number "W1". Page 0x89 has the ATA model name "Big Disk" at byte 114, with each pair of
    // bytes swapped.
    let identification = format!("{:114}{:40}", "", "iB giDks");
    let ata = [
        ("device/vendor", "ATA\n"),
        ("device/vpd_pg80", "\0p\0\x04  W1"),
        ("device/vpd_pg89", &identification),
        ("../../../../../ata_port/ata3/port_no", "2\n"),
    ];
    let nvme = [("wwid", "eui.01\n"), ("device/model", "Fast  One \n"), ("device/serial", "S4/\n"), ("nsid", "1\n")];
    // Each row has the arguments of `Root::add`, and the expected links in /dev/disk, separated by spaces.
    for (location, files, links) in [
        (
            "platform/host2/session3/target2:0:0/2:0:0:1/block/sda",
            &iscsi[..],
            "by-id/wwn-0x6001405a by-id/scsi-36001405a by-path/ip-10.0.0.1:3260-iscsi-iqn.2019-10.io.longhorn:v-lun-1",
        ),
        (
            "$PCI/virtio1/host4/target4:0:0/4:0:0:1/block/sdb",
            &qemu,
            "by-id/scsi-0QEMU_QEMU_HARDDISK_d1 by-path/pci-0000:00:04.0-scsi-0:0:0:1",
        ),
        (
            "$PCI/ata3/host5/target5:0:0/5:0:0:0/block/sdc",
            &ata,
            "by-id/ata-Big_Disk_W1 by-path/pci-0000:00:04.0-ata-2.0",
        ),
        // USB is an unsupported transport for `by-path`, and this disk has no attributes for a `by-id` link.
        ("$PCI/usb1/1-1/host6/target6:0:0/6:0:0:0/block/sdd", &[], ""),
        ("$PCI/virtio1/block/vda", &[("serial", "a b")], "by-id/virtio-a_b by-path/pci-0000:00:04.0"),
        (
            "$PCI/nvme/nvme0/nvme0n1",
            &nvme,
            "by-id/nvme-eui.01 by-id/nvme-Fast_One_S4_ by-id/nvme-Fast_One_S4__1 by-path/pci-0000:00:04.0-nvme-1",
        ),
        ("virtual/block/loop0", &[], ""),
    ] {
        assert_eq!(root.add(location, files).facts.links.join(" "), links, "{location}");
    }
    // The name of an LVM volume is `GROUP-VOLUME`, with each dash within the two parts doubled.
    let volume = root.add("virtual/block/dm-0", &[("dm/name", "ceph--1-osd--2\n"), ("dm/uuid", "LVM-x\n")]);
    assert_eq!(["DM_VG_NAME", "DM_LV_NAME"].map(|key| volume.facts.properties[key].as_str()), ["ceph-1", "osd-2"]);
    // Device-mapper devices and the loop devices of local-storage may be removed at any time, so they are not opened.
    let image = [("loop/backing_file", "/var/lib/local-storage/a/image\n")];
    assert!(!volume.may_be_read && !root.add("virtual/block/loop1", &image).may_be_read);
}

#[test]
#[ignore = "needs disk tools such as mkfs, sfdisk and blkid"]
#[expect(clippy::disallowed_methods, reason = "a test may block")]
fn contents_are_described_as_by_blkid() {
    let root = Root::new();
    let disk = root.add("virtual/block/loop0", &[]);
    let luks = "cryptsetup luksFormat -q --disable-locks --pbkdf pbkdf2 --pbkdf-force-iterations 1000";
    for command in [
        "mkfs.ext4 -L 'a b/ä' disk",
        "mkfs.xfs -L data disk",
        "mkfs.vfat -F 16 -n SMALL disk",
        "mkfs.vfat -F 32 disk",
        "mkswap --pagesize 4096 -L swap disk",
        &format!("{luks} --label secret disk key"),
        &format!("{luks} --type luks1 disk key"),
        "echo label: gpt | sfdisk disk",
    ] {
        let ours = &root.examine(&disk, command)["loop0"].properties;
        let blkid =
            Command::new("blkid").args(["-p", "-o", "udev"]).arg(root.temporary.path().join("disk")).output().unwrap();
        let theirs = String::from_utf8(blkid.stdout).unwrap();
        for key in ["ID_FS_TYPE", "ID_FS_USAGE", "ID_FS_UUID_ENC", "ID_FS_LABEL_ENC", "ID_PART_TABLE_UUID"] {
            let expected = theirs.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
            assert_eq!(ours.get(key).map(String::as_str), expected, "{key} after {command}");
        }
    }
}

#[test]
#[ignore = "needs disk tools such as mkfs, sfdisk and blkid"]
fn every_device_has_a_record_that_ceph_volume_can_parse_and_files_follow_changes() {
    let root = Root::new();
    let partition = [("vda1/dev", "8:1"), ("vda1/size", "8192"), ("vda1/start", "2048"), ("vda1/partition", "1")];
    let disk = root.add("$PCI/virtio1/block/vda", &partition);
    root.add("virtual/block/loop0", &[("dev", "7:0"), ("size", "0")]);
    // A disk is "due" if its contents must be read. `take_due` begins the read, and `finish` ends it.
    let mut state = State::default();
    state.update(sysfs::disks(&root.paths));
    assert_eq!(state.take_due(), std::slice::from_ref(&disk), "an empty loop device is not opened");
    state.due.insert("vda".to_owned());
    assert_eq!(state.take_due(), [], "it is still being read");
    let uuid = "0f8fad5b-d9cb-469f-a165-70867728950e";
    // The partition begins at sector 2048, which is byte 1048576, and has 4 MiB. Two names are awkward on
    // purpose: the partition's name `..` cannot name a link, and the file system's label contains `=`.
    let table = format!("printf 'label: gpt\\nstart=2048,size=8192,uuid={uuid},name=..' | sfdisk disk");
    state.finish(&disk, root.examine(&disk, &format!("{table} && mkfs.ext4 -F -L a=b -E offset=1048576 disk 4M")));
    // The disk became due again during the first read, so the second read begins now.
    assert_eq!(state.take_due().len(), 1);

    publish(&root.paths, &mut BTreeMap::new(), state.files());
    for link in ["by-label/a=b", "by-path/pci-0000:00:04.0-part1", &format!("by-partuuid/{uuid}")] {
        assert_eq!(fs::read_link(root.paths.at("/dev/disk").join(link)).unwrap(), Path::new("../../vda1"));
    }
    // Each line of a udev record must be `TYPE:DATA`, and a property (`E:`) must have exactly one `=`.
    for numbers in ["7:0", "8:0", "8:1"] {
        let text = fs::read_to_string(root.paths.at(format!("/run/udev/data/b{numbers}"))).unwrap();
        let is_valid = |line: &str| line.contains(':') && (!line.starts_with("E:") || line.matches('=').count() == 1);
        assert!(!text.is_empty() && text.lines().all(is_valid), "{text}");
    }

    // Once the disk is gone, only the record of the loop device remains. `leftovers` lists the existing files.
    fs::remove_file(root.paths.at("/sys/block/vda")).unwrap();
    state.update(sysfs::disks(&root.paths));
    publish(&root.paths, &mut leftovers(&root.paths), state.files());
    assert_eq!(leftovers(&root.paths).into_keys().collect::<Vec<_>>(), ["/run/udev/data/b7:0"]);
}
