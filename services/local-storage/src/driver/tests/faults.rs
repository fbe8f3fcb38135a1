//! Tests that kill the process, or cut the power, between the steps of a volume's lifecycle.
//!
//! A *fault point* is a place in the driver at which a test can kill the process. `Lab` is a driver with two disks:
//! `DATA` has XFS, and `OLD` has ext4. The last argument of `volume` is the requested size in MiB. It is
//! raised to the format's minimum, which is 300 MiB for XFS. For a copy, 0 means the size of the source.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use super::*;
use crate::driver::fault::PASSED;
use crate::driver::testing::same_test;

/// The environment variable that tells a child process which step to run.
const STEP: &str = "LOCAL_STORAGE_TEST_STEP";
/// The steps, in order. `a` is the volume, `s` is its snapshot, and `b` is a clone of that snapshot.
const LIFECYCLE: [&str; 9] =
    ["create", "start", "expand", "snapshot", "clone", "stop", "delete s", "delete b", "delete a"];

async fn run_step(lab: &Lab, step: &str, disk: &str, format: Format) {
    let driver = &lab.driver;
    match step {
        "create" => drop(lab.create(volume("a", disk, format, 1)).await),
        "start" => drop(lab.start("a").await.unwrap()),
        "expand" => drop(driver.expand("a", format.size_for(1).unwrap() + 4 * MIB).await.unwrap()),
        "snapshot" => drop(lab.create(snapshot("s", "a")).await),
        "clone" => drop(
            lab.create(Record { source: Some(Source::Snapshot("s".into())), ..volume("b", disk, format, 0) }).await,
        ),
        "stop" => lab.stop("a").await,
        "delete s" => driver.delete(Kind::Snapshot, "s").await.unwrap(),
        _ => driver.delete(Kind::Volume, &step["delete ".len()..]).await.unwrap(),
    }
}

/// Runs each step in a child process that is killed at the first fault point it has not passed before, and starts a new
/// child until the step completes. `min_kills` guards against fault points that are no longer reached.
fn run_lifecycle_with_kills(disk: &'static str, format: Format, min_kills: usize) {
    run(async |lab| {
        // The child process runs this same test, with `STEP` set.
        if let Ok(step) = std::env::var(STEP) {
            return run_step(lab, &step, disk, format).await;
        }
        let initial_mib = lab.available_mib(disk).await;
        // This file lists the fault points at which children have been killed during the current step.
        let passed = lab.root.join("passed");
        let mut kills = 0;
        for (number, step) in LIFECYCLE.into_iter().enumerate() {
            fs::write(&passed, "").unwrap();
            loop {
                let [program, arguments @ ..] = same_test();
                let child =
                    Command::new(program).args(arguments).env(STEP, step).env(PASSED, &passed).output().unwrap();
                println!("{step}: {:?}", fs::read_to_string(&passed).unwrap().lines().last());
                lab.reopen().await;
                lab.assert_no_leftovers();
                // No loop device may leak: only volume `a` can be attached.
                assert!(devices(&lab.root.join("var")).len() <= 1);
                // The image must exist in all steps between its creation and its deletion.
                let is_first_or_last = number == 0 || number == LIFECYCLE.len() - 1;
                assert!(is_first_or_last || lab.image("a").exists());
                // Reopening the driver must have thawed the file system.
                assert!(!lab.driver.is_in_use("a") || format == Format::Block || !is_frozen(&lab.staging("a")));
                if child.status.signal() != Some(nix::libc::SIGKILL) {
                    assert!(child.status.success(), "{child:?}");
                    break;
                }
                kills += 1;
            }
            match step {
                "start" => write(&lab.content("a"), b"kept"),
                "stop" => {
                    assert!(devices(&lab.root.join("var")).is_empty());
                    for id in ["a", "b"] {
                        lab.start(id).await.unwrap();
                        assert_eq!(lab.read(id), "kept");
                        lab.stop(id).await;
                        check_file_system(lab, Kind::Volume, id);
                    }
                }
                _ => {}
            }
        }
        assert!(kills >= min_kills, "only {kills} kills");
        // All space is free again, except for up to 3 MiB of metadata.
        assert!(lab.driver.records(Kind::Volume).is_empty() && lab.available_mib(disk).await + 3 >= initial_mib);
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn xfs_on_xfs_survives_kills() {
    run_lifecycle_with_kills(DATA, Format::Xfs, 22);
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn ext4_on_ext4_survives_kills() {
    run_lifecycle_with_kills(OLD, Format::Ext4, 22);
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_block_volume_survives_kills() {
    run_lifecycle_with_kills(DATA, Format::Block, 20);
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn what_was_acknowledged_survives_a_power_cut() {
    run(async |lab| {
        for (id, format) in [("ext4", Format::Ext4), ("xfs", Format::Xfs), ("gone", Format::Block)] {
            lab.create(volume(id, DATA, format, 1)).await;
        }
        lab.driver.delete(Kind::Volume, "gone").await.unwrap();
        // Each snapshot holds "then", and its volume is afterwards overwritten with "next".
        for id in ["ext4", "xfs"] {
            write(&lab.start(id).await.unwrap().join("file"), b"then");
            lab.create(snapshot(id, id)).await;
            write(&lab.content(id), b"next");
        }
        lab.driver.expand("xfs", 400 * MIB).await.unwrap();
        let records = Kind::ALL.map(|kind| lab.driver.records(kind));
        lab.cut_power().await;
        assert_eq!(Kind::ALL.map(|kind| lab.driver.records(kind)), records);
        lab.assert_no_leftovers();
        // The volumes have not been mounted since the power cut, so their copies start with a journal to replay.
        // A copy keeps the file system of its source, even though the request says `Format::Ext4`.
        for id in ["ext4", "xfs"] {
            for (source, expected) in [(Source::Volume(id.into()), "next"), (Source::Snapshot(id.into()), "then")] {
                lab.create(Record { source: Some(source), ..volume("copy", DATA, Format::Ext4, 0) }).await;
                lab.start("copy").await.unwrap();
                assert_eq!(lab.read("copy"), expected);
                lab.stop("copy").await;
                check_file_system(lab, Kind::Volume, "copy");
                lab.driver.delete(Kind::Volume, "copy").await.unwrap();
            }
        }
    });
}
