//! Counts the machine checks, which are a processor's reports of hardware errors. The kernel has no counter of those
//! that the hardware has corrected, and only writes a line to its log.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

use daemon::metrics::{Family, Page};
use tokio::sync::watch;

use crate::host::blocking::SYSTEM;
use crate::machine::Machine;

const INTERVAL: Duration = Duration::from_secs(30);
/// Each read of /dev/kmsg returns one record, and fails if the buffer is too small for it.
const MAX_RECORD_BYTES: usize = 8192;
/// The kernel logs this at most twice a minute, however many errors there are.
const MESSAGE: &str = "mce: [Hardware Error]: Machine check events logged";

/// Periodically writes the counter to `text`.
pub(super) async fn follow(machine: &Machine, text: &watch::Sender<String>) {
    if !machine.owns_kernel {
        return;
    }
    let opened = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(machine.paths.at("/dev/kmsg"));
    let Ok(mut log) = opened.inspect_err(|error| tracing::warn!("/dev/kmsg: {error}")) else { return };
    let mut total = 0;
    loop {
        let (kept, found) = SYSTEM
            .run(move || {
                let found = count(&mut log);
                (log, found)
            })
            .await;
        log = kept;
        total += found.inspect_err(|error| tracing::warn!("/dev/kmsg: {error}")).unwrap_or(0);
        let mut page = Page::default();
        page.single(
            Family::counter("corten_machine_checks_total", "Kernel messages about machine checks (hardware errors)."),
            total,
        );
        text.send_replace(page.into_text());
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Reads the new records of the kernel's log, and counts those about machine checks.
fn count(log: &mut impl Read) -> io::Result<u64> {
    let mut buffer = vec![0; MAX_RECORD_BYTES];
    let mut found = 0;
    loop {
        match log.read(&mut buffer) {
            Ok(0) => return Ok(found),
            Ok(length) => found += u64::from(is_machine_check(&String::from_utf8_lossy(&buffer[..length]))),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(found),
            // The kernel has overwritten some records, and goes on with the oldest that it has.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
            Err(error) => return Err(error),
        }
    }
}

/// A record has the form `PRIORITY,SEQUENCE,TIME,FLAGS;MESSAGE`. Only the kernel's own have a priority below 8.
fn is_machine_check(record: &str) -> bool {
    let Some((header, message)) = record.split_once(';') else { return false };
    let priority = header.split(',').next().and_then(|priority| priority.parse::<u32>().ok());
    priority.is_some_and(|priority| priority < 8) && message.starts_with(MESSAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_kernels_own_message_counts() {
        for (record, expected) in [
            (format!("6,812,300123456,-;{MESSAGE}\n"), 1),
            // A program has written the line, or has chosen the text as its name.
            (format!("14,813,300123457,-;{MESSAGE}\n"), 0),
            (format!("6,814,300123458,-;traps: {MESSAGE}\n"), 0),
            ("6,1,0,-;mce: CPU0: Thermal monitoring enabled\n".to_owned(), 0),
        ] {
            assert_eq!(count(&mut record.as_bytes()).unwrap(), expected, "{record}");
        }
    }
}
