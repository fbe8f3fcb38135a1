//! Starts a cluster and waits until its nodes are Ready, printing progress.

use std::time::{Duration, Instant};

use crate::artifacts::Artifacts;
use anyhow::{Context, Error, Result, anyhow, bail};
use apimachinery::config_file;

use crate::cluster::{self, Cluster, DriverName, Node, Size};
use crate::drivers::driver;
use crate::hardware::Hardware;
use crate::kubectl::{cortenctl, kubectl, output};
use crate::wait::Deadline;
use crate::{bootstrap, crio, ready, setup};

/// Emulated machines on a busy host need minutes, not seconds.
const MACHINE_API_LIMIT: Duration = Duration::from_secs(240);
const READY_LIMIT: Duration = Duration::from_secs(600);

/// Creates a cluster and waits until its nodes are Ready.
pub fn start(name: &str, driver: DriverName, size: impl Into<Size>, image: &Artifacts) -> Result<Cluster> {
    let start = Instant::now();
    let cluster = configure(name, driver, size, image)?;
    boot(&cluster, image, start)?;
    Ok(cluster)
}

/// Creates a cluster's directory and machine configurations without powering on its nodes.
pub fn configure(name: &str, driver: DriverName, size: impl Into<Size>, image: &Artifacts) -> Result<Cluster> {
    configure_with(name, driver, size, &Hardware::default(), image)
}

/// As [`configure`], for nodes with other hardware.
pub fn configure_with(
    name: &str,
    driver: DriverName,
    size: impl Into<Size>,
    hardware: &Hardware,
    image: &Artifacts,
) -> Result<Cluster> {
    let mut cluster = Cluster::create(name, driver, size)?;
    cluster.equip(hardware)?;
    setup::write_configs(&cluster, &image.cortenctl())?;
    Ok(cluster)
}

/// Powers on all nodes and waits until they are Ready, or in maintenance mode if they get no configuration.
pub fn boot(cluster: &Cluster, image: &Artifacts, start: Instant) -> Result<()> {
    power_on(cluster, image, start)?;
    if cluster.control_plane().hardware.maintenance {
        return wait_for_maintenance(cluster, image, start);
    }
    wait_until_ready(cluster, image, start)
}

pub fn power_on(cluster: &Cluster, image: &Artifacts, start: Instant) -> Result<()> {
    let driver = driver(cluster.driver);
    driver.prepare(cluster, image)?;
    if let Some(layer) = &image.crio_layer {
        crio::install(cluster, image, layer)?;
    }
    for node in &cluster.nodes {
        progress(start, &format!("powering on {}; console log: {}", node.name, cluster.console_log(node).display()));
        driver.power_on(cluster, node, image)?;
    }
    Ok(())
}

/// Waits until the machine API of every node reports maintenance mode.
pub fn wait_for_maintenance(cluster: &Cluster, image: &Artifacts, start: Instant) -> Result<()> {
    progress(start, "waiting for maintenance mode");
    let deadline = Deadline::after(MACHINE_API_LIMIT);
    for node in &cluster.nodes {
        deadline.until("maintenance mode", || {
            all_on(cluster)?;
            let mut version = cortenctl(cluster, &image.cortenctl());
            version.args(["-n", &node.machine_endpoint(), "version", "--insecure"]);
            Ok(output(&mut version).is_ok_and(|answer| answer.contains("maintenance")).then_some(()))
        })?;
    }
    progress(start, "all nodes are in maintenance mode");
    Ok(())
}

/// Returns the arguments with which cortenctl gives a node in maintenance mode its generated configuration.
pub fn apply_config_arguments(cluster: &Cluster, node: &Node) -> Vec<String> {
    let file = cluster.machine_config(node).display().to_string();
    ["-n", &node.machine_endpoint(), "apply-config", "--insecure", "-f", &file].map(str::to_owned).into()
}

fn all_on(cluster: &Cluster) -> Result<()> {
    match cluster.nodes.iter().find(|node| !driver(cluster.driver).is_on(cluster, node)) {
        Some(node) => bail!("{} powered off unexpectedly; see {}", node.name, cluster.console_log(node).display()),
        None => Ok(()),
    }
}

/// Waits for the machine API, bootstraps a new cluster and fetches the kubeconfig.
pub fn wait_for_kubeconfig(cluster: &Cluster, image: &Artifacts, start: Instant) -> Result<()> {
    progress(start, "waiting for the machine API");
    let mut last_error = String::new();
    let kubeconfig = bootstrap::promptly(cluster, image, || {
        Deadline::after(MACHINE_API_LIMIT).until("the machine API", || {
            all_on(cluster)?;
            let fetch = |()| output(cortenctl(cluster, &image.cortenctl()).args(["kubeconfig", "-"]));
            let fetched = bootstrap::ensure(cluster, image).and_then(fetch);
            Ok(fetched.map_err(|error| last_error = format!("{error:#}")).ok())
        })
    });
    let console = cluster.console_log(cluster.control_plane());
    let kubeconfig = kubeconfig.map_err(|error| {
        anyhow!("{error:#}\nthe last failure was: {last_error}\nconsole log: {}", console.display())
    })?;
    cluster::write_secret(&cluster.kubeconfig(), on_loopback(&kubeconfig, cluster)?.as_bytes())
}

/// As [`wait_for_kubeconfig`], and then waits for the nodes.
pub fn wait_until_ready(cluster: &Cluster, image: &Artifacts, start: Instant) -> Result<()> {
    wait_for_kubeconfig(cluster, image, start)?;
    progress(start, "waiting for Ready nodes");
    Deadline::after(READY_LIMIT).until("Ready nodes", || {
        all_on(cluster)?;
        // After a reboot, the stored Nodes are Ready before the API server is.
        let is_serving = || output(kubectl(cluster).args(["get", "--raw", "/readyz", "--request-timeout=5s"])).is_ok();
        Ok((is_serving() && ready::watch_nodes(cluster)?).then_some(()))
    })?;
    progress(start, "all nodes are Ready");
    Ok(())
}

/// Rewrites the kubeconfig's server address to the forwarded port.
fn on_loopback(kubeconfig: &str, cluster: &Cluster) -> Result<String> {
    let port = cluster.control_plane().kubernetes_port;
    let mut config: serde_json::Value =
        config_file::parse_lenient(kubeconfig).map_err(Error::msg).context("kubeconfig from the machine API")?;
    config["clusters"][0]["cluster"]["server"] = format!("https://127.0.0.1:{port}").into();
    Ok(serde_json::to_string_pretty(&config)?)
}

/// Prints a progress line with the seconds since `start`.
pub fn progress(start: Instant, text: &str) {
    println!("{:7.1} s  {text}", start.elapsed().as_secs_f64());
}
