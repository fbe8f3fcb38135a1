//! Prints how long it takes to create and to snapshot a large volume. The times depend too much on the machine's load
//! to be asserted.

use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::*;

/// The size of one write, which is that of a database page.
const PAGE: usize = 8192;

/// A buffer with the alignment that direct I/O requires.
#[repr(align(4096))]
struct Page {
    bytes: [u8; PAGE],
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn a_large_and_fragmented_volume_is_copied_while_it_is_written() {
    run(async |lab| {
        for format in [Format::Ext4, Format::Xfs] {
            let start = Instant::now();
            let mebibytes = 10240;
            lab.create(volume("a", DATA, format, mebibytes)).await;
            let path = lab.start("a").await.unwrap();
            println!("{format}: ready in {:?}", start.elapsed());
            shell(&path, "fallocate -l 8G table");
            let table = File::options().write(true).custom_flags(nix::libc::O_DIRECT).open(path.join("table")).unwrap();
            // Multiplying by a prime scatters the writes over the file's 2^20 pages, which fragments the image.
            let scatter = |number: u64| {
                let page = Page { bytes: [1; PAGE] };
                let page_index = number * 7919 % (1 << 20);
                table.write_all_at(&page.bytes, page_index * PAGE as u64)
            };
            for number in 0..5000 {
                scatter(number).unwrap();
            }
            table.sync_all().unwrap();
            let (source, is_done) = (lab.driver.volume(Kind::Volume, "a").unwrap(), AtomicBool::new(false));
            // One thread keeps writing while the snapshot is taken, to measure how long a write can be blocked.
            let (copy, longest_write) = std::thread::scope(|scope| {
                let writer = scope.spawn(|| {
                    let mut longest = Duration::ZERO;
                    let mut number = 0;
                    while !is_done.load(Ordering::Relaxed) {
                        let start = Instant::now();
                        scatter(number).unwrap();
                        longest = longest.max(start.elapsed());
                        number += 2;
                    }
                    longest
                });
                let result = crate::driver::temporary::snapshot(&lab.driver, &source);
                is_done.store(true, Ordering::Relaxed);
                let (copy, _) = result.unwrap();
                (copy, writer.join().unwrap())
            });
            println!("{format}: a snapshot held a write for {longest_write:?}");
            // Check the copy's file system. e2fsck exits with 1 after harmless repairs, and XFS needs a mount to replay
            // its log.
            let check_command = match format {
                Format::Ext4 => "e2fsck -fp image || test $? = 1",
                _ => "mkdir m; mount -o loop,nouuid image m; umount m; xfs_repair -n -f image",
            };
            shell(copy.image().parent().unwrap(), check_command);
            drop((copy, table));
            lab.stop("a").await;
            lab.driver.delete(Kind::Volume, "a").await.unwrap();
        }
    });
}
