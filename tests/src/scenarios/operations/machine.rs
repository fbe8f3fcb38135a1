//! The machine API as administrators use it.

use anyhow::{Result, ensure};

use crate::context::Context;
use crate::support::docker_save;

/// Lists the services that a control-plane node runs by default, except machined.
pub fn service_names() -> impl Iterator<Item = &'static str> {
    let services =
        node_services::SERVICES.iter().filter(|spec| spec.switch.is_none_or(node_services::Switch::is_on_by_default));
    services.map(|service| service.name).filter(|name| *name != "machined")
}

pub fn run(context: &Context) -> Result<()> {
    let version = context.cortenctl(&["version"])?;
    let with_commit = concat!(env!("CARGO_PKG_VERSION"), "+");
    ensure!(version.matches(with_commit).count() >= 2, "client and machine should name their commits:\n{version}");
    let services = context.cortenctl(&["services"])?;
    for service in service_names() {
        let line = services.lines().find(|line| line.split_whitespace().any(|word| word == service));
        ensure!(line.is_some_and(|line| line.contains("Running")), "{service} does not run:\n{services}");
    }
    let links = context.cortenctl(&["links"])?;
    ensure!(links.lines().any(|line| line.contains(" ethernet ") && line.contains(" up ")), "no card is up:\n{links}");
    let log = context.cortenctl(&["logs", "kube-apiserver", "--tail", "5"])?;
    ensure!(!log.trim().is_empty(), "the API server's log is empty");
    context.cortenctl(&["services", "restart", "kube-scheduler"])?;
    context.eventually("the scheduler's restart", || {
        let services = context.cortenctl(&["services"])?;
        let line = services.lines().find(|line| line.contains("kube-scheduler")).unwrap_or_default();
        ensure!(line.contains("Running"), "{line}");
        Ok(())
    })?;
    context.eventually("the machine's role", || {
        let nodes = context.kubectl("get nodes --no-headers")?;
        ensure!(nodes.split_whitespace().any(|word| word == "control-plane"), "{nodes}");
        Ok(())
    })?;
    store(context)?;
    docker_archive(context)
}

/// Runs the store's admin commands that leave its content unchanged.
fn store(context: &Context) -> Result<()> {
    let members = context.cortenctl(&["store", "members"])?;
    let id = members.lines().nth(1).and_then(|line| line.split_whitespace().next()).unwrap_or_default().to_owned();
    let file = context.cluster.folder.join("store.snapshot").display().to_string();
    let asked: [(&[&str], &str); 5] = [
        (&["store", "status"], "leader"),
        (&["store", "alarm", "disarm"], ""),
        (&["store", "defrag"], "defragmented"),
        (&["store", "move-leader", &id], "leadership transferred"),
        (&["store", "snapshot", &file], &file),
    ];
    for (arguments, expected) in asked {
        let said = context.cortenctl(arguments)?;
        ensure!(said.contains(expected), "cortenctl {} says: {said}", arguments.join(" "));
    }
    let alarms = context.cortenctl(&["store", "alarm", "-o", "json"])?;
    ensure!(alarms.trim() == "[]", "alarms: {alarms}");
    Ok(std::fs::remove_file(&file)?)
}

/// A `docker save` archive can be imported and run.
fn docker_archive(context: &Context) -> Result<()> {
    const IMAGE: &str = "corten.local/saved:v1";
    let archive = context.cluster.folder.join("saved.tar");
    docker_save::convert(&context.artifacts.image.test_web, IMAGE, &archive)?;
    let said = context.cortenctl(&["image", "import", &archive.display().to_string()])?;
    ensure!(said.contains(IMAGE), "image import says: {said}");
    let run = format!("run saved --image={IMAGE} --image-pull-policy=Never --restart=Never -- sleep");
    context.kubectl(&run)?;
    context.kubectl("wait --for=condition=Ready pod/saved --timeout=300s")?;
    let read = context.kubectl(&format!("exec saved -- /test-web cat /{}", docker_save::UPPER_FILE))?;
    ensure!(read.trim() == docker_save::UPPER_FILE, "the upper layer's file holds {read:?}");
    context.kubectl("delete pod saved --grace-period=1 --timeout=120s").map(drop)
}
