//! Starts VictoriaMetrics on a control-plane machine whose configuration enables it. The program comes from the layer
//! `victoria-metrics`, an optional image that is mounted at run time. Only the service `telemetry` talks to it.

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

/// The share of free disk space below which VictoriaMetrics stops taking samples. A disk that fills up reaches this
/// threshold after `cortenctl health` warns (15 %), and before pods are evicted (10 %).
const FREE_PERCENT: u64 = 12;
/// The upper limit of the free space that VictoriaMetrics requires. When other data fills a large disk, the metrics
/// from that period are the ones that the administrator needs, so sampling should not stop early.
const MAX_FREE: u64 = 8192 * MIB;

fn is_wanted(config: &Config) -> bool {
    config.role != Role::Worker
        && config.cluster.telemetry.as_ref().is_some_and(|telemetry| telemetry.settings.victoria_metrics)
}

/// Returns the problem of a configuration that asks for the program but not for its layer.
pub(super) fn missing_layer(config: &Config) -> Option<String> {
    let is_missing = is_wanted(config) && config.machine.settings.layers.iter().all(|layer| layer.name != NAME);
    if !is_missing {
        return None;
    }
    Some(format!("cluster.telemetry.victoriaMetrics.enabled needs the layer {NAME} in machine.layers"))
}

/// Starts the service if the configuration enables it and it does not run yet. This is called for each configuration
/// once the layer is mounted. Stopping a disabled service is left to the subsystem `services`.
pub(super) async fn start(machine: &Machine, config: &Config) -> Outcome {
    let Some(spec) = SERVICES.iter().find(|spec| spec.switch == Some(Switch::VictoriaMetrics)) else { return Ok(()) };
    if !is_wanted(config) || !machine.is_switched_off(spec) {
        return Ok(());
    }
    let disk = blocking::statvfs(machine.paths.at("/var")).await?;
    let args = args(linux::memory::total()?, disk.blocks().saturating_mul(disk.fragment_size()));
    let password = Entry::secret(PASSWORD_FILE, format!("{:032x}", rand::random::<u128>()));
    files::write_all(&machine.paths, &[password, Entry::secret(spec.args_file(), args.join("\n") + "\n")])?;
    machine.init.call(Request::ServiceStart(spec.name.to_owned())).await?;
    Ok(())
}

/// Builds the command line from the sizes of the machine's memory and of its data disk, in bytes.
fn args(memory: u64, disk: u64) -> Vec<String> {
    vec![
        format!("-httpListenAddr={ADDRESS}"),
        format!("-httpAuth.username={USER}"),
        format!("-httpAuth.password=file://{PASSWORD_FILE}"),
        format!("-storageDataPath={DATA_DIRECTORY}"),
        format!("-storage.minFreeDiskSpaceBytes={}", (disk / 100 * FREE_PERCENT).min(MAX_FREE)),
        "-retentionPeriod=31d".to_owned(),
        // VictoriaMetrics's caches get 1/64 of the machine's memory, instead of the default of 60 %. Queries get a
        // quarter of this limit.
        format!("-memory.allowedBytes={}", (memory / 64).clamp(16 * MIB, 2048 * MIB)),
        // Without deduplication, a retried request would store its samples twice.
        "-dedup.minScrapeInterval=1ms".to_owned(),
        // VictoriaMetrics silently drops a series that has more labels than this. The scraper limits the length of a
        // series, so this number is never exceeded.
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
