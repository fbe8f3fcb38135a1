//! Tests of snapshots and clones, on disks with and without reflinks.
//!
//! The disk `DATA` has XFS with reflinks, and the disk `OLD` has ext4 without them. `volume(id, disk, format, MiB)`
//! and `snapshot(id, source)` build requests. `lab.start` makes a volume available as for a pod, and returns its path.

use super::*;

/// Builds the request for a copy. With a size of 0, the copy gets the size of its source.
fn copy(id: &str, disk: &str, format: Format, mebibytes: u64, source: Source) -> Record {
    Record { source: Some(source), ..volume(id, disk, format, mebibytes) }
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_snapshot_has_what_was_written_and_mounts_beside_its_source() {
    run(async |lab| {
        for (disk, format, mebibytes) in [
            (DATA, Format::Ext4, 20),
            (DATA, Format::Xfs, 300),
            (DATA, Format::Block, 4),
            (OLD, Format::Ext4, 20),
            (OLD, Format::Xfs, 300),
        ] {
            lab.create(volume("a", disk, format, mebibytes)).await;
            lab.start("a").await.unwrap();
            // The snapshot must include this write, although it is not synced. The file stays open, because closing a
            // block device would sync it.
            let file = File::options().create(true).write(true).truncate(false).open(lab.content("a")).unwrap();
            file.write_all_at(b"then", 0).unwrap();
            assert_eq!(lab.create(snapshot("s", "a")).await.layout.disk, disk);
            file.write_all_at(b"next", 0).and_then(|()| file.sync_all()).unwrap();
            if format == Format::Ext4 {
                check_file_system(lab, Kind::Snapshot, "s");
            }
            // A snapshot allocates only the written blocks, whereas a volume allocates its full size. `stat` counts in
            // units of 512 bytes.
            let allocated = lab.dir(Kind::Snapshot, "s").join("image").metadata().unwrap().blocks() * 512;
            assert!(allocated < mebibytes * MIB / 2, "{disk} {format}: {allocated}");
            // "b" is restored from the snapshot. "c" is cloned from the volume itself, onto the other disk.
            let other = if disk == DATA { OLD } else { DATA };
            lab.create(copy("b", disk, format, 0, Source::Snapshot("s".into()))).await;
            lab.create(copy("c", other, format, 0, Source::Volume("a".into()))).await;
            lab.driver.delete(Kind::Snapshot, "s").await.unwrap();
            drop(file);
            for (id, expected) in [("b", "then"), ("c", "next"), ("a", "next")] {
                lab.start(id).await.unwrap();
                assert_eq!(lab.read(id), expected, "{disk} {format} {id}");
                lab.stop(id).await;
                assert!(lab.image(id).metadata().unwrap().blocks() * 512 >= mebibytes * MIB, "{disk} {format} {id}");
                check_file_system(lab, Kind::Volume, id);
                lab.driver.delete(Kind::Volume, id).await.unwrap();
            }
        }
        lab.assert_no_leftovers();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_larger_copy_is_grown_when_it_is_staged() {
    run(async |lab| {
        lab.create(volume("a", DATA, Format::Xfs, 300)).await;
        // A copy keeps the format of its source, even if the request names another format.
        assert_eq!(
            lab.create(copy("b", DATA, Format::Ext4, 900, Source::Volume("a".into()))).await.layout.format,
            Format::Xfs
        );
        lab.start("b").await.unwrap();
        // The file system has grown from 300 MiB to 900 MiB, less its own overhead.
        assert!(df(lab, "size", "b") > 800);
        // mke2fs leaves the last MiB of a 129 MiB image unused. This shortfall must not make staging fail.
        lab.create(volume("c", DATA, Format::Ext4, 129)).await;
        lab.create(copy("d", DATA, Format::Ext4, 129, Source::Volume("c".into()))).await;
        lab.start("d").await.unwrap();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn without_reflinks_a_block_volume_is_copied_only_while_it_is_unused() {
    run(async |lab| {
        lab.create(volume("a", OLD, Format::Block, 4)).await;
        write(&lab.start("a").await.unwrap(), b"kept");
        assert_fails(lab.driver.create(snapshot("s", "a")).await, Code::FailedPrecondition, "stop the pods");
        lab.assert_no_leftovers();
        lab.stop("a").await;
        // Reading brings the reserved range into the cache, where SEEK_DATA would mistake it for data. The snapshot
        // must stay small nevertheless.
        fs::read(lab.image("a")).unwrap();
        lab.create(snapshot("s", "a")).await;
        let image = lab.dir(Kind::Snapshot, "s").join("image");
        assert!(image.metadata().unwrap().blocks() * 512 < MIB);
        assert!(fs::read(image).unwrap() == fs::read(lab.image("a")).unwrap());
    });
}

/// The hook of a backup tool may freeze a file system before it asks for a snapshot.
#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_file_system_frozen_by_a_hook_stays_frozen_until_the_volume_or_the_driver_stops() {
    run(async |lab| {
        lab.create(volume("a", DATA, Format::Ext4, 16)).await;
        let path = lab.start("a").await.unwrap();
        linux::filesystem::freeze(&path).unwrap();
        lab.create(snapshot("s", "a")).await;
        assert!(is_frozen(&path));
        lab.stop("a").await;
        // Stopping the frozen volume has released its loop device.
        assert!(devices(&lab.image("a")).is_empty());
        linux::filesystem::freeze(&lab.start("a").await.unwrap()).unwrap();
        // Closing the driver thaws the file system too.
        lab.driver.close().await;
        assert_fails(lab.driver.create(snapshot("t", "a")).await, Code::Unavailable, "stopping");
        assert!(!is_frozen(&path));
        lab.assert_no_leftovers();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn an_incremental_clone_follows_every_kind_of_change_and_takes_no_blocks() {
    run(async |lab| {
        let var = lab.root.join("var");
        // Runs xfs_io commands on the file `from`. Each takes an offset and a length: `pwrite -S N` writes the byte N,
        // `falloc` reserves blocks, `fpunch` punches a hole, and `fzero` zeroes a range.
        let change = |commands: &str| {
            let arguments: String = commands.split(';').map(|command| format!(" -c '{command}'")).collect();
            shell(&var, &format!("xfs_io -fd{arguments} from"));
        };
        change("falloc 0 16m;pwrite -S 1 0 8m");
        // Punch about 500 holes, one every 16 KiB, so that listing the extents takes several calls. Then share the
        // blocks with an older copy.
        shell(&var, "for n in $(seq 0 16 8000); do echo fpunch ${n}k 4k; done | xfs_io from; cp --reflink from old");
        let (from, to) = (File::open(var.join("from")).unwrap(), File::create_new(var.join("to")).unwrap());
        let mut clone = crate::driver::incremental_clone::IncrementalClone::start(&from, &to).unwrap().unwrap();
        change("pwrite -S 2 4k 64k;pwrite -S 3 12m 8k;pwrite -S 4 14m 8k;fpunch 1m 1m");
        clone.catch_up().unwrap();
        change("pwrite -S 5 8k 4k;pwrite -S 6 1m 4k;fzero 3m 1m;fpunch 14m 2m");
        clone.catch_up().unwrap();
        // The clone shares its blocks with the source, so less than 1 MiB is its own.
        assert_eq!(crate::driver::image::sum(&to, |extent| !extent.is_shared).unwrap() / MIB, 0);
        let expected = fs::read(var.join("from")).unwrap();
        // A write after the last `catch_up` must not reach the copy.
        change("pwrite -S 7 0 16m");
        clone.finish().unwrap();
        assert!(fs::read(var.join("to")).unwrap() == expected);
    });
}
