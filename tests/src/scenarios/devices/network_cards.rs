//! Network cards in pods. Each of two nodes has a card with two virtual functions in a made sysfs, and a veth interface
//! of the same name stands in for each. All six lead to one bridge.

use std::fs::{self, File};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use device_api::NETWORKS_ANNOTATION;
use device_inventory::fixture::Tree;
use netlink::{Handle, LinkProfile, VirtualLink};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use qemu::drivers::namespace::{node_namespace, segment};
use qemu::{Node, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::network::pod_network::pods::{PORT, manifest, target};
use crate::support::made_machine::MadeMachine;

/// The card, and then its functions.
const INTERFACES: [&str; 3] = ["pf0", "vf0", "vf1"];
const BRIDGE: &str = "cards";
const TIMEOUT: Duration = Duration::from_secs(90);

struct Lab<'a> {
    context: &'a Context,
    /// The cards of each node before any pod had them.
    before: Vec<Vec<LinkProfile>>,
}

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2ecards", 2.into(), |pair| {
        let pools = json!([{"subnet": "192.168.50.0/24", "gateway": "192.168.50.1"}, {"subnet": "fd00:50::/64"}]);
        let network = json!({"mtu": 1400, "pools": pools, "routes": ["10.9.0.0/16"]});
        let class = json!({"name": "fast", "selector": "virtualFunction >= 0", "network": network});
        let whole = json!({"name": "whole", "selector": "sriov", "network": network});
        pair.patch_configs(&json!({"machine": {"devices": {"classes": [class, whole]}}}))?;
        for machine in MadeMachine::for_cluster(pair)? {
            Tree::new(machine.root)?.add_card("0000:01:00.0", INTERFACES[0], &INTERFACES[1..])?;
        }
        let start = Instant::now();
        up::boot(&pair.cluster, &pair.artifacts, start)?;
        pair.prepare()?;
        let before = pair.cluster.nodes.iter().map(|node| plug(pair, node)).collect::<Result<_>>()?;
        steps(&Lab { context: pair, before }, start).inspect_err(|_| explain(pair))
    })
}

fn steps(lab: &Lab, start: Instant) -> Result<()> {
    for (name, step) in [
        ("by annotation and by claim", two_pods as fn(&Lab) -> Result<()>),
        ("a new container and a new sandbox", restarts),
        ("hostNetwork and a shared claim", refusals),
        ("a card that its pod has changed", return_after_kill),
        ("the next pod of a claim", hand_over),
        ("whole cards, which exclude their functions", whole_cards),
    ] {
        up::progress(start, name);
        step(lab).context(name)?;
    }
    Ok(())
}

fn explain(context: &Context) {
    let text = |said: Result<String>| said.unwrap_or_else(|error| format!("{error:#}"));
    for node in &context.cluster.nodes {
        let log = context.cortenctl_on(node, &["logs", "device-manager", "--tail", "30"]);
        println!("--- device-manager of {}\n{}", node.name, text(log));
    }
    println!("{}{}", text(context.kubectl("get pods -o wide")), text(context.kubectl("get events")));
}

fn two_pods(lab: &Lab) -> Result<()> {
    let context = lab.context;
    for class in ["fast", "whole"] {
        let request = json!({"name": "card", "exactly": {"deviceClassName": device_api::device_class_name(class)}});
        let claim = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": class},
            "spec": {"devices": {"requests": [request]}}});
        context.apply(&claim.to_string())?;
    }
    lab.create(&lab.pod("annotated", 0, "fast"))?;
    lab.create(&lab.claiming("claiming", "fast"))?;
    let refusal = context.apply(&lab.pod("bad", 0, "fast@eth0").to_string()).err().context("eth0 was accepted")?;
    ensure!(format!("{refusal:#}").contains(&format!("metadata.annotations[{NETWORKS_ANNOTATION}]")), "{refusal:#}");
    let near = lab.addresses("annotated", "net1")?;
    let far = lab.addresses("claiming", "data")?;
    ensure!(near.len() == 2 && near.iter().all(|address| !far.contains(address)), "{near:?} and {far:?}");
    lab.reaches("annotated", "claiming")?;
    let state = context.kubectl("exec annotated -- /test-web cat /sys/class/net/net1/mtu /proc/net/route")?;
    ensure!(state.starts_with("1400\n") && state.contains("net1\t0000090A\t0132A8C0"), "{state}");
    let resources = &context.get("pod claiming")?["spec"]["containers"][0]["resources"];
    ensure!(resources["limits"].is_null(), "the pod with the claim asks for another card: {resources}");
    lab.has_event("annotated", &format!("Add net1 [{}/24 {}/64] from fast", near[0], near[1]))
}

fn restarts(lab: &Lab) -> Result<()> {
    let before = lab.addresses("annotated", "net1")?;
    for victim in ["test-web", "pause"] {
        let container =
            || lab.context.kubectl("get pod annotated -o jsonpath={.status.containerStatuses[0].containerID}");
        let old = container()?;
        signal(&lab.namespace_of_card(0)?, victim, Signal::SIGKILL)?;
        lab.until(&format!("a new container after the death of {victim}"), || {
            ensure!(container()? != old, "it is still {old}");
            Ok(())
        })?;
        lab.reaches("claiming", "annotated")?;
        let after = lab.addresses("annotated", "net1")?;
        ensure!(after == before, "the addresses were {before:?}, and are {after:?} after the death of {victim}");
    }
    Ok(())
}

fn refusals(lab: &Lab) -> Result<()> {
    let mut on_host = lab.pod("on-host", 0, "fast");
    on_host["spec"]["hostNetwork"] = true.into();
    lab.create(&on_host)?;
    lab.create(&lab.claiming("sharing", "fast"))?;
    lab.has_event("on-host", "a pod with hostNetwork cannot have a NIC")?;
    lab.has_event("sharing", "it is in the pod default/claiming")?;
    lab.reaches("annotated", "claiming")?;
    lab.context.kubectl("delete pod on-host claiming --timeout=90s").map(drop)
}

/// The pod ends while device-manager can do nothing, so the next process has only the record.
fn return_after_kill(lab: &Lab) -> Result<()> {
    inside(&lab.namespace_of_card(0)?, async |pod| {
        let card = pod.link_by_name("net1").await?.context("the pod has no net1")?.index;
        pod.set_down(card).await?;
        pod.rename(card, "mine").await?;
        pod.set_hardware_address(card, [2, 0, 0, 0, 0, 0x99]).await?;
        pod.set_mtu(card, 1300).await?;
        Ok(pod.set_up(card).await?)
    })?;
    let node = node_namespace(&lab.context.cluster, lab.context.node());
    signal(&node, "device-manager", Signal::SIGSTOP)?;
    lab.context.kubectl("delete pod annotated --timeout=90s")?;
    signal(&node, "device-manager", Signal::SIGKILL)?;
    lab.has_clean_cards(0)
}

fn hand_over(lab: &Lab) -> Result<()> {
    lab.create(&lab.pod("both", 0, "fast@storage,fast"))?;
    lab.addresses("both", "net1")?;
    lab.addresses("both", "storage")?;
    lab.reaches("sharing", "both")?;
    lab.context.kubectl("delete pod both sharing --timeout=90s")?;
    (0..2).try_for_each(|node| lab.has_clean_cards(node))
}

fn whole_cards(lab: &Lab) -> Result<()> {
    lab.create(&lab.pod("neighbour", 0, "whole"))?;
    lab.addresses("neighbour", "net1")?;
    for classes in [["fast", "whole"], ["whole", "fast"]] {
        let pods = [format!("{}-first", classes[0]), format!("{}-second", classes[1])];
        compete(lab, &pods, classes)?;
        for pod in &pods {
            lab.addresses(pod, "data")?;
            lab.reaches("neighbour", pod)?;
            lab.context.kubectl(&format!("delete pod {pod} --timeout=90s"))?;
        }
        lab.has_clean_cards(1)?;
    }
    lab.context.kubectl("delete pod neighbour --timeout=90s")?;
    lab.has_clean_cards(0)
}

/// Creates two pods with claims, of which the second must stay pending. device-manager is stopped meanwhile, or it
/// would take the overlapping devices out of its slices, and the scheduler would not need their shared counter.
fn compete(lab: &Lab, pods: &[String; 2], classes: [&str; 2]) -> Result<()> {
    let context = lab.context;
    let node = &lab.context.cluster.nodes[1];
    lab.until("the card and its functions in the slices", || {
        let names = "jsonpath={.items[*].spec.devices[*].name}";
        let names =
            context.kubectl(&format!("get resourceslices --field-selector spec.nodeName={} -o {names}", node.name))?;
        ensure!(names.split_whitespace().count() == INTERFACES.len(), "they have {names}");
        Ok(())
    })?;
    let namespace = node_namespace(&context.cluster, node);
    signal(&namespace, "device-manager", Signal::SIGSTOP)?;
    lab.create(&lab.claiming(&pods[0], classes[0]))?;
    lab.has_event(&pods[0], "Successfully assigned")?;
    lab.create(&lab.claiming(&pods[1], classes[1]))?;
    lab.has_event(&pods[1], "cannot allocate all claims")?;
    signal(&namespace, "device-manager", Signal::SIGCONT)
}

impl Lab<'_> {
    fn until(&self, description: &str, check: impl FnMut() -> Result<()>) -> Result<()> {
        self.context.within(TIMEOUT, description, check).map(drop)
    }

    /// Describes a pod that the scheduler brings to the node with this index.
    fn pod(&self, name: &str, node: usize, networks: &str) -> Value {
        let node = &self.context.cluster.nodes[node];
        let mut pod = manifest(name, node, &["listen".to_owned(), format!("tcp:{PORT}")]);
        pod["metadata"]["annotations"] = json!({NETWORKS_ANNOTATION: networks});
        pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": pod["spec"]["nodeName"].take()});
        pod["spec"]["tolerations"] = json!([{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}]);
        pod
    }

    /// Describes a pod of the second node, with the claim that is named after its class.
    fn claiming(&self, name: &str, class: &str) -> Value {
        let mut pod = self.pod(name, 1, &format!("{class}@data"));
        pod["spec"]["resourceClaims"] = json!([{"name": "own", "resourceClaimName": class}]);
        pod["spec"]["containers"][0]["resources"] = json!({"claims": [{"name": "own"}]});
        pod
    }

    /// Tries until the namespace has its service account.
    fn create(&self, pod: &Value) -> Result<()> {
        self.until("a new pod", || self.context.apply(&pod.to_string()).map(drop))
    }

    fn cards(&self, pod: &str) -> Result<Vec<Value>> {
        let pod = self.context.get(&format!("pod {pod}"))?;
        let status = pod["metadata"]["annotations"]["corten.dev/network-status"].as_str();
        Ok(serde_json::from_str(status.with_context(|| format!("no cards: {}", pod["status"]))?)?)
    }

    /// Waits until the pod's annotation lists the interface, and returns its addresses.
    fn addresses(&self, pod: &str, interface: &str) -> Result<Vec<IpAddr>> {
        let mut addresses = Vec::new();
        self.until(&format!("{interface} in {pod}"), || {
            let cards = self.cards(pod)?;
            let card = cards.iter().find(|card| card["interface"] == interface);
            addresses = serde_json::from_value(card.with_context(|| format!("{cards:?}"))?["ips"].clone())?;
            Ok(())
        })?;
        Ok(addresses)
    }

    /// Waits until one pod reaches all addresses of another's cards.
    fn reaches(&self, from: &str, to: &str) -> Result<()> {
        self.until(&format!("answers from {to} to {from}"), || {
            let mut targets = Vec::new();
            for mut card in self.cards(to)? {
                let addresses: Vec<IpAddr> = serde_json::from_value(card["ips"].take())?;
                targets.extend(addresses.into_iter().map(|address| target("tcp", address, PORT)));
            }
            let lines =
                self.context.kubectl(&format!("exec {from} -- /test-web probe --size 9000 {}", targets.join(" ")))?;
            ensure!(targets.iter().all(|target| lines.contains(&format!("{target} ok {to} "))), "{lines}");
            Ok(())
        })
    }

    fn has_event(&self, pod: &str, text: &str) -> Result<()> {
        self.until(&format!("the event {text:?} of {pod}"), || {
            let events = self.context.kubectl(&format!("get events --field-selector involvedObject.name={pod}"))?;
            ensure!(events.contains(text), "{events}");
            Ok(())
        })
    }

    /// Lists what keeps the namespaces of a node's pods with cards alive.
    fn pins(&self, node: usize) -> Result<Vec<PathBuf>> {
        let cluster = &self.context.cluster;
        let kubelet = processes(&node_namespace(cluster, &cluster.nodes[node]), "kubelet")?[0];
        let files = fs::read_dir(format!("/proc/{kubelet}/root/run/corten/devices/cards"))?.flatten();
        Ok(files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|end| end == "pin")).collect())
    }

    /// Returns the network namespace of a node's only pod with a card.
    fn namespace_of_card(&self, node: usize) -> Result<PathBuf> {
        self.pins(node)?.pop().context("no card is in a pod")
    }

    fn has_clean_cards(&self, node: usize) -> Result<()> {
        let cluster = &self.context.cluster;
        let before = &self.before[node];
        self.until("the cards as they were", || {
            let now = inside(&node_namespace(cluster, &cluster.nodes[node]), idle_cards)?;
            ensure!(now == *before, "they were {before:?}, and are {now:?}");
            let pins = self.pins(node)?;
            ensure!(pins.is_empty(), "left behind: {pins:?}");
            Ok(())
        })
    }
}

/// Gives a running node its stand-ins, and returns them.
fn plug(context: &Context, node: &Node) -> Result<Vec<LinkProfile>> {
    let namespace = node_namespace(&context.cluster, node);
    let file = File::open(&namespace)?;
    inside(&segment(&context.cluster), async |switch| {
        let index = async |name: &str| anyhow::Ok(switch.link_by_name(name).await?.context("no such link")?.index);
        switch.add_link(BRIDGE, VirtualLink::Bridge { stp: false }).await?;
        switch.set_up(index(BRIDGE).await?).await?;
        for name in INTERFACES {
            let port = format!("{name}-of-{}", node.address.octets()[3]);
            switch.add_veth(&port, name).await?;
            switch.set_master(index(&port).await?, Some(index(BRIDGE).await?)).await?;
            switch.set_up(index(&port).await?).await?;
            switch.move_to_namespace(index(name).await?, file.as_fd()).await?;
        }
        Ok(())
    })?;
    inside(&namespace, idle_cards)
}

/// Lists the stand-ins that are down and have no address.
async fn idle_cards(node: Handle) -> Result<Vec<LinkProfile>> {
    let profiles = node.profiles().await?;
    let mut idle = Vec::new();
    for name in INTERFACES {
        let Some(link) = node.link_by_name(name).await? else { continue };
        if !link.up && node.addresses(link.index).await?.is_empty() {
            idle.extend(profiles.iter().find(|profile| profile.index == link.index).cloned());
        }
    }
    Ok(idle)
}

fn inside<T: Send>(namespace: &Path, task: impl AsyncFnOnce(Handle) -> Result<T> + Send) -> Result<T> {
    linux::netns::run_in(namespace, || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { task(Handle::new()?).await })
    })?
}

/// Finds the processes of this name in a network namespace, and fails if there is none.
fn processes(namespace: &Path, name: &str) -> Result<Vec<Pid>> {
    let id = fs::metadata(namespace)?.ino();
    let is_inside = |process: &Path| fs::metadata(process.join("ns/net")).is_ok_and(|file| file.ino() == id);
    let is_named = |process: &Path| fs::read_to_string(process.join("comm")).is_ok_and(|comm| comm.trim() == name);
    let found = fs::read_dir("/proc")?.flatten().filter(|entry| is_inside(&entry.path()) && is_named(&entry.path()));
    let pids: Vec<_> = found.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw)).collect();
    ensure!(!pids.is_empty(), "no process {name} in {}", namespace.display());
    Ok(pids)
}

pub fn signal(namespace: &Path, name: &str, signal: Signal) -> Result<()> {
    processes(namespace, name)?.into_iter().try_for_each(|pid| Ok(kill(pid, signal)?))
}
