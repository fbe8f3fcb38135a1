//! The things that PID 1 hands to machined in a trial boot.

/// Exists during a trial, and holds its length in seconds since the kernel started.
pub const MARKER: &str = "/run/trial";

/// The first watchdog, because its driver is loaded in the initramfs. Feeding it would extend the trial.
pub const SOFTWARE_WATCHDOG: &str = "/dev/watchdog0";

/// The machine's own watchdog, if it has one.
pub const HARDWARE_WATCHDOG: &str = "/dev/watchdog1";
