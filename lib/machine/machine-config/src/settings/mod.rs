//! The sections of `machine` that configure the host, such as time, registries, kernel, layers and logging.

mod address;
mod container_runtime;
mod kernel;
mod kernel_args;
mod layers;
mod logging;
mod proxy;
pub(crate) mod receiver;
mod registries;
mod runtimes;
mod sizing;
mod swap;
mod sysfs;
#[cfg(test)]
mod tests;
mod time;
mod trim;
mod upgrade;
mod watchdog;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use apimachinery::duration;
use node_services::sizing::Overrides;
use telemetry_api::settings::LogDestination;

pub use address::HostPort;
pub use container_runtime::ContainerRuntime;
pub use kernel::{Kernel, Module};
pub use kernel_args::KernelArgs;
pub use layers::Layer;
pub use proxy::HttpProxy;
pub(crate) use proxy::trusted_roots;
pub use registries::{ClientIdentity, Credentials, Mirror, MirrorEndpoint, Registries, Registry, RegistryTls};
pub use runtimes::{Runtime, RuntimeHandlers};
pub use swap::{Swap, SwapKind};
pub use time::Time;
pub use trim::Trim;
pub use watchdog::{Watchdog, WatchdogSource};

use crate::reader::{Field, Map};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub time: Time,
    pub proxy: Option<HttpProxy>,
    /// PEM-encoded CAs that are trusted for servers outside the cluster, in addition to the public ones.
    pub trusted_roots: Vec<String>,
    pub runtime: ContainerRuntime,
    pub registries: Registries,
    pub handlers: RuntimeHandlers,
    /// True if the container runtime accepts plugins of the Node Resource Interface.
    pub nri_enabled: bool,
    pub kernel: Kernel,
    pub layers: Vec<Layer>,
    pub trim: Trim,
    pub swap: Option<Swap>,
    /// Values by their paths, which are relative to /sys and may contain `*`.
    pub sysfs: BTreeMap<String, String>,
    /// By the name of the service.
    pub sizing: BTreeMap<&'static str, Overrides>,
    pub watchdog: Watchdog,
    /// The Ed25519 public keys of `machine.upgrade.trustedKeys`.
    pub upgrade_keys: Vec<[u8; 32]>,
    pub log_destinations: Vec<LogDestination>,
}

pub(crate) fn read(machine: &Map<'_>, is_control_plane: bool) -> Settings {
    let section = |name| machine.optional(name).map(|field| field.map());
    let settings = Settings {
        time: section("time").map(time::read).unwrap_or_default(),
        proxy: proxy::read(machine),
        trusted_roots: trusted_roots(machine),
        runtime: container_runtime::read(machine),
        registries: section("registries").map(registries::read).unwrap_or_default(),
        handlers: runtimes::read_handlers(machine),
        nri_enabled: section("nri").is_some_and(runtimes::read_nri),
        kernel: kernel::read(machine),
        layers: layers::read(machine),
        trim: section("trim").map(trim::read).unwrap_or_default(),
        swap: section("swap").and_then(swap::read),
        sysfs: section("sysfs").map(sysfs::read).unwrap_or_default(),
        sizing: section("sizing").map(|map| sizing::read(map, is_control_plane)).unwrap_or_default(),
        watchdog: section("watchdog").map(watchdog::read).unwrap_or_default(),
        upgrade_keys: section("upgrade").map(upgrade::trusted_keys).unwrap_or_default(),
        log_destinations: section("logging").map(logging::read).unwrap_or_default(),
    };
    container_runtime::check(machine, &settings);
    settings
}

/// Reads a duration such as `90s` whose seconds lie in `range`.
pub(crate) fn duration(field: &Field<'_>, range: RangeInclusive<u64>) -> Option<Duration> {
    field.parse(|text| {
        let value = duration::parse(text).map_err(|_| "is not a duration such as 90s or 5m")?;
        let [shortest, longest] = [range.start(), range.end()].map(|seconds| Duration::from_secs(*seconds));
        if !(shortest..=longest).contains(&value) {
            return Err(
                format!("must be from {} to {}", duration::to_text(shortest), duration::to_text(longest)).into()
            );
        }
        Ok(value)
    })
}

/// Reads each item of a list, rejecting those that repeat an earlier one.
pub(crate) fn distinct<T: PartialEq>(fields: &[Field<'_>], read: impl Fn(&Field<'_>) -> Option<T>) -> Vec<T> {
    let mut items = Vec::new();
    for field in fields {
        match read(field) {
            Some(item) if items.contains(&item) => field.reject("is listed twice"),
            item => items.extend(item),
        }
    }
    items
}
