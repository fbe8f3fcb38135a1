//! Limits the steps of a clock that was synchronized before. NTP is not authenticated, and years on the clock would
//! end every certificate.
//!
//! Times are in Unix seconds. The limits hold for the sum of a boot's steps, so that many small ones get no further.

use std::ops::RangeInclusive;

use machine_config::Config;

use super::floor;
use crate::host::blocking::STATE_READS;
use crate::machine::{Machine, Paths};

const DAY: i64 = 24 * 3600;
/// Less than the time by which authorities are backdated.
const BACK: i64 = DAY / 2;
/// Enough for a paused virtual machine, and far less than a certificate has left when it is renewed.
const FORWARD: i64 = 30 * DAY;
/// Without a clock battery, a machine cannot know for how long it was off.
const FORWARD_WITHOUT_RTC: i64 = 365 * DAY;
/// This many agreeing servers are believed in any case. Two may be the IPv4 and IPv6 addresses of one.
pub(super) const QUORUM: usize = 3;

/// Holds the time of this boot according to its first synchronization. It outlasts a restart of machined.
const BOOT_TIME: &str = "/run/corten/boot-time";

/// The machine's own knowledge of the time.
#[derive(Debug, Clone, Copy)]
pub(super) struct History {
    pub(super) clock: i64,
    pub(super) uptime: i64,
    /// `None` until the first synchronization of this boot.
    pub(super) boot_time: Option<i64>,
    pub(super) last_synchronized: Option<i64>,
}

impl History {
    pub(super) async fn read(machine: &Machine) -> Self {
        let last_synchronized = STATE_READS.with_paths(&machine.paths, |paths| floor::read(paths, floor::STORED)).await;
        Self {
            clock: pki::now(),
            uptime: linux::clock::since_boot().as_secs().cast_signed(),
            boot_time: floor::read(&machine.paths, BOOT_TIME),
            last_synchronized,
        }
    }

    /// Makes `time`, the true time when this was read, the one from which the steps of this boot count.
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
    /// Returns `None` if the owner has lifted it.
    pub(super) fn of(config: &Config) -> Option<Self> {
        (!config.machine.settings.time.allow_large_steps).then(|| Self { authorities: floor::authorities(config) })
    }

    /// Returns the times that a single server may tell, or `None` for any. An earlier time at which the CAs are not
    /// valid is not defended: no administrator could connect to lift the limit.
    pub(super) fn credible(&self, history: History) -> Option<RangeInclusive<i64>> {
        let History { clock, uptime, boot_time, last_synchronized } = history;
        let known = boot_time.map(|time| time.saturating_add(uptime)).or(last_synchronized);
        let known = known.filter(|time| self.authorities.contains(time))?;
        let latest = match boot_time {
            Some(_) => known + FORWARD,
            // By the clock, this boot began before the previous one ended: the clock was raised to its floor.
            None if clock - uptime <= known => known + uptime + FORWARD_WITHOUT_RTC,
            None => clock + FORWARD,
        };
        Some(known - BACK..=latest)
    }
}
