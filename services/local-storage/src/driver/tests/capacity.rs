//! Tests of the available space that the driver reports, and of its behaviour on full disks.
//!
//! `lab` is a driver with two test disks, `DATA` and `OLD`. `volume` takes an ID, a disk, a format and a size in MiB.
//! `snapshot` takes an ID and the ID of the source volume.

use futures_util::future::join_all;

use super::*;

/// Compares two sizes in MiB, with a tolerance for the file system's metadata.
#[track_caller]
fn assert_near(found: u64, expected: u64) {
    assert!(found.abs_diff(expected) <= 3, "{found} MiB instead of {expected}");
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn each_volume_and_snapshot_reduces_the_available_space_by_its_full_size() {
    run(async |lab| {
        for disk in [DATA, OLD] {
            let empty = lab.available_mib(disk).await;
            lab.create(volume("a", disk, Format::Block, 100)).await;
            // Writing 30 MiB takes no further space, because the volume's 100 MiB are counted from the start.
            write(&lab.start("a").await.unwrap(), &vec![1; 30 << 20]);
            lab.stop("a").await;
            assert_near(lab.available_mib(disk).await, empty - 100);
            lab.create(snapshot("s", "a")).await;
            assert_near(lab.available_mib(disk).await, empty - 200);
            // Overwriting 20 MiB takes no further space either, because the snapshot is already counted in full.
            write(&lab.start("a").await.unwrap(), &vec![2; 20 << 20]);
            lab.stop("a").await;
            assert_near(lab.available_mib(disk).await, empty - 200);
            lab.create(Record { source: Some(Source::Snapshot("s".into())), ..volume("b", disk, Format::Block, 150) })
                .await;
            assert_near(lab.available_mib(disk).await, empty - 350);
            for (kind, id) in [(Kind::Volume, "a"), (Kind::Snapshot, "s"), (Kind::Volume, "b")] {
                lab.driver.delete(kind, id).await.unwrap();
            }
            assert_near(lab.available_mib(disk).await, empty);
        }
        let disk = &lab.driver.disks().await[0];
        let free: u64 = shell(&lab.root, "df -m --output=avail var | tail -1").parse().unwrap();
        // By default, 20 % of DATA is kept free: the kubelet's eviction threshold and a margin.
        assert_near(disk.available_bytes / MIB, free - disk.total_bytes / MIB * 20 / 100);
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn concurrent_creations_get_all_the_space_and_no_more() {
    run(async |lab| {
        for disk in [DATA, OLD] {
            // Five volumes of this size fit and leave about 10 MiB, so seven of the twelve must be refused.
            let each_mib = lab.available_mib(disk).await / 5 - 2;
            let wanted = (0..12).map(|number| volume(&format!("{disk}{number}"), disk, Format::Block, each_mib));
            let results = join_all(wanted.map(|wanted| lab.driver.create(wanted))).await;
            let (made, refused): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
            assert_eq!(made.len(), 5, "{disk}");
            for result in refused {
                assert_fails(result, Code::ResourceExhausted, "are needed; request less");
            }
            let id = &made[0].as_ref().unwrap().id;
            assert_fails(lab.driver.create(snapshot("s", id)).await, Code::ResourceExhausted, "available, but");
            assert_fails(lab.driver.expand(id, 2 * each_mib * MIB).await, Code::ResourceExhausted, "available, but");
            // A small expansion still fits, because only the new part is allocated. XFS would refuse to allocate
            // the file's whole range again.
            lab.driver.expand(id, (each_mib + 4) * MIB).await.unwrap();
        }
        lab.assert_no_leftovers();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn on_a_full_disk_existing_volumes_can_still_be_written_and_deleted() {
    run(async |lab| {
        for (disk, directory) in [(OLD, "var/mnt/old"), (DATA, "var")] {
            // A sparse volume may be larger than its disk. This one has 100 GiB.
            let mut sparse = volume("sparse", disk, Format::Block, 100 << 10);
            sparse.layout.sparse = true;
            lab.create(sparse).await;
            lab.create(snapshot("s", "sparse")).await;
            lab.create(volume("a", disk, Format::Ext4, 32)).await;
            fill(&lab.root.join(directory));
            assert_eq!(lab.available_mib(disk).await, 0);
            // The volume is not sparse, so its space was reserved and a write of 16 MiB still succeeds.
            write(&lab.start("a").await.unwrap().join("file"), &vec![1; 16 << 20]);
            lab.stop("a").await;
            let refused = lab.driver.create(volume("b", disk, Format::Directory, 1)).await;
            assert_fails(refused, Code::ResourceExhausted, "has 0Mi available");
            for (kind, id) in [(Kind::Snapshot, "s"), (Kind::Volume, "sparse"), (Kind::Volume, "a")] {
                lab.driver.delete(kind, id).await.unwrap();
            }
            lab.assert_no_leftovers();
        }
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn without_a_quota_a_volume_and_its_clone_can_be_overwritten_on_a_full_disk() {
    run(async |lab| {
        lab.create(volume("a", DATA, Format::Block, 32)).await;
        write(&lab.start("a").await.unwrap(), &vec![1; 32 << 20]);
        lab.create(snapshot("s", "a")).await;
        lab.create(Record { source: Some(Source::Snapshot("s".into())), ..volume("b", DATA, Format::Block, 32) }).await;
        lab.start("b").await.unwrap();
        fill(&lab.root.join("var"));
        for id in ["a", "b"] {
            write(&lab.content(id), &vec![2; 32 << 20]);
        }
        assert_eq!(fs::read(lab.dir(Kind::Snapshot, "s").join("image")).unwrap(), vec![1; 32 << 20]);
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_failed_reservation_is_given_back() {
    run(async |lab| {
        let before = lab.available_mib(OLD).await;
        let file = File::create(lab.root.join("var/mnt/old/file")).unwrap();
        // Reserving 2 GiB fails, because the disk has only 1 GiB.
        let is_reserved = true;
        crate::driver::image::grow(&file, 2 << 30, is_reserved).unwrap_err();
        file.sync_all().unwrap();
        assert_near(lab.available_mib(OLD).await, before);
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn the_number_of_records_is_bounded() {
    run(async |lab| {
        // Each volume or snapshot has one record. Write records straight to the disk until only one more is allowed.
        for number in 1..crate::driver::MAX_RECORDS {
            let record = volume(&number.to_string(), DATA, Format::Directory, 1);
            let dir = lab.root.join("var/lib/local-storage/localvolumes").join(&record.id);
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("record.json"), serde_json::to_vec(&record).unwrap()).unwrap();
        }
        lab.reopen().await;
        lab.create(volume("a", DATA, Format::Block, 1)).await;
        // `a` has taken the last record. The message names the limit, `MAX_RECORDS`.
        assert_fails(lab.driver.create(snapshot("s", "a")).await, Code::ResourceExhausted, "2000 volumes");
        lab.assert_no_leftovers();
    });
}
