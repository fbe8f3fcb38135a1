//! Corrects the clock at boot by raising it to a floor: the latest time that is known to have passed. A dead RTC
//! battery leaves the clock years behind, where no certificate is valid.

use std::ops::RangeInclusive;

use daemon::fs::WriteOptions;
use jiff::{SignedDuration, Timestamp};
use machine_api::v1::TimeState;
use machine_config::Config;
use pki::CertInfo;

use super::plan::{self, Plausibility};
use crate::host::files;
use crate::machine::{Machine, Paths};

/// Holds the last synchronized time in Unix seconds. An unsynchronized time is never stored: it could be in the future,
/// and every later boot would then advance the clock to it.
pub(super) const STORED: &str = "/var/lib/corten/time";

/// Moves the clock forward to the floor if it is behind. Returns false if the clock was implausible: either behind the
/// floor, or past the expiry of a CA.
pub(crate) fn raise_to_floor(machine: &Machine, config: &Config) -> bool {
    let now = Timestamp::now();
    let verdict = match plan::plausibility(now.as_second(), ca_validity(config), read(&machine.paths, STORED)) {
        Plausibility::Plausible => return true,
        Plausibility::Ahead => "the CA certificates have expired by then".to_owned(),
        Plausibility::Behind(_) if !machine.owns_kernel => "that is in the past".to_owned(),
        Plausibility::Behind(floor) => {
            match linux::clock::step(plan::nanos(SignedDuration::from_secs(floor - now.as_second()))) {
                Ok(()) => format!("advanced it to {:.0} (is the RTC battery dead?)", Timestamp::now()),
                Err(error) => error.to_string(),
            }
        }
    };
    machine.console_warn(&format!("time: the clock shows {now:.0}: {verdict}"));
    false
}

/// Waits until the clock is synchronized, for at most `bootTimeout`.
pub(crate) async fn wait_for_sync(machine: &Machine, config: &Config) {
    let limit = config.machine.settings.time.boot_timeout;
    let mut status = machine.time.subscribe();
    let settled =
        status.wait_for(|status| !matches!(status.state(), TimeState::Unspecified | TimeState::Unsynchronized));
    // The state is read below, whether or not it has settled.
    drop(tokio::time::timeout(limit, settled).await);
    let status = machine.time.borrow().clone();
    if status.state() == TimeState::Synchronized {
        machine.stages.done("time", format!("{:.0} from {}", Timestamp::now(), status.server));
    } else {
        let detail = format!("not synchronized; continuing at {:.0}", Timestamp::now());
        machine.console_warn(&format!("time: {detail}"));
        machine.stages.failed("time", detail);
    }
}

/// Returns the period in which all CAs are valid, in Unix seconds.
pub(super) fn ca_validity(config: &Config) -> RangeInclusive<i64> {
    let authorities = [&config.machine.ca_cert, &config.cluster.ca_cert];
    let mut start = 0;
    let mut end = i64::MAX;
    for ca in authorities.into_iter().filter_map(|pem| CertInfo::from_pem(pem).ok()) {
        start = ca.not_before.max(start);
        end = ca.not_after.min(end);
    }
    start..=end
}

/// Reads a file that holds a time in Unix seconds.
pub(super) fn read(paths: &Paths, file: &str) -> Option<i64> {
    std::fs::read_to_string(paths.at(file)).ok()?.trim().parse().ok()
}

/// Writes a time in Unix seconds. Only the first write is synced: after a power cut an older time is good enough, but
/// the file must exist.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
pub(super) fn write(paths: &Paths, file: &str, time: i64) {
    let path = paths.at(file);
    let options = if path.exists() { WriteOptions::PUBLIC } else { WriteOptions::PUBLIC.durable() };
    if let Err(error) = files::replace(&path, format!("{time}\n").as_bytes(), options) {
        tracing::warn!("failed to store the time: {error}");
    }
}
