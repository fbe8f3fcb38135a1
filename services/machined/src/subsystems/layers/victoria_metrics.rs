//! Starts the program of the layer `victoria-metrics`, if the configuration asks for it. Only `telemetry` talks to it.

use daemon::Outcome;
use disk_layout::MIB;
use init_api::Request;
use machine_config::{Config, Role};
use node_services::{SERVICES, Switch};
use telemetry_api::victoria_metrics::{ADDRESS, DATA_DIRECTORY, PASSWORD_FILE, USER};

use crate::host::blocking;
use crate::host::files::{self, Entry};
use crate::machine::Machine;

pub(super) const NAME: &str = "victoria-metrics";

/// It stops taking samples after `cortenctl health` has warned of the disk (15 %), and before pods are evicted (10 %).
const FREE_PERCENT: u64 = 12;
/// A large disk is filled by others, and the series of that time are the ones that its owner will want.
const MAX_FREE: u64 = 8192 * MIB;

fn is_wanted(config: &Config) -> bool {
    config.role != Role::Worker && config.cluster.telemetry.as_ref().is_some_and(|it| it.settings.victoria_metrics)
}

/// Returns the problem of a configuration that asks for the program but not for its layer.
pub(super) fn missing_layer(config: &Config) -> Option<String> {
    let is_missing = is_wanted(config) && config.machine.settings.layers.iter().all(|layer| layer.name != NAME);
    is_missing.then(|| format!("cluster.telemetry.victoriaMetrics.enabled needs the layer {NAME} in machine.layers"))
}

/// Called once the layer is mounted, for each configuration. The subsystem of services switches it off.
pub(super) async fn start(machine: &Machine, config: &Config) -> Outcome {
    let spec = SERVICES.iter().find(|spec| spec.switch == Some(Switch::VictoriaMetrics));
    let Some(spec) = spec.filter(|spec| is_wanted(config) && machine.is_switched_off(spec)) else { return Ok(()) };
    let disk = blocking::statvfs(machine.paths.at("/var")).await?;
    let args = args(linux::memory::total()?, disk.blocks().saturating_mul(disk.fragment_size()));
    let password = Entry::secret(PASSWORD_FILE, format!("{:032x}", rand::random::<u128>()));
    files::write_all(&machine.paths, &[password, Entry::secret(spec.args_file(), args.join("\n") + "\n")])?;
    machine.init.call(Request::ServiceStart(spec.name.to_owned())).await?;
    Ok(())
}

/// Takes the bytes of the machine's memory and of its data disk.
fn args(memory: u64, disk: u64) -> Vec<String> {
    vec![
        format!("-httpListenAddr={ADDRESS}"),
        format!("-httpAuth.username={USER}"),
        format!("-httpAuth.password=file://{PASSWORD_FILE}"),
        format!("-storageDataPath={DATA_DIRECTORY}"),
        format!("-storage.minFreeDiskSpaceBytes={}", (disk / 100 * FREE_PERCENT).min(MAX_FREE)),
        "-retentionPeriod=31d".to_owned(),
        // For its caches, and a quarter of it for queries. The default is 60 % of the machine.
        format!("-memory.allowedBytes={}", (memory / 64).clamp(16 * MIB, 2048 * MIB)),
        // Or it keeps both copies of a request that was repeated.
        "-dedup.minScrapeInterval=1ms".to_owned(),
        // It drops a series with more after answering 204. The scraper's limit on a series' length allows no more.
        "-maxLabelsPerTimeseries=512".to_owned(),
        "-loggerLevel=WARN".to_owned(),
    ]
}

#[cfg(test)]
mod tests {
    use machine_config::Document;

    use super::*;
    use crate::tests::document;

    #[test]
    fn a_control_plane_needs_the_layer_for_the_setting() {
        const ON: &str = "cluster: {telemetry: {victoriaMetrics: {enabled: true}}}";
        let config =
            |patch: &str| Document::read("c", &document().0).unwrap().patch("p", patch).unwrap().check().unwrap();
        assert!(missing_layer(&config(ON)).is_some_and(|problem| problem.contains("machine.layers")));
        assert_eq!(missing_layer(&Config { role: Role::Worker, ..config(ON) }), None);
        assert_eq!(missing_layer(&config("{}")), None);
    }
}
