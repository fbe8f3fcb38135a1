//! machined's Prometheus metrics. The service `telemetry` scrapes them, and raises alerts from them.
//!
//! Metrics that need a request or a disk are gathered in the background, so that a scrape never waits for either.

mod disks;
mod facts;
mod ipmi;
mod machine_checks;
mod services;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use daemon::metrics::{Family, Page};
use tokio::sync::watch;

use crate::config::Running;
use crate::machine::Machine;
use crate::subsystems::METRICS_PORT;

const INTERVAL: Duration = Duration::from_secs(30);

/// Gathers the metrics, and serves them on loopback once the first round is complete.
pub(crate) async fn run(machine: Arc<Machine>, running: watch::Receiver<Arc<Running>>) {
    let disk_metrics = watch::Sender::new(String::new());
    let bmc_metrics = watch::Sender::new(String::new());
    let check_metrics = watch::Sender::new(String::new());
    let gathered = watch::Sender::new(String::new());
    let gathering = async {
        loop {
            let running = running.borrow().clone();
            let mut page = Page::default();
            services::states(&mut page, &machine).await;
            facts::write(&mut page, &machine, &running).await;
            disks::write_mirror(&mut page, &machine);
            gathered.send_replace(page.into_text());
            tokio::time::sleep(INTERVAL).await;
        }
    };
    let serving = async {
        let mut gathered = gathered.subscribe();
        let hardware = [&disk_metrics, &bmc_metrics, &check_metrics].map(watch::Sender::subscribe);
        let paths = machine.paths.clone();
        // The text is empty until the first round of gathering is complete.
        let _ = gathered.wait_for(|text| !text.is_empty()).await.map(drop);
        let render_page = move || {
            let mut page = Page::default();
            // These counters are read at scrape time. Cached values would have varying ages, which distorts rates.
            services::usage(&mut page, &paths);
            controller::metrics::write(&mut page);
            // Add the standard `process_*` metrics.
            page.process();
            let mut text = page.into_text() + &gathered.borrow();
            for part in &hardware {
                text.push_str(&part.borrow());
            }
            text
        };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, METRICS_PORT));
        daemon::http::serve_blocking_metrics(address, render_page).await;
    };
    tokio::join!(
        gathering,
        disks::follow(&machine, &disk_metrics),
        ipmi::follow(&machine, &bmc_metrics),
        machine_checks::follow(&machine, &check_metrics),
        serving
    );
}

/// Writes a family with one label, unless it has no samples. Each sample is a value of the label, and its own value.
fn labelled<'a, V: std::fmt::Display>(
    page: &mut Page,
    family: Family,
    label: &str,
    samples: impl IntoIterator<Item = (&'a str, V)>,
) {
    for (index, (subject, value)) in samples.into_iter().enumerate() {
        if index == 0 {
            page.family(family);
        }
        page.sample(family.name, &[(label, subject)], value);
    }
}

/// Returns the lines of a page without its comments.
#[cfg(test)]
fn samples(write: impl FnOnce(&mut Page)) -> Vec<String> {
    let mut page = Page::default();
    write(&mut page);
    page.into_text().lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}
