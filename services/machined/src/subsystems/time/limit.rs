//! Limits how far NTP may step a clock that was synchronized before. NTP is not authenticated, and a forged jump of
//! years would expire every certificate.
//!
//! Times are in Unix seconds. The limits apply to the sum of all steps in a boot, so that many small steps get no
//! further than one large one.

use std::ops::RangeInclusive;

use machine_config::Config;

use super::floor;
use crate::host::blocking::STATE_READS;
use crate::machine::{Machine, Paths};

const DAY: i64 = 24 * 3600;
/// The limit for steps backwards. A new CA's validity begins further in the past than this, so the CA stays valid.
const BACK: i64 = DAY / 2;
/// The limit for steps forwards. It is enough for a paused virtual machine, and far less than the remaining lifetime at
/// which a certificate is renewed.
const FORWARD: i64 = 30 * DAY;
/// The limit for a machine without a clock battery, which cannot know for how long it was off.
const FORWARD_WITHOUT_RTC: i64 = 365 * DAY;
/// If this many servers agree, the limits do not apply. Two are not enough, since they may be the IPv4 and IPv6
/// addresses of one server.
pub(super) const QUORUM: usize = 3;

/// A file with the time at which this boot began, according to the boot's first synchronization. The file survives a
/// restart of machined.
const BOOT_TIME: &str = "/run/corten/boot-time";

/// The machine's own knowledge of the time.
#[derive(Debug, Clone, Copy)]
pub(super) struct History {
    /// The current reading of the wall clock.
    pub(super) clock: i64,
    pub(super) uptime: i64,
    /// The time at which this boot began; `None` until the first synchronization of this boot.
    pub(super) boot_time: Option<i64>,
    /// The last synchronized time that was stored on disk, possibly by an earlier boot.
    pub(super) last_synchronized: Option<i64>,
}

impl History {
    pub(super) async fn read(machine: &Machine) -> Self {
        let last_synchronized = STATE_READS.run_with(&machine.paths, |paths| floor::read(paths, floor::STORED)).await;
        Self {
            clock: pki::now(),
            uptime: linux::clock::since_boot().as_secs().cast_signed(),
            boot_time: floor::read(&machine.paths, BOOT_TIME),
            last_synchronized,
        }
    }

    /// Records when this boot began. `time` is the true time at the moment when this history was read. The limits on
    /// later steps are relative to the recorded time plus the uptime.
    pub(super) fn anchor(&self, paths: &Paths, time: i64) {
        floor::write(paths, BOOT_TIME, time - self.uptime);
    }
}

/// The part of the configuration that decides on steps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Limit {
    /// The period in which all CAs are valid.
    pub(super) authorities: RangeInclusive<i64>,
}

impl Limit {
    /// Returns `None` if the configuration allows large steps.
    pub(super) fn of(config: &Config) -> Option<Self> {
        if config.machine.settings.time.allow_large_steps {
            return None;
        }
        Some(Self { authorities: floor::ca_validity(config) })
    }

    /// Returns the range of times to accept from a single server, or `None` to accept any.
    ///
    /// There is no limit if the CAs are not valid at the last known time, since no administrator could then connect to
    /// lift the limit.
    pub(super) fn credible(&self, history: History) -> Option<RangeInclusive<i64>> {
        let History { clock, uptime, boot_time, last_synchronized } = history;
        // If this boot has been synchronized, the last known time is the start of the boot plus the uptime. If not, it
        // is the time that was stored on disk.
        let known = boot_time.map(|time| time.saturating_add(uptime)).or(last_synchronized)?;
        if !self.authorities.contains(&known) {
            return None;
        }
        let latest = match boot_time {
            Some(_) => known + FORWARD,
            // According to the clock, this boot began before the previous one ended. So the clock was reset, and
            // machined has raised it to the last known time.
            None if clock - uptime <= known => known + uptime + FORWARD_WITHOUT_RTC,
            // The clock has kept running while the machine was off.
            None => clock + FORWARD,
        };
        Some(known - BACK..=latest)
    }
}
