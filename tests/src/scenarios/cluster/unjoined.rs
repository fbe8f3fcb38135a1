//! A worker that cannot join stays manageable, by administrators only, and joins once its configuration is corrected.

use std::net::UdpSocket;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use qemu::Node;
use qemu::drivers::namespace::{gateway, segment};
use qemu::kubectl::output;
use serde_json::json;

use super::joining;
use crate::context::Context;
use crate::scenarios::operations::inspect;

/// Steps of scenario `pair`, for a worker in maintenance mode. They end when it has a configuration that works.
pub fn run(pair: &Context, worker: &Node) -> Result<()> {
    let address = worker.machine_endpoint();
    let config = pair.cluster.machine_config(worker).display().to_string();
    let admin = |words: &[&str]| pair.cortenctl(&[&["-n", &address, "--insecure"], words].concat());
    let shows = |words: &[&str], expected: &[&str]| {
        pair.eventually(&format!("{expected:?} from {words:?}"), || {
            let said = admin(words)?;
            ensure!(expected.iter().all(|part| said.contains(part)), "{said}");
            Ok(())
        })
    };
    shows(&["top"], &["| maintenance |", "Reason     no machine configuration yet"])?;
    let files = inspect::bundle(pair, &format!("-n {address} --insecure"))?;
    ensure!(files.keys().eq(["devices.json", "disks.txt", "errors.txt", "links.txt", "version.txt"]), "{files:?}");
    ensure!(files["links.txt"].contains("eth0") && files["errors.txt"].contains("left out logs"), "{files:?}");
    let verdict = pair.cortenctl(&["validate", "-f", &config])?;
    ensure!(verdict.contains("is valid") && verdict.contains("apply-config --dry-run"), "{verdict}");
    shows(&["apply-config", "-f", &config, "--dry-run"], &["would erase no disk"])?;
    let receiver = linux::netns::run_in(&segment(&pair.cluster), || UdpSocket::bind((gateway(worker), 0)))??;
    receiver.set_nonblocking(true)?;
    // The worker itself is no control plane, its name is taken, and the file's token has been deleted.
    let wrong = json!({
        "cluster": {"endpoint": format!("https://{}:6443", worker.address)},
        "machine": {
            "network": {"hostname": pair.node().name},
            "logging": {"destinations": [{"endpoint": format!("udp://{}", receiver.local_addr()?)}]},
        },
    });
    admin(&["apply-config", "-f", &config, "-p", &wrong.to_string()])?;
    shows(&["version"], &[" joining ", "cannot connect to"])?;
    shows(&["logs", "machined"], &["cannot connect to"])?;
    shows(&["top"], &["| worker | joining |", &format!("apply-config --insecure -n {} -f", worker.address)])?;
    shows(&["links"], &["eth0"])?;
    admin(&["disks"])?;
    admin(&["get", "devices"])?;
    strangers_are_refused(pair, &address, &config)?;

    let right = json!({
        "cluster": {"endpoint": format!("https://{}:6443", pair.node().address)},
        "machine": {"network": {"hostname": worker.name}},
    });
    let changes = admin(&["patch", "-p", &right.to_string()])?;
    ensure!(changes.contains("cluster.endpoint: changed"), "{changes}");
    shows(&["version"], &[&worker.name, "machine.token is unknown"])?;
    let console = std::fs::read_to_string(pair.cluster.console_log(worker))?;
    ensure!(console.contains("machine.token is unknown"), "the console lacks the reason");
    pair.eventually("the reason at the receiver of logs", || {
        let mut line = [0; 9000];
        loop {
            let length = receiver.recv(&mut line)?;
            if String::from_utf8_lossy(&line[..length]).contains("machine.token is unknown") {
                return Ok(());
            }
        }
    })?;
    admin(&["apply-config", "-f", &config, "--token", &joining::create(pair, &[])?]).map(drop)
}

/// Tries without credentials, and as the administrator of another cluster.
pub fn strangers_are_refused(pair: &Context, address: &str, config: &str) -> Result<()> {
    let folder = pair.cluster.folder.join("other");
    pair.cortenctl(&["gen", "config", "other", "https://192.0.2.1:6443", "-o", &folder.display().to_string()])?;
    for credentials in ["none.yaml", "cortenctl.yaml"] {
        for words in [&["version"][..], &["disks"], &["reset"], &["apply-config", "-f", config]] {
            let mut stranger = Command::new(pair.artifacts.cortenctl());
            stranger.env("CORTENCONFIG", folder.join(credentials)).args(["-n", address, "--insecure"]).args(words);
            let error = output(&mut stranger).err().with_context(|| format!("{credentials} may call {words:?}"))?;
            ensure!(error.to_string().contains("cannot connect to"), "{credentials} got a connection: {error}");
        }
    }
    Ok(())
}
