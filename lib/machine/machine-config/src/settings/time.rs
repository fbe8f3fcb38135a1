//! `machine.time`: the NTP client.

use std::time::Duration;

use super::{HostPort, distinct, duration};
use crate::reader::{Field, Map};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Time {
    pub disabled: bool,
    /// If empty, the servers from DHCP are used, else a public one.
    pub servers: Vec<HostPort>,
    /// The longest wait for a server at boot, when the clock is known to be wrong.
    pub boot_timeout: Duration,
    /// Lets a single server step a synchronized clock by any amount.
    pub allow_large_steps: bool,
}

impl Time {
    pub const NTP_PORT: u16 = 123;
}

impl Default for Time {
    fn default() -> Self {
        Self { disabled: false, servers: Vec::new(), boot_timeout: Duration::from_secs(60), allow_large_steps: false }
    }
}

pub(super) fn read(map: Map<'_>) -> Time {
    let time = Time {
        disabled: map.optional("disabled").and_then(|f| f.boolean()).unwrap_or(false),
        servers: distinct(&map.items("servers"), server),
        boot_timeout: (map.optional("bootTimeout").and_then(|f| duration(&f, 0..=3600)))
            .unwrap_or(Time::default().boot_timeout),
        allow_large_steps: map.optional("allowLargeSteps").and_then(|f| f.boolean()).unwrap_or(false),
    };
    map.finish();
    time
}

fn server(field: &Field<'_>) -> Option<HostPort> {
    field.parse(|text| HostPort::parse(text, Some(Time::NTP_PORT)).ok_or("is not a host or host:port".into()))
}
