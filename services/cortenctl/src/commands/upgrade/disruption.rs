//! Lets `cortenctl cluster apply` upgrade, drain and reboot members with the same checks as `cortenctl upgrade`.

use std::time::Duration;

use apimachinery::duration;

use super::batches::Amount;
use super::plan::Outage;
use super::preflight::Preflight;
use super::step::Step;
use super::{Options, Upgrade};
use crate::{Global, connect, context};

/// The flags that limit how much a run may disrupt the cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct Disruption {
    /// How many worker nodes of one zone to upgrade at a time: a number, or a percentage such as 5%
    #[arg(long, default_value = "1", value_parser = Amount::parse, value_name = "AMOUNT")]
    max_unavailable: Amount,
    /// How long to wait for a machine to become healthy after a change or an upgrade
    #[arg(long, default_value = "10m", value_parser = duration::parse, value_name = "DURATION")]
    pub(crate) health_timeout: Duration,
    /// How long to wait for a machine's pods to be evicted
    #[arg(long, default_value = "5m", value_parser = duration::parse, value_name = "DURATION")]
    drain_timeout: Duration,
    /// Do not cordon or drain the Nodes
    #[arg(long)]
    no_drain: bool,
    /// Reboot a control plane node even if the store loses its quorum during the reboot
    #[arg(long)]
    allow_outage: bool,
    #[command(flatten)]
    preflight: Preflight,
}

/// Returns true if `found` is the `expected` version. The commit after a plus sign counts only if `expected` has one.
pub(crate) fn is_version(expected: &str, found: &str) -> bool {
    let found = found.trim_start_matches('v');
    found == expected || found.split_once('+').is_some_and(|(release, _commit)| release == expected)
}

impl Disruption {
    /// Upgrades the machines in `global.nodes`. Fails before any is changed unless `image` has this `version`.
    pub(crate) async fn upgrade(
        &self,
        image: &str,
        version: &str,
        dry_run: bool,
        global: &Global,
    ) -> anyhow::Result<()> {
        let args = Upgrade {
            image: image.to_owned(),
            no_way_back: false,
            skip_missing_layers: false,
            ignore_findings: false,
            expected_version: Some(version.to_owned()),
            preflight: self.preflight.clone(),
            options: Options { dry_run, ..self.options() },
        };
        // The box keeps this large future out of those of its callers.
        Box::pin(super::upgrade(&args, global)).await
    }

    /// Drains a member, awaits `reboot`, and uncordons the member. `reboot` does not start if the store would lose its
    /// quorum.
    pub(crate) async fn while_drained(
        &self,
        address: &str,
        hostname: &str,
        global: &Global,
        reboot: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let options = self.options();
        let step = step(address, &options, global)?;
        let outcome = match step.prepare_reboot(hostname).await {
            Ok(()) => reboot.await,
            Err(error) => Err(error),
        };
        step.finish(hostname, outcome).await
    }

    pub(crate) async fn drain(&self, address: &str, hostname: &str, global: &Global) -> anyhow::Result<()> {
        let options = self.options();
        let step = step(address, &options, global)?;
        match step.drain(hostname).await {
            Ok(()) => Ok(()),
            failure => step.finish(hostname, failure).await,
        }
    }

    pub(crate) async fn uncordon(&self, address: &str, hostname: &str, global: &Global) -> anyhow::Result<()> {
        let options = self.options();
        let step = step(address, &options, global)?;
        step.uncordon(hostname).await
    }

    fn options(&self) -> Options {
        Options {
            cluster: false,
            max_unavailable: self.max_unavailable,
            max_failures: Amount::Count(0),
            dry_run: false,
            health_timeout: self.health_timeout,
            drain_timeout: self.drain_timeout,
            no_drain: self.no_drain,
            allow_outage: self.allow_outage,
        }
    }
}

fn step<'a>(address: &str, options: &'a Options, global: &'a Global) -> anyhow::Result<Step<'a>> {
    let credentials = connect::credentials(&context::load(global)?)?;
    let outage = if options.allow_outage { Outage::Accepted } else { Outage::AcceptedIfOnlyMember };
    Ok(Step { address: address.to_owned(), credentials, image: None, options, outage, global })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_commit_counts_only_if_it_is_given() {
        for (expected, found, matches) in [
            ("0.2.0", "v0.2.0", true),
            ("0.2.0", "v0.2.0+1a2b", true),
            ("0.2.0+1a2b", "0.2.0+1a2b", true),
            ("0.2.0+1a2b", "0.2.0+3c4d", false),
            ("0.2.0", "0.2.0-rc.1+1a2b", false),
            ("0.2.1", "0.2.10", false),
        ] {
            assert_eq!(super::is_version(expected, found), matches, "{expected} {found}");
        }
    }
}
