//! Tests of the driver on real loop devices. The tools of ext4 and XFS check the results.
//!
//! A `Lab` is a driver with two disks: `DATA` has XFS, and `OLD` has ext4. `Lab::start` stages and publishes a volume,
//! `Lab::stop` undoes both, and `Lab::reopen` restarts the driver. The last argument of `volume` is the size in MiB.
//! `shell` runs a script in a directory, returns its output, and fails the test if the script fails.

#![expect(clippy::disallowed_methods, reason = "a test may block")]

mod backups;
mod capacity;
mod copies;
mod faults;
mod speed;
mod trash;

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use linux::loopdev;
use storage_api::{ClaimRef, DATA, Format, Kind, Record, Source};
use tonic::Code;

use super::testing::{Lab, MIB, OLD, devices, is_frozen, run, shell, snapshot, volume, write};
use super::{Access, Error};

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Error>, code: Code, text: &str) {
    let error = result.unwrap_err();
    assert!(error.code() == code && error.to_string().contains(text), "{:?}: {error}", error.code());
}

/// Takes all the free space of the file system of a directory, with ever smaller files.
fn fill(directory: &std::path::Path) {
    shell(directory, "for size in 1G 64M 4M 256K 4K; do while fallocate -l $size f$((n+=1)); do :; done; done");
}

/// Returns one column of df for a published volume, in MiB.
fn df(lab: &Lab, field: &str, id: &str) -> u64 {
    shell(&lab.target(id), &format!("df -m --output={field} . | tail -1")).parse().unwrap()
}

/// Asserts that fsck finds nothing to repair. A missing lost+found is accepted, because the driver removes it.
fn check_file_system(lab: &Lab, kind: Kind, id: &str) {
    let dir = lab.dir(kind, id);
    match lab.driver.record(kind, id).unwrap().layout.format {
        Format::Ext4 => {
            let report = shell(&dir, "e2fsck -fn image 2>&1 || true");
            // With `-n`, e2fsck prints "? no" after each repair that it would make. Pass 5 is its last pass.
            // A line about the journal means that the file system was not unmounted cleanly.
            let mut complaints = report.lines().filter(|line| line.contains("? no") || line.contains("journal"));
            let is_clean = complaints.all(|line| line.starts_with("/lost+found not found"));
            assert!(is_clean && report.contains("Pass 5"), "{report}");
        }
        Format::Xfs => drop(shell(&dir, "xfs_repair -n -f image")),
        Format::Block | Format::Directory => {}
    }
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn an_image_has_a_hard_size_an_empty_root_and_keeps_its_reservation() {
    run(async |lab| {
        for (id, disk, format, mebibytes) in
            [("a", DATA, Format::Ext4, 100), ("b", DATA, Format::Xfs, 300), ("c", OLD, Format::Ext4, 16)]
        {
            lab.create(volume(id, disk, format, mebibytes)).await;
            let path = lab.start(id).await.unwrap();
            assert_eq!(shell(&path, "stat -c %a .; ls -A"), "777");
            assert!(shell(&path, "findmnt -no VFS-OPTIONS .").contains("nosuid,nodev"));
            let (size, free) = (df(lab, "size", id), df(lab, "avail", id));
            // The file system's own structures may take up to 40 % of a small volume.
            assert!(size <= mebibytes && free >= mebibytes * 6 / 10, "{id}: {free} of {size}");
            // A file as large as the whole volume must not fit. Then fstrim tries to give the free space back.
            shell(
                &path,
                &format!("if fallocate -l {mebibytes}M big; then exit 1; fi; rm big; sync -f .; fstrim . || true"),
            );
            // The loop device uses direct I/O and sectors of 4096 bytes.
            let device = devices(&lab.image(id)).pop().unwrap();
            assert_eq!(shell(&path, &format!("losetup -nO DIO,LOG-SEC --raw {}", device.display())), "1 4096");
            assert!(lab.driver.is_in_use(id));
            assert_fails(lab.driver.delete(Kind::Volume, id).await, Code::FailedPrecondition, "in use");
            lab.stop(id).await;
            assert!(devices(&lab.image(id)).is_empty() && !lab.driver.is_in_use(id) && !path.exists());
            // The whole image is still allocated, despite fstrim. `stat` counts in units of 512 bytes.
            assert!(lab.image(id).metadata().unwrap().blocks() * 512 >= mebibytes * MIB, "{id}");
            check_file_system(lab, Kind::Volume, id);
            assert_eq!(shell(&lab.dir(Kind::Volume, id), "stat -c %a . .. ../.."), "700\n700\n700");
            lab.driver.delete(Kind::Volume, id).await.unwrap();
        }
        lab.assert_no_leftovers();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_volume_grows_while_it_is_in_use() {
    run(async |lab| {
        for (id, format) in [("xfs", Format::Xfs), ("ext4", Format::Ext4), ("block", Format::Block)] {
            lab.create(volume(id, DATA, format, 300)).await;
            let path = lab.start(id).await.unwrap();
            // `expand` enlarges the image, and must precede `grow`, which enlarges the device and its file system.
            assert_fails(lab.driver.grow(id, path.clone(), 600 * MIB).await, Code::OutOfRange, "has only 300Mi");
            // The size is rounded up, and never shrinks.
            assert_eq!(lab.driver.expand(id, 600 * MIB - 1).await.unwrap().bytes, 600 * MIB);
            assert_eq!(lab.driver.expand(id, MIB).await.unwrap().bytes, 600 * MIB);
            match (format, lab.driver.grow(id, path.clone(), 600 * MIB).await) {
                (Format::Block, Ok(_)) => assert_eq!(shell(&lab.root, "blockdev --getsize64 pods/block"), "629145600"),
                (_, Ok(_)) => assert!(df(lab, "size", id) > 500),
                (_, refused) => {
                    // In some sandboxes, root lacks CAP_SYS_RESOURCE, which is bit 24 of the capabilities. Growing ext4
                    // then fails, but the volume must still be mountable.
                    shell(&path, "test $(( 0x$(sed -n 's/CapEff:.//p' /proc/self/status) >> 24 & 1 )) = 0");
                    assert_fails(refused, Code::Internal, "growing ext4 needs CAP_SYS_RESOURCE");
                    lab.stop(id).await;
                    lab.start(id).await.unwrap();
                }
            }
            assert!(lab.image(id).metadata().unwrap().blocks() * 512 >= 600 * MIB);
            lab.stop(id).await;
            check_file_system(lab, Kind::Volume, id);
        }
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_reader_cannot_write() {
    run(async |lab| {
        for (id, format) in [("a", Format::Ext4), ("b", Format::Block), ("c", Format::Directory)] {
            lab.create(volume(id, DATA, format, 16)).await;
            lab.start(id).await.unwrap();
            write(&lab.content(id), b"mine");
            let (target, access) = (lab.target("reader"), Access { read_only: true, ..lab.access(id) });
            lab.driver.publish(id, lab.staging(id), target.clone(), access).await.unwrap();
            let file = if format == Format::Block { "reader" } else { "reader/file" };
            assert_eq!(
                shell(&lab.root, &format!("cd pods; if echo x >{file}; then exit 1; fi; head -c4 {file}")),
                "mine"
            );
            lab.driver.unpublish(id, target).await.unwrap();
            lab.stop(id).await;
            assert!(devices(&lab.root.join("var")).is_empty());
        }
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_directory_volume_reserves_no_space_and_cannot_be_copied() {
    run(async |lab| {
        let before = lab.available_mib(DATA).await;
        // The sizes of 1 TiB and then 2 TiB far exceed the disk. Only the 16 MiB of `b` are reserved.
        lab.create(volume("a", DATA, Format::Directory, 1 << 20)).await;
        lab.create(volume("b", DATA, Format::Ext4, 16)).await;
        let path = lab.start("a").await.unwrap();
        assert_eq!(shell(&path, "stat -c %a .; ls -A"), "777");
        assert_eq!(lab.driver.expand("a", 2 << 40).await.unwrap().bytes, 2 << 40);
        assert!(before - lab.available_mib(DATA).await < 20);
        let copy =
            |format, of: &str| Record { source: Some(Source::Volume(of.into())), ..volume("c", DATA, format, 16) };
        for wanted in [snapshot("s", "a"), copy(Format::Ext4, "a"), copy(Format::Directory, "b")] {
            assert_fails(lab.driver.create(wanted).await, Code::InvalidArgument, "use a StorageClass with type: image");
        }
        lab.reopen().await;
        assert_fails(lab.driver.delete(Kind::Volume, "a").await, Code::FailedPrecondition, "in use");
        // Deletion must handle a tree that is deeper than `PATH_MAX` allows, and must not follow a symbolic link.
        let mut directory = File::open(&path).unwrap().into();
        for _ in 0..3000 {
            use nix::{fcntl, sys::stat};
            stat::mkdirat::<&std::os::fd::OwnedFd, _>(&directory, "deep", stat::Mode::S_IRWXU).unwrap();
            directory = fcntl::openat(&directory, "deep", fcntl::OFlag::O_CLOEXEC, stat::Mode::empty()).unwrap();
        }
        drop(directory);
        std::os::unix::fs::symlink(lab.dir(Kind::Volume, "b"), path.join("link")).unwrap();
        lab.stop("a").await;
        lab.driver.delete(Kind::Volume, "a").await.unwrap();
        assert!(lab.image("b").exists());
        lab.assert_no_leftovers();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_sealed_volume_gets_no_new_mounts_or_copies_even_after_a_restart() {
    run(async |lab| {
        lab.create(volume("a", DATA, Format::Ext4, 16)).await;
        lab.start("a").await.unwrap();
        // Sealing keeps further pods from using a volume. The existing mount stays valid, so starting it again
        // succeeds.
        let sealed = true;
        lab.driver.update(Kind::Volume, "a", move |record| Record { sealed, ..record.clone() }).await.unwrap();
        lab.reopen().await;
        lab.start("a").await.unwrap();
        let second = lab.driver.publish("a", lab.staging("a"), lab.target("b"), Access::default()).await;
        assert_fails(second, Code::FailedPrecondition, "being moved or restored");
        assert!(lab.driver.is_published("a").await.unwrap());
        lab.driver.unpublish("a", lab.target("a")).await.unwrap();
        assert!(lab.driver.is_in_use("a") && !lab.driver.is_published("a").await.unwrap());
        lab.stop("a").await;
        assert_fails(lab.start("a").await, Code::FailedPrecondition, "being moved or restored");
        let clone = Record { source: Some(Source::Volume("a".to_owned())), ..volume("b", DATA, Format::Ext4, 16) };
        assert_fails(lab.driver.create(clone).await, Code::FailedPrecondition, "being moved or restored");
        let sealed = false;
        lab.driver.update(Kind::Volume, "a", move |record| Record { sealed, ..record.clone() }).await.unwrap();
        lab.start("a").await.unwrap();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn mount_options_take_effect_or_leave_nothing_behind() {
    run(async |lab| {
        lab.create(volume("a", DATA, Format::Ext4, 16)).await;
        let with = |option: &str| Access { mount_options: vec![option.to_owned()], ..Access::default() };
        let refused = lab.driver.stage("a", lab.staging("a"), with("nonsense")).await;
        assert_fails(refused, Code::InvalidArgument, "mountOptions nonsense");
        assert!(devices(&lab.image("a")).is_empty() && !lab.driver.is_in_use("a"));
        lab.driver.stage("a", lab.staging("a"), with("noatime,commit=7")).await.unwrap();
        let options = shell(&lab.start("a").await.unwrap(), "findmnt -no OPTIONS .");
        assert!(options.contains("noatime") && options.contains("commit=7"), "{options}");
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_missing_disk_or_record_is_not_taken_for_a_deletion() {
    run(async |lab| {
        assert!(!lab.root.join("var/mnt/old/local-storage").exists());
        lab.create(volume("a", OLD, Format::Ext4, 16)).await;
        shell(&lab.root, "mkdir away; mount --move var/mnt/old away");
        // In the second round, the driver has been restarted and has never seen the disk's records.
        for _ in 0..2 {
            assert!(lab.driver.disks().await[1].failure.as_ref().unwrap().contains("not mounted"));
            assert_fails(lab.driver.delete(Kind::Volume, "a").await, Code::Unavailable, "disk old is not mounted");
            assert_fails(lab.start("a").await, Code::Unavailable, "disk old is not mounted");
            assert_fails(lab.driver.create(volume("b", OLD, Format::Ext4, 16)).await, Code::ResourceExhausted, "old");
            lab.reopen().await;
        }
        // Nothing was written to the empty mount point. Once the disk is back, `a` works again and `b` does not exist.
        assert_eq!(shell(&lab.root, "ls -A var/mnt/old; mount --move away var/mnt/old"), "");
        lab.start("a").await.unwrap();
        assert_fails(lab.start("b").await, Code::NotFound, "`cortenctl health`");
        assert_fails(
            lab.driver.create(volume("b", "no", Format::Ext4, 1)).await,
            Code::ResourceExhausted,
            "no disk no",
        );
        assert_fails(
            lab.driver.create(volume("../b", DATA, Format::Ext4, 1)).await,
            Code::InvalidArgument,
            "not a valid ID",
        );

        // A corrupt record makes operations fail, instead of making the volume look absent.
        fs::write(lab.dir(Kind::Volume, "a").join("record.json"), "{").unwrap();
        lab.reopen().await;
        assert_fails(lab.driver.create(volume("a", DATA, Format::Ext4, 16)).await, Code::Internal, "record.json");
        assert_fails(lab.driver.delete(Kind::Volume, "a").await, Code::Internal, "record.json");
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn an_image_never_gets_a_second_device_for_writing() {
    run(async |lab| {
        lab.create(volume("a", DATA, Format::Xfs, 300)).await;
        write(&lab.start("a").await.unwrap().join("file"), b"kept");
        // This open directory keeps the file system active after the unmount, as a container's copy of the mount would.
        // The file system is also left frozen.
        let holder = File::open(lab.target("a")).unwrap();
        linux::filesystem::freeze(&lab.target("a")).unwrap();
        shell(&lab.root, "umount -l pods/a staging/a/globalmount");
        let first = devices(&lab.image("a"));
        lab.reopen().await;
        // The restarted driver thaws the file system, and reuses the loop device for the next mount.
        assert!(!lab.driver.is_in_use("a"));
        assert!(!is_frozen(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&holder)).as_ref()));
        lab.start("a").await.unwrap();
        assert_eq!((devices(&lab.image("a")), lab.read("a").as_str()), (first, "kept"));

        // A block volume cannot be unstaged while it is published, nor while a process has its loop device open.
        lab.create(volume("b", DATA, Format::Block, 1)).await;
        let holder = File::open(lab.start("b").await.unwrap().canonicalize().unwrap()).unwrap();
        assert_fails(lab.driver.unstage("b", lab.staging("b")).await, Code::FailedPrecondition, "in use");
        drop(holder);
        lab.driver.unpublish("b", lab.target("b")).await.unwrap();
        let device = devices(&lab.image("b")).pop().unwrap();
        let holder = File::open(&device).unwrap();
        assert_fails(lab.driver.unstage("b", lab.staging("b")).await, Code::FailedPrecondition, "in use");
        assert_fails(lab.start("b").await, Code::FailedPrecondition, "in use");
        // The kernel will detach the loop device when its last user closes it.
        assert!(loopdev::status(&device).unwrap().unwrap().autoclear);
        drop(holder);
        lab.stop("b").await;
        assert!(!lab.driver.is_in_use("b"));
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn an_ext4_with_errors_is_repaired_before_it_is_mounted() {
    run(async |lab| {
        lab.create(volume("a", DATA, Format::Ext4, 16)).await;
        write(&lab.start("a").await.unwrap().join("file"), b"kept");
        lab.stop("a").await;
        let dir = lab.dir(Kind::Volume, "a");
        // Corrupt the block bitmap, and set the superblock's state to "has errors".
        shell(&dir, "debugfs -w -R 'freeb 1 4000' image; debugfs -w -R 'ssv state 3' image");
        assert_eq!(shell(&lab.start("a").await.unwrap(), "ls -A"), "file");
        lab.stop("a").await;
        check_file_system(lab, Kind::Volume, "a");
    });
}
