//! Tests of the trash, in which deleted volumes wait until they expire or their space is needed.
//!
//! `lab` is a driver with two test disks, `DATA` and `OLD`. `volume` takes an ID, a disk, a format and a size in MiB.

use std::time::{Duration, SystemTime};

use super::*;

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_deleted_volume_survives_a_power_cut_and_comes_back_until_it_expires() {
    run(async |lab| {
        for (id, format) in [("image", Format::Ext4), ("folder", Format::Directory)] {
            lab.create(volume(id, DATA, format, 16)).await;
            lab.start(id).await.unwrap();
            write(&lab.content(id), b"kept");
            assert_fails(lab.driver.move_to_trash(id).await, Code::FailedPrecondition, "in use");
            lab.stop(id).await;
            lab.driver.move_to_trash(id).await.unwrap();
            let time = lab.driver.deleted(id).unwrap().time;
            lab.cut_power().await;
            assert_eq!(lab.driver.deleted(id).unwrap().time, time);
            assert_fails(lab.start(id).await, Code::NotFound, id);

            let retention = lab.settings.deleted_volume_retention;
            lab.driver.mark_awaited(|_| false);
            lab.driver.sweep(time + retention - Duration::from_secs(1)).await.unwrap();
            lab.driver.undelete(id).await.unwrap();
            lab.start(id).await.unwrap();
            assert_eq!(lab.read(id), "kept");
            lab.stop(id).await;

            lab.driver.move_to_trash(id).await.unwrap();
            lab.driver.sweep(SystemTime::now() + retention).await.unwrap();
            assert_fails(lab.driver.undelete(id).await, Code::NotFound, id);
        }
        // A retention of zero switches the trash off, so the volume is erased at once.
        lab.settings.deleted_volume_retention = Duration::ZERO;
        lab.reopen().await;
        lab.create(volume("a", DATA, Format::Block, 16)).await;
        lab.driver.move_to_trash("a").await.unwrap();
        lab.assert_no_leftovers();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn the_oldest_deleted_volume_gives_way_when_its_space_is_needed() {
    run(async |lab| {
        let ids = ["first", "second", "third"];
        let empty = lab.available_mib(OLD).await;
        for id in ids {
            lab.create(volume(id, OLD, Format::Block, 200)).await;
            lab.driver.move_to_trash(id).await.unwrap();
        }
        let driver = &lab.driver;
        let in_trash = || ids.into_iter().filter(|id| driver.deleted(id).is_some()).collect::<Vec<_>>();
        assert!(lab.available_mib(OLD).await.abs_diff(empty) <= 3, "the trash must count as available");

        let too_large = driver.create(volume("a", OLD, Format::Block, empty + 50)).await;
        assert_fails(too_large, Code::ResourceExhausted, "available, but");
        assert_eq!(in_trash(), ids);
        // The trash holds 600 MiB, so this volume needs 100 of them.
        lab.create(volume("a", OLD, Format::Block, empty - 500)).await;
        assert_eq!(in_trash(), ["second", "third"]);

        // A sweep erases nothing until something other than a volume fills the disk.
        driver.sweep(SystemTime::now()).await.unwrap();
        assert_eq!(in_trash(), ["second", "third"]);
        shell(&lab.root, "fallocate -l 1G var/mnt/old/filler || true");
        driver.sweep(SystemTime::now()).await.unwrap();
        assert_eq!(in_trash(), ["third"]);
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_deleted_volume_that_a_claim_waits_for_does_not_expire_and_gives_way_last() {
    run(async |lab| {
        let ids = ["awaited", "second", "third"];
        let empty = lab.available_mib(OLD).await;
        for id in ids {
            lab.create(volume(id, OLD, Format::Block, 200)).await;
            lab.driver.move_to_trash(id).await.unwrap();
        }
        let in_trash = |lab: &Lab| ids.into_iter().filter(|id| lab.driver.deleted(id).is_some()).collect::<Vec<_>>();
        let expiry = SystemTime::now() + lab.settings.deleted_volume_retention;
        // It is not known yet which volumes are awaited.
        lab.driver.sweep(expiry).await.unwrap();
        assert_eq!(in_trash(lab), ids);

        lab.driver.mark_awaited(|id| id == "awaited");
        lab.create(volume("a", OLD, Format::Block, empty - 500)).await;
        assert_eq!(in_trash(lab), ["awaited", "third"]);
        lab.driver.sweep(expiry).await.unwrap();
        assert_eq!(in_trash(lab), ["awaited"]);

        lab.settings.deleted_volume_retention = Duration::ZERO;
        lab.reopen().await;
        lab.driver.sweep(SystemTime::now()).await.unwrap();
        assert_eq!(in_trash(lab), [""; 0]);
    });
}
