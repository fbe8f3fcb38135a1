//! One machine beside the monitoring that a site already has: Debian's servers take its series, lines and alerts.
//! Each kind of peer is a row of [`PARTS`] with a file of its own.

mod alerts;
mod client;
mod logs;
pub mod power;
mod remote_write;
mod scraping;
pub mod victoria_metrics;

use anyhow::{Context as _, Result, ensure};
use qemu::Size;
use serde_json::{Value, json};

use super::site::servers::{Server, Site};
use crate::context::Context;

const PARTS: &[Part] = &[logs::PART, alerts::PART, remote_write::PART, scraping::PART];

type Start = fn(&Site) -> Result<(Vec<Server>, Value)>;

struct Part {
    name: &'static str,
    /// Debian's packages with its servers.
    packages: &'static [&'static str],
    /// Starts its servers on the bridge, before the machine boots. Returns them with a merge patch of the machine's
    /// configuration.
    start: Start,
    /// Runs beside the checks of the other parts, once the node is Ready and has the test image.
    check: fn(&Context, &Site) -> Result<()>,
}

/// Runs on a separate cluster.
pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2emonitoring", Size { control_planes: 1, workers: 0 }, |context| {
        context.driver().prepare(&context.cluster, &context.artifacts)?;
        let packages: Vec<_> = PARTS.iter().flat_map(|part| part.packages).copied().collect();
        let site = Site::unpack(&context.cluster, &packages)?;
        on_it(context, &site).inspect_err(|_| site.print_logs())
    })
}

fn on_it(context: &Context, site: &Site) -> Result<()> {
    context.patch_configs(&json!({"cluster": {"telemetry": {"externalLabels": {"cluster": "e2e"}}}}))?;
    let mut servers = Vec::new();
    for part in PARTS {
        let (started, patch) = (part.start)(site).context(part.name)?;
        servers.extend(started);
        context.patch_configs(&patch)?;
    }
    context.boot_again()?;
    context.prepare()?;
    // The parts mostly wait for scrapes and batches.
    let faults: Vec<String> = std::thread::scope(|scope| {
        let checks: Vec<_> =
            PARTS.iter().map(|part| (part.name, scope.spawn(|| (part.check)(context, site)))).collect();
        let fault = |(name, check): (_, std::thread::ScopedJoinHandle<Result<()>>)| match check.join() {
            Ok(outcome) => outcome.err().map(|error| format!("{name}: {error:#}")),
            Err(_) => Some(format!("{name} panicked")),
        };
        checks.into_iter().filter_map(fault).collect()
    });
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}
