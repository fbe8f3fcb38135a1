//! A machine fetches its first configuration from a URL, and then takes changes in each mode of apply-config.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use qemu::drivers::namespace::BRIDGE_ADDRESS;
use qemu::kubectl::output;
use qemu::{Cluster, down, up};

use crate::context::Context;
use crate::support::{dhcp_server, plugin};

const CLUSTER: &str = "e2eapply";
const OTHER_ADDRESS: &str = "10.5.0.99";
const USE_DHCP: &str = "[{op: replace, path: /machine/network/interfaces/0, value: {interface: eth0, dhcp: true}}]";

/// Runs on a separate cluster.
pub fn run(context: &Context) -> Result<()> {
    down::down(CLUSTER)?;
    let cluster = up::configure(CLUSTER, context.cluster.driver, 1, &context.artifacts)?;
    let cluster = Cluster { config_argument: Some(format!("http://{BRIDGE_ADDRESS}/machine.yaml")), ..cluster };
    let node = Context { cluster, artifacts: context.artifacts.clone() };
    let outcome =
        [no_card, from_url, live, wrong_address, no_lease, interrupted, moved, cut_off_at_boot, renumbered, staged]
            .iter()
            .try_for_each(|step| step(&node));
    let console = fs::read_to_string(node.cluster.console_log(node.node())).unwrap_or_default();
    down::down(CLUSTER)?;
    outcome.with_context(|| format!("the console says:\n{console}"))
}

/// A worker takes a change while its pods keep running, and names the field that it ignores.
pub fn on_worker(pair: &Context) -> Result<()> {
    let worker = pair.cluster.nodes.last().context("a second machine")?;
    let containers = || pair.kubectl("get pods -o jsonpath={.items[*].status.containerStatuses[*].containerID}");
    let before = containers()?;
    let flags = ["-n", &worker.machine_endpoint(), "--patch", "machine: {certSANs: [worker.example]}"];
    let answer = patch(pair, &max_pods(77), &flags)?;
    contains(&answer, "except for machine.certSANs, applied")?;
    contains(&answer, "restarts: kubelet\n")?;
    pair.kubectl(&format!("wait --for=jsonpath={{.status.capacity.pods}}=77 node/{} --timeout=60s", worker.name))?;
    ensure!(containers()? == before, "containers were restarted");
    Ok(())
}

/// A configuration from a source is checked too, before it is stored.
fn no_card(node: &Context) -> Result<()> {
    let file = node.cluster.machine_config(node.node());
    let config = fs::read_to_string(&file)?;
    fs::write(&file, config.replace("\"eth0\"", "\"eht0\""))?;
    node.driver().prepare(&node.cluster, &node.artifacts)?;
    node.driver().power_on(&Cluster { config_argument: None, ..node.cluster.clone() }, node.node(), &node.artifacts)?;
    node.eventually("a refusal", || {
        contains(&node.console(), "maintenance mode: machine.network.interfaces uses none")
    })?;
    node.driver().power_off(&node.cluster, node.node())?;
    Ok(fs::write(&file, config)?)
}

/// The machine retries until the server has the file. Later boots must do without the server.
fn from_url(node: &Context) -> Result<()> {
    let listener = linux::netns::run_in(&segment(node), || TcpListener::bind((BRIDGE_ADDRESS, 80)))??;
    let config = fs::read_to_string(node.cluster.machine_config(node.node()))?;
    std::thread::spawn(move || {
        for (status, body) in [("404 Not Found", ""), ("200 OK", &config)] {
            let Ok((mut stream, _)) = listener.accept() else { return };
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        }
    });
    node.driver().power_on(&node.cluster, node.node(), &node.artifacts)?;
    up::wait_until_ready(&node.cluster, &node.artifacts, Instant::now())?;
    contains(&fs::read_to_string(node.cluster.console_log(node.node()))?, "the server answered 404 Not Found")
}

/// A dry run and a refusal change nothing, and a kubelet setting restarts only the kubelet.
fn live(node: &Context) -> Result<()> {
    let config = node.cortenctl(&["get", "config"])?;
    let before = settled_processes(node)?;
    let expected = "\n  machine.kubelet.extraConfig.maxPods: added\n  restarts: kubelet\n";
    contains(&patch(node, &max_pods(77), &["--dry-run"])?, expected)?;
    let login = "machine: {registries: {config: {r.example: {auth: {username: u, password: hunter2}}}}}";
    let answer = patch(node, login, &["--dry-run"])?;
    ensure!(answer.contains("machine.registries") && !answer.contains("hunter2"), "a dry run says {answer:?}");
    refused(patch(node, "cluster: {network: {dnsDomain: other}}", &[]), "cluster.network.dnsDomain cannot change")?;
    refused(patch(node, "machine: {network: {hostname: other}}", &["--mode=no-reboot"]), "hostname needs a reboot")?;
    ensure!(node.cortenctl(&["get", "config", "--stored"])? == config && processes(node)? == before, "it changed");
    contains(&patch(node, &max_pods(77), &[])?, expected)?;
    has_room_for(node, 77)?;
    let after = processes(node)?;
    let restarted: Vec<&String> = before.keys().filter(|name| after.get(*name) != before.get(*name)).collect();
    ensure!(restarted == ["kubelet"], "restarted: {restarted:?}");
    Ok(())
}

/// The machine moves to an address at which the administrator does not look, and comes back by itself.
fn wrong_address(node: &Context) -> Result<()> {
    comes_back(node, &move_to(OTHER_ADDRESS))
}

/// The machine also comes back while it still waits for an address.
fn no_lease(node: &Context) -> Result<()> {
    comes_back(node, USE_DHCP)
}

/// The DHCP server takes the machine's address away and gives it another. The certificates and the Node follow.
fn renumbered(node: &Context) -> Result<()> {
    let server = dhcp_server::Server::start(&segment(node), node.node().address)?;
    patch(node, USE_DHCP, &["--mode=try", "--timeout=5m"])?;
    node.eventually("a lease", || {
        ensure!(server.renewals() > 0, "the machine has not renewed one");
        Ok(())
    })?;
    let resolver = format!("/proc/{}/root/run/resolv.conf", plugin::init_process(node)?);
    contains(&fs::read_to_string(&resolver)?, &format!("search {}\n", dhcp_server::DOMAIN))?;
    server.offer(OTHER_ADDRESS.parse()?);
    has_room_at(node, 77)?;
    at_other_address(node, &["apply-config", "--revert"])?;
    has_room_for(node, 77)?;
    node.eventually("the search domain to go", || {
        ensure!(!fs::read_to_string(&resolver)?.contains(dhcp_server::DOMAIN), "it outlives its lease");
        Ok(())
    })?;
    // The address is back before the services have been restarted for it.
    node.eventually("the end of the trial", || contains(&node.cortenctl(&["events"])?, "on trial reverted")).map(drop)
}

fn comes_back(node: &Context, change: &str) -> Result<()> {
    let config = node.cortenctl(&["get", "config"])?;
    contains(&patch(node, change, &["--mode=try", "--timeout=2s"])?, "on trial for 2s")?;
    let own = SocketAddr::from((node.node().address, 50000));
    let connect = || TcpStream::connect_timeout(&own, Duration::from_millis(100));
    node.eventually("an unreachable machine", || {
        ensure!(linux::netns::run_in(&segment(node), connect)?.is_err(), "it answers");
        Ok(())
    })?;
    node.eventually("the machine to come back", || {
        linux::netns::run_in(&segment(node), connect)??;
        ensure!(node.cortenctl(&["get", "config"])? == config, "it has another configuration");
        Ok(())
    })?;
    refused(node.cortenctl(&["apply-config", "--confirm"]), "no configuration is on trial")
}

/// A restart of machined ends a trial, and undoes its effects on the network and the services.
fn interrupted(node: &Context) -> Result<()> {
    patch(node, &max_pods(88), &["--patch", &move_to(OTHER_ADDRESS), "--mode=try"])?;
    node.eventually("the new address", || at_other_address(node, &["version"]).map(drop))?;
    has_room_at(node, 88)?;
    refused(at_other_address(node, &["patch", "-p", "{}"]), "a configuration is on trial")?;
    at_other_address(node, &["services", "restart", "machined"])?;
    has_room_for(node, 77)
}

/// Without a mode, cortenctl confirms a change at the new address. A stored change stays once it has reached that.
fn moved(node: &Context) -> Result<()> {
    let own = node.node().address.to_string();
    let answer = at(node, &own, &["patch", "-p", &move_to(OTHER_ADDRESS)])?;
    contains(&answer, &format!("confirmed at {OTHER_ADDRESS}"))?;
    contains(&at_other_address(node, &["get", "config", "--stored"])?, OTHER_ADDRESS)?;
    at_other_address(node, &["patch", "-p", &move_to(&own), "--mode=no-reboot"])?;
    contains(&node.cortenctl(&["events"])?, "keeps its configuration")
}

/// The machine boots without an address, and restores its network but keeps the rest of the change.
fn cut_off_at_boot(node: &Context) -> Result<()> {
    let more = "machine: {network: {nameservers: [192.0.2.66]}}";
    contains(&patch(node, USE_DHCP, &["-p", more, "--mode=staged", "--timeout=2s"])?, "2s of its next boot")?;
    node.driver().power_off(&node.cluster, node.node())?;
    // With a URL, the driver would give the machine an address.
    node.driver().power_on(&Cluster { config_argument: None, ..node.cluster.clone() }, node.node(), &node.artifacts)?;
    has_room_for(node, 77)?;
    contains(&node.cortenctl(&["get", "config"])?, "192.0.2.66")?;
    crate::scenarios::operations::health::expect(node, "fallback", "Warning", "restored machine.network.interfaces")
}

/// A confirmed change outlasts a reboot, and a staged one waits for it.
fn staged(node: &Context) -> Result<()> {
    patch(node, "machine: {network: {nameservers: [192.0.2.53]}}", &["--mode=try"])?;
    node.cortenctl(&["apply-config", "--confirm"])?;
    // kube-proxy restarts when the Node's address changes, and the step before has changed it twice.
    node.eventually("the Node's former address", || {
        let addresses = node.kubectl("get nodes --request-timeout=5s -o jsonpath={.items[0].status.addresses}")?;
        contains(&addresses, &node.node().address.to_string())
    })?;
    // kube-proxy may see that address seconds later than kubectl, while its watch backs off after the API server's
    // restart. A new process starts with the current address, and so has no reason to restart.
    node.cortenctl(&["services", "restart", "kube-proxy"])?;
    let before = settled_processes(node)?;
    contains(&patch(node, &max_pods(99), &["--mode=staged"])?, "stored for the next boot")?;
    let after = processes(node)?;
    ensure!(after == before, "a staged change has turned {before:?} into {after:?}");
    ensure!(!node.cortenctl(&["get", "config"])?.contains("maxPods: 99"), "a staged change is in effect");
    refused(patch(node, "machine: {certSANs: [other]}", &[]), "changes are staged")?;
    patch(node, "{}", &["--mode=reboot"])?;
    node.eventually("the machine to power off", || {
        ensure!(!node.driver().is_on(&node.cluster, node.node()), "it is on");
        Ok(())
    })?;
    node.driver().power_on(&node.cluster, node.node(), &node.artifacts)?;
    has_room_for(node, 99)?;
    contains(&node.cortenctl(&["get", "config"])?, "192.0.2.53")
}

fn patch(node: &Context, patch: &str, flags: &[&str]) -> Result<String> {
    node.cortenctl(&[&["patch", "--patch", patch], flags].concat())
}

fn max_pods(count: u32) -> String {
    format!("machine: {{kubelet: {{extraConfig: {{maxPods: {count}}}}}}}")
}

fn move_to(address: &str) -> String {
    format!("[{{op: replace, path: /machine/network/interfaces/0/addresses, value: [{address}/24]}}]")
}

fn at_other_address(node: &Context, args: &[&str]) -> Result<String> {
    at(node, OTHER_ADDRESS, args)
}

/// Runs cortenctl on the node's network. It verifies that the machine's certificate has the address.
fn at(node: &Context, address: &str, args: &[&str]) -> Result<String> {
    let mut command = qemu::kubectl::cortenctl(&node.cluster, &node.artifacts.cortenctl());
    linux::netns::run_in(&segment(node), || output(command.args(["--yes", "-n", address]).args(args)))?
}

fn has_room_for(node: &Context, pods: u32) -> Result<()> {
    let capacity = || node.kubectl("get nodes --request-timeout=1s -o jsonpath={.items[0].status.capacity.pods}");
    node.eventually("the Node's new capacity", || contains(&capacity()?, &pods.to_string())).map(drop)
}

/// Like [`has_room_for`], while the machine has the other address.
fn has_room_at(node: &Context, pods: u32) -> Result<()> {
    let status = || {
        let mut command = node.kubectl_command();
        command.arg(format!("--server=https://{OTHER_ADDRESS}:6443")).args(["get", "nodes", "-o"]);
        output(command.arg("jsonpath={.items[0].status.capacity.pods} {.items[0].status.addresses[0].address}"))
    };
    let expected = format!("{pods} {OTHER_ADDRESS}");
    let look = || contains(&linux::netns::run_in(&segment(node), status)??, &expected);
    node.eventually("the Node's new capacity and address", look).map(drop)
}

/// Like [`processes`], once none is starting: PID 1 answers an order to restart a service before that is done.
fn settled_processes(node: &Context) -> Result<BTreeMap<String, String>> {
    node.cortenctl(&["health", "--wait", "2m"])?;
    processes(node)
}

/// Returns the PIDs of the running services by name.
fn processes(node: &Context) -> Result<BTreeMap<String, String>> {
    let entry = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, name, "Running", pid, ..] => Some((name.to_owned(), pid.to_owned())),
        _ => None,
    };
    Ok(node.cortenctl(&["services"])?.lines().filter_map(entry).collect())
}

fn segment(node: &Context) -> PathBuf {
    node.cluster.folder.join("segment.ns")
}

pub fn contains(text: &str, part: &str) -> Result<()> {
    ensure!(text.contains(part), "expected {part:?} in {text:?}");
    Ok(())
}

pub fn refused(result: Result<String>, reason: &str) -> Result<()> {
    match result {
        Ok(answer) => bail!("expected {reason:?}, but cortenctl says {answer:?}"),
        Err(error) => contains(&format!("{error:#}"), reason),
    }
}
