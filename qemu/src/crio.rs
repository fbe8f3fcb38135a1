//! Lets a test cluster run its pods with CRI-O. The layer is signed with a key of that cluster, and this process serves
//! it for as long as it lives. The nodes store it at their first boot.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use anyhow::{Error, Result, ensure};
use apimachinery::{config_file, patch};
use serde_json::{Value, json};

use crate::artifacts::Artifacts;
use crate::cluster::{Cluster, DriverName, write_secret};
use crate::kubectl::output;

const LAYER: &str = "cri-o.layer";
const MANIFEST: &str = "cri-o.layer.manifest";
/// The address at which a machine in QEMU reaches this host's loopback.
const QEMU_HOST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);

pub(crate) fn is_installed(cluster: &Cluster) -> bool {
    cluster.folder.join(MANIFEST).exists()
}

/// Refuses the namespace driver. CRI-O starts no privileged or Guaranteed pod on a host that withholds a capability.
pub(crate) fn check_driver(driver: DriverName) -> Result<()> {
    ensure!(driver == DriverName::Qemu, "--cri-o needs --driver qemu");
    Ok(())
}

/// Serves `layer`, and adds it to the configurations of the nodes.
pub(crate) fn install(cluster: &Cluster, artifacts: &Artifacts, layer: &Path) -> Result<()> {
    check_driver(cluster.driver)?;
    if is_installed(cluster) {
        return Ok(());
    }
    let [copy, key] = [LAYER, "cri-o.key"].map(|name| cluster.folder.join(name));
    fs::copy(layer, &copy)?;
    let trust = output(Command::new(artifacts.cortenctl()).args(["gen", "upgrade-key", "--key"]).arg(&key))?;
    output(Command::new(artifacts.cortenctl()).args(["gen", "manifest"]).arg(&copy).arg("--key").arg(&key))?;
    let mut settings: Value = config_file::parse_lenient(&trust).map_err(Error::msg)?;
    settings["machine"]["runtime"] = "cri-o".into();
    settings["machine"]["layers"] = json!([{"name": "cri-o", "source": format!("{}/{LAYER}", serve(cluster)?)}]);
    for node in &cluster.nodes {
        let file = cluster.machine_config(node);
        let config = patch::merge(serde_json::from_slice(&fs::read(&file)?)?, &settings)?;
        write_secret(&file, &serde_json::to_vec_pretty(&config)?)?;
    }
    Ok(())
}

/// Starts the web server, and returns its URL.
fn serve(cluster: &Cluster) -> Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let url = format!("http://{QEMU_HOST}:{}", listener.local_addr()?.port());
    let folder = cluster.folder.clone();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let folder = folder.clone();
            // A node repeats a download that fails.
            std::thread::spawn(move || drop(answer(&client, &folder)));
        }
    });
    Ok(url)
}

fn answer(mut client: &TcpStream, folder: &Path) -> Result<()> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let name = if head.first().is_some_and(|request| request.contains(MANIFEST)) { MANIFEST } else { LAYER };
    let body = fs::read(folder.join(name))?;
    write!(client, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len())?;
    Ok(client.write_all(&body)?)
}
