//! Limits the request rate of controller manager and scheduler in an idle cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::proxy::Proxy;
use crate::support::stack::{Component, Stack, anonymous_mib, resident_mib};

/// Maximum idle requests per process and minute. A Lease is renewed every two seconds, as upstream.
const PER_MINUTE_MAX: usize = 60;
/// The measurement lasts a minute divided by this.
const WINDOWS_PER_MINUTE: usize = 2;
/// Startup time for discovery, tokens, default objects and initial lists.
const SETTLE: Duration = Duration::from_secs(15);
const WINDOW: Duration = Duration::from_secs(30);

/// Runs both processes concurrently, each through a counting proxy.
pub async fn run() -> Result<()> {
    let stack = Stack::start_api(&Stack::corten()?, &[], &[]).await?;
    let mut watched = Vec::new();
    for component in [Component::ControllerManager, Component::Scheduler] {
        let proxy = Proxy::start(&stack, component.user()).await?;
        let child = stack.spawn_component(component, proxy.port(), &[])?;
        watched.push((component, proxy, KillOnDrop(child)));
    }
    tokio::time::sleep(SETTLE).await;
    for (_, proxy, _) in &watched {
        proxy.take_request_counts();
    }
    tokio::time::sleep(WINDOW).await;
    for (component, proxy, child) in &watched {
        let requests = proxy.take_request_counts();
        let sum = requests.values().sum::<usize>() * WINDOWS_PER_MINUTE;
        let mib = resident_mib(child.0.id());
        let own = anonymous_mib(child.0.id());
        println!("  {}: {mib} MiB resident, {own} MiB anonymous", component.name());
        println!("  {}: {sum} requests a minute at rest; in half a minute:", component.name());
        most_frequent(&requests).into_iter().for_each(|(request, count)| println!("    {count:5}  {request}"));
        ensure!(sum > 0, "{} does not even renew its Lease", component.name());
        ensure!(
            sum <= PER_MINUTE_MAX,
            "{} sends {sum} requests a minute when idle; the limit is {PER_MINUTE_MAX}",
            component.name()
        );
    }
    Ok(())
}

fn most_frequent(requests: &BTreeMap<String, usize>) -> Vec<(&String, &usize)> {
    let mut all: Vec<_> = requests.iter().collect();
    all.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    all.truncate(8);
    all
}

/// A child process that is killed on drop.
pub(super) struct KillOnDrop(pub(super) std::process::Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
