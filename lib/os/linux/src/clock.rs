//! Reads the time since boot, and steps or slews the system clock with adjtimex(2), as an NTP client does.
#![allow(unsafe_code)]

use crate::{Error, Result};
use nix::time::{ClockId, clock_gettime};
use std::time::Duration;

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Returns the time since the kernel started (CLOCK_BOOTTIME), including suspend. Reading this clock cannot fail.
pub fn since_boot() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default()
}

/// A leap second at the end of the current UTC day.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leap {
    Insert,
    Delete,
}

/// A measurement for the kernel's phase-locked loop.
#[derive(Debug, Clone, Copy)]
pub struct Correction {
    /// Positive if the clock is behind. The kernel limits it to half a second.
    pub offset_nanos: i64,
    /// The maximum error of the measurement.
    pub error: Duration,
    /// The time until the next measurement, which sets the loop's time constant.
    pub interval: Duration,
    pub leap: Option<Leap>,
}

/// Moves the system clock by this offset at once. The kernel then considers the clock unsynchronized.
///
/// # Errors
/// EPERM without CAP_SYS_TIME, EINVAL if the new time is out of the kernel's range.
pub fn step(offset_nanos: i64) -> Result<()> {
    adjust(|timex| {
        timex.modes = libc::ADJ_SETOFFSET | libc::ADJ_NANO;
        timex.time.tv_sec = offset_nanos.div_euclid(NANOS_PER_SECOND);
        // With ADJ_NANO this field holds nanoseconds. It must not be negative.
        timex.time.tv_usec = offset_nanos.rem_euclid(NANOS_PER_SECOND);
    })
}

/// Slews the system clock and marks it as synchronized, which makes the kernel copy it to the RTC every 11 minutes.
///
/// # Errors
/// EPERM without CAP_SYS_TIME. An offset that is too large is not an error.
pub fn discipline(correction: &Correction) -> Result<()> {
    adjust(|timex| {
        let errors = libc::ADJ_MAXERROR | libc::ADJ_ESTERROR;
        timex.modes = libc::ADJ_STATUS | libc::ADJ_NANO | libc::ADJ_OFFSET | libc::ADJ_TIMECONST | errors;
        timex.status = match correction.leap {
            Some(Leap::Insert) => libc::STA_PLL | libc::STA_INS,
            Some(Leap::Delete) => libc::STA_PLL | libc::STA_DEL,
            None => libc::STA_PLL,
        };
        timex.offset = correction.offset_nanos;
        // The loop's time constant is a power of two: the kernel expects a measurement every 2^(constant + 4) seconds.
        timex.constant = i64::from(correction.interval.as_secs().max(1).ilog2().saturating_sub(4));
        timex.maxerror = i64::try_from(correction.error.as_micros()).unwrap_or(i64::MAX);
        timex.esterror = timex.maxerror;
    })
}

/// What the kernel knows about the accuracy of the system clock.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Accuracy {
    pub is_synchronized: bool,
    /// The part of the last correction that the kernel has not applied yet.
    pub offset_seconds: f64,
    /// The kernel's bound on the clock's error. It grows between corrections, up to 16 seconds.
    pub max_error_seconds: f64,
}

/// Reads the state of the kernel's phase-locked loop, which needs no capability.
///
/// # Errors
/// A seccomp filter forbids the call.
pub fn accuracy() -> Result<Accuracy> {
    let (state, timex) = adjtimex(|_| {})?;
    // The offset is in nanoseconds with `STA_NANO`, and otherwise in microseconds. `maxerror` is always in
    // microseconds.
    let units_per_second = if timex.status & libc::STA_NANO == 0 { 1e6 } else { 1e9 };
    Ok(Accuracy {
        is_synchronized: state != libc::TIME_ERROR,
        offset_seconds: timex.offset as f64 / units_per_second,
        max_error_seconds: timex.maxerror as f64 / 1e6,
    })
}

fn adjust(fill: impl FnOnce(&mut libc::timex)) -> Result<()> {
    adjtimex(fill).map(drop)
}

fn adjtimex(fill: impl FnOnce(&mut libc::timex)) -> Result<(libc::c_int, libc::timex)> {
    // SAFETY: the structure consists of integers, for which zero is valid.
    let mut timex: libc::timex = unsafe { std::mem::zeroed() };
    fill(&mut timex);
    // SAFETY: the pointer is valid during the call, which does not keep it.
    match unsafe { libc::adjtimex(&raw mut timex) } {
        -1 => Err(Error::last("adjtimex", "CLOCK_REALTIME")),
        state => Ok((state, timex)),
    }
}
