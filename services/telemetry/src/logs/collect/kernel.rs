//! Copies the kernel's log from /dev/kmsg into the log store, so that it survives reboots and can be shipped.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek, read};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::journal::{Journal, Lines, SourcePosition};
use crate::logs::store::{KERNEL, Store};
use crate::logs::time;

/// The number of bytes after which one call of [`KernelLog::copy`] stops.
const ROUND_BYTES: usize = 256 << 10;
/// Each read of /dev/kmsg returns one record, and fails if the buffer is too small for it.
const MAX_RECORD_BYTES: usize = 8192;

pub struct KernelLog {
    device: AsyncFd<OwnedFd>,
    /// The copy in the log store.
    journal: Journal,
    /// Identifies this boot. Sequence numbers restart at 0 in each boot.
    boot: u64,
    /// The sequence number of the first record that has not been copied.
    next: u64,
    /// True if the device may have more records.
    is_behind: bool,
}

impl KernelLog {
    pub fn open(store: &Store) -> io::Result<Self> {
        let device = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open("/dev/kmsg")?;
        let uuid = procfs::sys::kernel::random::boot_id().map_err(io::Error::other)?;
        // The lower half of the UUID is enough to tell boots apart.
        let boot = u128::from_str_radix(&uuid.trim().replace('-', ""), 16).map_err(io::Error::other)? as u64;
        Self::new(store, device.into(), boot)
    }

    fn new(store: &Store, device: OwnedFd, boot: u64) -> io::Result<Self> {
        let (journal, last) = Journal::open(store, KERNEL);
        // Each stored line has a position whose `source` is the boot and whose `offset` is the next sequence number.
        // Resume after the last stored line if that line is from this boot.
        let next = match last {
            Some((position, _)) if position.source == boot => position.offset,
            _ => 0,
        };
        Ok(KernelLog {
            device: daemon::fs::register(device, Interest::READABLE)?,
            journal,
            boot,
            next,
            is_behind: true,
        })
    }

    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Waits until the kernel has logged a new record.
    pub async fn readable(&mut self) -> io::Result<()> {
        self.device.readable().await?.clear_ready();
        Ok(())
    }

    /// Copies new records into the store. If it stops at [`ROUND_BYTES`], [`Self::is_behind`] stays true.
    pub fn copy(&mut self, store: &Store) -> io::Result<()> {
        // Records have times since boot. The boot time is computed on each call, since the clock may have been stepped.
        let booted = time::now() - linux::clock::since_boot().as_nanos() as i64;
        let mut lines = Lines::default();
        let mut next = self.next;
        let mut missed = 0;
        let mut buffer = [0; MAX_RECORD_BYTES];
        self.is_behind = true;
        while lines.bytes.len() < ROUND_BYTES && self.is_behind {
            match read(self.device.get_ref(), &mut buffer) {
                Ok(0) | Err(Errno::EAGAIN) => self.is_behind = false,
                // The ring buffer has overwritten some records. The next read returns the oldest one that is left.
                Err(Errno::EPIPE) => {}
                Err(errno) => return Err(errno.into()),
                Ok(length) => {
                    let Some(record) = Record::parse(&String::from_utf8_lossy(&buffer[..length])) else { continue };
                    if record.sequence < next {
                        // This record was copied before a restart or a rewind.
                        continue;
                    }
                    missed += record.sequence - next;
                    next = record.sequence + 1;
                    let time = booted + record.micros * 1000;
                    lines.push(
                        time,
                        record.severity,
                        SourcePosition { source: self.boot, offset: next },
                        record.text.as_bytes(),
                    );
                }
            }
        }
        if let Err(error) = self.journal.append(store, &lines) {
            // Rewind, so that the next call reads these records again.
            self.is_behind = true;
            let _ = lseek(self.device.get_ref(), 0, Whence::SeekSet);
            return Err(error);
        }
        self.next = next;
        if missed > 0 {
            tracing::warn!("logs: {missed} lines of the kernel were overwritten before they could be copied");
        }
        Ok(())
    }
}

struct Record {
    severity: u8,
    sequence: u64,
    micros: i64,
    text: String,
}

impl Record {
    /// Parses `PRIORITY,SEQUENCE,MICROSECONDS,FLAGS;TEXT`, and ignores any further lines. For `6,339,5140900,-;text`,
    /// the text becomes `[    5.140900] text`.
    fn parse(record: &str) -> Option<Self> {
        let (head, text) = record.split_once(';')?;
        let mut fields = head.split(',');
        // The first field is the facility times 8, plus the severity.
        let priority: u32 = fields.next()?.parse().ok()?;
        let severity = (priority % 8) as u8;
        let sequence = fields.next()?.parse().ok()?;
        let micros: i64 = fields.next()?.parse().ok()?;
        // Redact URLs, because one on the kernel's command line may serve the secret machine configuration.
        let redact =
            |word: &str| word.split_once("://").map_or(word.into(), |(scheme, _)| format!("{scheme}://REDACTED"));
        let words: Vec<String> = text.lines().next().unwrap_or_default().split(' ').map(redact).collect();
        let text = format!("[{:>5}.{:06}] {}", micros / 1_000_000, micros % 1_000_000, words.join(" "));
        Some(Record { severity, sequence, micros, text })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;
    use crate::logs::cri::Position;
    use crate::logs::reader::{Mode, Reader};

    #[tokio::test]
    async fn each_record_of_each_boot_is_copied_once() {
        let directory = tempfile::tempdir().unwrap();
        let records = ["6,0,5140900,-;config=https://h/key quiet\n SUBSYSTEM=x\n", "27,1,6000000,-;two\n"];
        let mut lines = Vec::new();
        // Each round is a restart of the service, with a boot ID and the number of records that the kernel has by then.
        // A datagram socket stands in for /dev/kmsg.
        for (boot, count) in [(1, 1), (1, 2), (2, 1)] {
            let store = Store::open(directory.path()).unwrap();
            let (ring, device) = UnixDatagram::pair().unwrap();
            device.set_nonblocking(true).unwrap();
            for record in &records[..count] {
                ring.send(record.as_bytes()).unwrap();
            }
            KernelLog::new(&store, device.into(), boot).unwrap().copy(&store).unwrap();
            lines.clear();
            let read = Reader::new(Mode::Snapshot, usize::MAX).read(
                &store.streams()[0],
                &mut Position::default(),
                Position::MAX,
                &mut |entry| {
                    lines.push(format!("{} {}", entry.severity().unwrap(), entry.text.escape_ascii()));
                    true
                },
            );
            read.unwrap();
        }
        // Each line starts with its severity, which is 3 for the priority 27. The second boot logs `first` again.
        let first = "6 [    5.140900] config=https://REDACTED quiet";
        assert_eq!(lines, [first, "3 [    6.000000] two", first]);
    }
}
