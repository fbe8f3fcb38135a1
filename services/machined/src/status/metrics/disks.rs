//! Metrics from the disks' SMART data: whether a disk reports a failure, and how worn it is.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use daemon::metrics::{Family, Page};
use daemon::task;
use linux::smart::{self, Health};
use tokio::sync::watch;

use super::labelled;
use crate::machine::{Machine, MirrorDisk};

/// The disks are asked rarely, since some treat the query as activity and postpone their standby.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Periodically writes the disks' part of the metrics page to `text`. A disk that hangs delays only these metrics.
pub(super) async fn follow(machine: &Machine, text: &watch::Sender<String>) {
    if !machine.owns_kernel {
        return;
    }
    let mut known = BTreeMap::new();
    loop {
        let directory = machine.paths.at("/sys/block");
        let asking = tokio::task::spawn_blocking(task::isolated_blocking(move || ask(&directory, &known)));
        known = asking.await.unwrap_or_default();
        let mut page = Page::default();
        write(&mut page, &known);
        text.send_replace(page.into_text());
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Queries all disks in /sys/block, and blocks the thread meanwhile. A disk that is in standby or does not answer keeps
/// its value from `known`.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn ask(directory: &Path, known: &BTreeMap<String, Health>) -> BTreeMap<String, Health> {
    let answer = |disk: linux::block::Disk| {
        let health = smart::health(&disk).inspect_err(|error| tracing::warn!("{error}")).ok().flatten();
        let health = health.or_else(|| known.get(&disk.device).copied())?;
        Some((disk.device, health))
    };
    linux::block::disks(directory).into_iter().filter_map(answer).collect()
}

/// Writes the state of each disk of the machine's mirrors.
pub(super) fn write_mirror(page: &mut Page, machine: &Machine) {
    let mirrors = machine.mirrors.borrow();
    let disks = mirrors.values().flat_map(|status| &status.disks);
    // The map keeps one sample if several mirrors have a disk whose serial number is unknown.
    let samples: BTreeMap<&str, u8> =
        disks.map(|(serial, state)| (serial.as_str(), u8::from(*state == MirrorDisk::InSync))).collect();
    let family =
        Family::gauge("corten_mirror_disk_in_sync", "1 if a disk of a RAID 1 mirror is in sync, by serial number.");
    labelled(page, family, "serial", samples);
}

fn write(page: &mut Page, disks: &BTreeMap<String, Health>) {
    let all = || disks.iter().map(|(device, health)| (device.as_str(), health));
    let failing = all().map(|(device, health)| (device, u8::from(health.is_failing)));
    let family = Family::gauge("corten_disk_failing", "1 if the disk's SMART status reports a failure, otherwise 0.");
    labelled(page, family, "device", failing);
    let used = all().filter_map(|(device, health)| Some((device, f64::from(health.percentage_used?) / 100.0)));
    let family = Family::gauge("corten_disk_wear_ratio", "Fraction of the disk's rated endurance that is used up.");
    labelled(page, family, "device", used);
}
