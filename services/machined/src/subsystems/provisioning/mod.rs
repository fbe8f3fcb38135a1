//! Makes workers of the servers that `netboot` has started. One elected control plane does it.
//!
//! [`controller`] tells `netboot` whom to answer, and has each unfinished Machine visited. A [`attempt`] takes the steps
//! that [`plan`] allows, through a [`environment`]. All that a new leader needs is in `status.provisioning`.

mod attempt;
mod controller;
mod disk;
mod environment;
mod image;
mod kinds;
mod plan;
mod schedule;
mod server;
mod snapshot;
#[cfg(test)]
mod tests;
mod worker_config;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ::controller::leader::{ElectionConfig, LeaderElector, Stopped};
use client::Client;
use daemon::backoff::Backoff;
use daemon::{Failure, Shutdown};
use machine_config::Config;
use tokio::sync::watch;

use crate::config::{LiveProblems, Running, Subscription};
use crate::host::files;
use crate::identity::tokens::KUBECONFIG;
use crate::machine::{Machine, TrialBoot};

/// Also that of the Lease.
pub(super) const NAME: &str = "provisioning";
/// Twice the usual times: nothing here is urgent, and a change of leader repeats the installations under way.
const ELECTION: ElectionConfig = ElectionConfig {
    lease_duration: Duration::from_secs(30),
    renew_deadline: Duration::from_secs(20),
    retry_period: Duration::from_secs(4),
};

pub(super) async fn run(machine: Arc<Machine>, running: watch::Receiver<Arc<Running>>, mut updates: Subscription) {
    let discovery = |config: &Config| config.cluster.netboot.as_ref().map(|netboot| netboot.discovery);
    // A leader that was killed has left it.
    drop(ClientsFile::of(&machine));
    loop {
        let wanted = discovery(&updates.begin());
        let problems = LiveProblems::new(None);
        tokio::select! {
            () = updates.report_until(&problems, |new| discovery(new) != wanted) => {}
            never = serve(&machine, &running, wanted, &problems) => match never {},
        }
    }
}

/// `discovery` is `None` if network boot is off.
async fn serve(
    machine: &Arc<Machine>,
    running: &watch::Receiver<Arc<Running>>,
    discovery: Option<bool>,
    problems: &LiveProblems,
) -> Infallible {
    let Some(discovery) = discovery else {
        image::remove(machine);
        problems.send_replace(Some(Vec::new()));
        return std::future::pending().await;
    };
    // An image on trial may yet be rolled back.
    if *machine.trial.borrow() != TrialBoot::None {
        problems.send_replace(Some(Vec::new()));
        let _ = machine.trial.subscribe().wait_for(|trial| *trial == TrialBoot::None).await;
    }
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));
    loop {
        let Err(error) = campaign(machine, running, discovery, problems).await;
        problems.send_replace(Some(vec![format!("cluster.machines.netboot: {error}")]));
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn campaign(
    machine: &Arc<Machine>,
    running: &watch::Receiver<Arc<Running>>,
    discovery: bool,
    problems: &LiveProblems,
) -> Result<Infallible, Failure> {
    let image = image::provide(machine).await?;
    let api = Client::from_kubeconfig(&machine.paths.at(KUBECONFIG))?;
    let site = Arc::new(environment::Cluster::new(api, machine.paths.clone(), running.clone(), image));
    let elector = LeaderElector::new(&site.api, "kube-system", NAME).config(ELECTION);
    // The subsystem is stopped by dropping it, so this signal is never triggered.
    let (_trigger, shutdown) = Shutdown::pair();
    loop {
        problems.send_replace(Some(Vec::new()));
        let lead = || async {
            let file = ClientsFile::of(machine);
            controller::run(&site, &file.0, discovery, problems).await
        };
        if let Stopped::Finished(failure) = elector.run_once(&shutdown, lead).await {
            return failure;
        }
    }
}

/// Removes the file when dropped, so that only the leader's `netboot` answers.
struct ClientsFile(PathBuf);

impl ClientsFile {
    fn of(machine: &Machine) -> Self {
        Self(machine.paths.at(netboot_api::CLIENTS_FILE))
    }
}

impl Drop for ClientsFile {
    fn drop(&mut self) {
        if let Err(error) = files::remove(&self.0) {
            tracing::warn!("{error}");
        }
    }
}
