//! The health check `clock`, which reports whether the clock is synchronized and whether it has jumped recently, and
//! the task that detects such jumps.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use machine_api::v1::{TimeResponse, TimeState};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::Interest;

use super::{Status, Verdict, worst};
use crate::machine::{ClockJump, Machine};

/// Smaller jumps are ignored, because they disturb neither leases nor certificates.
const SMALLEST_JUMP: SignedDuration = SignedDuration::from_secs(1);
const JUMP_SHOWN_FOR: Duration = Duration::from_secs(3600);
/// The year 2200, in seconds since 1970. A timer with this deadline never expires.
const NEVER: i64 = 7_258_118_400;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    Some(evaluate(&machine.time.borrow(), *machine.clock_jump.borrow(), linux::clock::since_boot()))
}

/// `now` is the time since boot, like the time of the jump.
fn evaluate(time: &TimeResponse, jump: Option<ClockJump>, now: Duration) -> Verdict {
    let mut warnings = Vec::new();
    if let Some(jump) = jump {
        let age = now.saturating_sub(jump.at);
        if age < JUMP_SHOWN_FOR {
            warnings.push(format!("{} {} s ago", describe(jump.by), age.as_secs()));
        }
    }
    let mut ok_reason = String::new();
    match time.state() {
        TimeState::Disabled => ok_reason.push_str("synchronization is disabled"),
        TimeState::Synchronized => ok_reason = format!("synchronized with {}", time.server),
        TimeState::Observing => ok_reason.push_str("set by the host"),
        _ if time.error.is_empty() => warnings.push("not synchronized yet".to_owned()),
        _ => warnings.push(format!("not synchronized: {}", time.error)),
    }
    worst(warnings.into_iter().map(|reason| (Status::Warning, reason)), ok_reason)
}

fn describe(by: SignedDuration) -> String {
    let direction = if by.is_negative() { "back" } else { "forward" };
    // Adding half a second rounds to the nearest second.
    let seconds = (by.abs() + SignedDuration::from_millis(500)).as_secs();
    format!("the clock jumped {direction} by {:#}", SignedDuration::from_secs(seconds))
}

/// Records each jump in [`Machine::clock_jump`] and on the console.
pub(crate) async fn watch(machine: Arc<Machine>) {
    crate::host::retry::until_ok("the detection of clock jumps", || record_jumps(&machine)).await;
}

async fn record_jumps(machine: &Machine) -> io::Result<()> {
    // The kernel cancels this timer whenever the clock is set (timerfd_create(2)).
    let timer = TimerFd::new(ClockId::CLOCK_REALTIME, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC)?;
    let flags = TimerSetTimeFlags::TFD_TIMER_ABSTIME | TimerSetTimeFlags::TFD_TIMER_CANCEL_ON_SET;
    timer.set(Expiration::OneShot(TimeSpec::new(NEVER, 0)), flags)?;
    let cancelled = daemon::fs::register(timer.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
    // Gradual adjustment by NTP affects the wall clock and the time since boot alike, so only a jump changes their
    // difference.
    let boot_time = || Timestamp::now() - linux::clock::since_boot();
    let mut before = boot_time();
    loop {
        cancelled.readable().await?.clear_ready();
        // The read fails with ECANCELED. Its only purpose is to acknowledge the cancellation.
        let _ = nix::unistd::read(&timer, &mut [0; 8]);
        let by = boot_time().duration_since(before);
        before += by;
        if by.abs() >= SMALLEST_JUMP {
            machine.clock_jump.send_replace(Some(ClockJump { by, at: linux::clock::since_boot() }));
            machine.console_warn(&describe(by));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_synchronization_or_a_jump_in_the_last_hour_is_a_warning() {
        // `by` is the size of the jump and `at` its time since boot, in seconds. The check runs 4000 s after boot.
        let jump = |by, at| Some(ClockJump { by: SignedDuration::from_secs(by), at: Duration::from_secs(at) });
        for (state, error, jump, status, reason) in [
            (TimeState::Disabled, "", None, Status::Ok, "synchronization is disabled"),
            (TimeState::Disabled, "", jump(-90, 3990), Status::Warning, "the clock jumped back by 1m 30s 10 s ago"),
            (TimeState::Disabled, "", jump(7200, 100), Status::Ok, "synchronization is disabled"),
            (TimeState::Unsynchronized, "", None, Status::Warning, "not synchronized yet"),
            (TimeState::Unsynchronized, "a: timed out", None, Status::Warning, "not synchronized: a: timed out"),
        ] {
            let time = TimeResponse { state: state.into(), error: error.to_owned(), ..TimeResponse::default() };
            assert_eq!(evaluate(&time, jump, Duration::from_secs(4000)), (status, reason.to_owned()));
        }
    }
}
