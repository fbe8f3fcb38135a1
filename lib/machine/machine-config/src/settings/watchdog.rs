//! `machine.watchdog`: the timer that resets a machine that hangs.

use std::time::Duration;

use super::duration;
use crate::reader::Map;
use crate::values::Invalid;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watchdog {
    pub device: String,
    pub timeout: Duration,
}

pub(super) fn read(map: Map<'_>) -> Watchdog {
    let device = map.optional("device").and_then(|f| f.parse(device)).unwrap_or_else(|| "/dev/watchdog0".to_owned());
    let timeout = map.optional("timeout").and_then(|f| duration(&f, 10..=3600)).unwrap_or(Duration::from_secs(60));
    map.finish();
    Watchdog { device, timeout }
}

/// Feeding writes to the device, which would damage any other kind.
fn device(text: &str) -> Result<String, Invalid> {
    match text.strip_prefix("/dev/watchdog") {
        Some(number) if number.bytes().all(|b| b.is_ascii_digit()) => Ok(text.to_owned()),
        _ => Err("is not a watchdog device such as /dev/watchdog0".into()),
    }
}
