//! A cluster of one node on a made machine, with pods that ask for its devices and tell what they got.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use client::resource::{EVENTS, NODES, PODS};
use client::{Client, DeleteParams, ListParams, Resource};
use device_inventory::fixture::Tree;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use qemu::{Artifacts, DriverName, down, up};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::made_machine::MadeMachine;
use super::plugin;
use crate::context::Context;

pub const CLAIMS: Resource = Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);
pub const CLASSES: Resource = Resource::new("resource.k8s.io", "v1", "deviceclasses", "DeviceClass", false);
pub const SLICES: Resource = Resource::new("resource.k8s.io", "v1", "resourceslices", "ResourceSlice", false);
const DEFAULT: Option<&str> = Some("default");
/// Longer than the kubelet's longest pause between two attempts to start a pod.
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// The nodes that every container has.
const COMMON_NODES: [&str; 7] = ["full", "null", "pts/ptmx", "random", "tty", "urandom", "zero"];

/// The way in which a pod asks for devices.
#[derive(Debug, Clone, Copy)]
pub enum Request<'a> {
    Nothing,
    /// An extended resource and its amount.
    Resource(&'a str, usize),
    /// The name of a ResourceClaim.
    Claim(&'a str),
}

/// Returns a pod whose container reports its devices in its log.
pub fn pod(name: &str, request: Request<'_>) -> Value {
    let mut container = json!({"name": "main", "image": "corten.local/test-web:v1", "args": ["devices"]});
    let mut spec = json!({"terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false});
    match request {
        Request::Nothing => {}
        Request::Resource(resource, count) => container["resources"] = json!({"limits": {resource: count}}),
        Request::Claim(claim) => {
            container["resources"] = json!({"claims": [{"name": "own"}]});
            spec["resourceClaims"] = json!([{"name": "own", "resourceClaimName": claim}]);
        }
    }
    spec["containers"] = json!([container]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

/// The report of a container about itself.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Inside {
    pub is_root: bool,
    pub variables: BTreeMap<String, String>,
    /// The nodes that it can use beyond those of every container, as `PATH=MAJOR:MINOR` below /dev, sorted.
    pub nodes: Vec<String>,
}

impl Inside {
    fn parse(log: &str) -> Result<Inside> {
        ensure!(log.ends_with("end\n"), "the container has only said {log:?}");
        let after = |prefix| log.lines().filter_map(move |line| line.strip_prefix(prefix));
        let variables = after("variable ").filter_map(|variable| variable.split_once('='));
        let is_common = |node: &&str| node.split_once('=').is_some_and(|(path, _)| COMMON_NODES.contains(&path));
        let mut nodes: Vec<String> = after("node /dev/").filter(|node| !is_common(node)).map(str::to_owned).collect();
        nodes.sort();
        Ok(Inside {
            is_root: after("user ").any(|user| user == "0"),
            variables: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            nodes,
        })
    }

    /// Lists the names of its units, sorted.
    pub fn units(&self) -> Vec<String> {
        let units = self.variables.keys().filter_map(|name| name.strip_prefix("CORTEN_DEVICE_"));
        units.map(|unit| unit.to_lowercase().replace('_', "-")).collect()
    }
}

/// Returns the name of the device at a PCI address.
pub fn name_of(address: &str) -> String {
    format!("pci-{}", address.replace([':', '.'], "-"))
}

/// It calls the API itself, because the many runs of kubectl would take longer than all the rest.
pub struct Lab<'a> {
    pub context: &'a Context,
    pub machine: MadeMachine,
    pub tree: Tree,
    pub runtime: Runtime,
    pub client: Client,
}

/// Boots a cluster with the devices that `equip` adds, runs `trial` on it and removes it.
pub fn with_lab<T>(
    name: &str,
    artifacts: Artifacts,
    equip: impl FnOnce(&Context, &Tree) -> Result<()>,
    trial: impl FnOnce(&mut Lab<'_>) -> Result<T>,
) -> Result<T> {
    down::down(name)?;
    let mut found = None;
    Context { cluster: up::configure(name, DriverName::Namespace, 1, &artifacts)?, artifacts }.run_and_remove(
        |context| {
            let machine = MadeMachine::for_cluster(context)?.pop().context("a cluster without nodes")?;
            let tree = Tree::new(&machine.root)?;
            equip(context, &tree)?;
            up::boot(&context.cluster, &context.artifacts, Instant::now())?;
            context.prepare()?;
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
            let mut lab = Lab { client: connect(context, &runtime)?, context, machine, tree, runtime };
            found = Some(trial(&mut lab).inspect_err(|_| lab.explain())?);
            Ok(())
        },
    )?;
    found.context("the trial has not run")
}

fn connect(context: &Context, runtime: &Runtime) -> Result<Client> {
    Ok(runtime.block_on(async { Client::from_kubeconfig(&context.cluster.kubeconfig()) })?)
}

impl Lab<'_> {
    /// Retries `look` until it succeeds, and returns what it has found.
    pub fn until<T>(&self, what: &str, mut look: impl FnMut() -> Result<T>) -> Result<T> {
        let mut found = None;
        self.context.within(TIMEOUT, what, || look().map(|value| found = Some(value)))?;
        found.context("nothing was found")
    }

    /// Plugs, pulls or changes devices.
    pub fn change(&self, edit: impl FnOnce(&Tree) -> io::Result<()>) -> Result<()> {
        self.machine.change(|_| edit(&self.tree))
    }

    /// Applies a merge patch to `machine.devices`.
    pub fn configure(&self, devices: &Value) -> Result<()> {
        self.context.cortenctl(&["patch", "--patch", &json!({"machine": {"devices": devices}}).to_string()]).map(drop)
    }

    /// Returns a path of the node as this host sees it.
    pub fn on_node(&self, path: &str) -> Result<PathBuf> {
        Ok(format!("/proc/{}/root{path}", plugin::init_process(self.context)?).into())
    }

    /// Sends SIGKILL to a service at once, which an exec into a pod could not.
    pub fn kill(&self, service: &str) -> Result<()> {
        let name_of = |id: &String| std::fs::read_to_string(format!("/proc/{id}/comm")).unwrap_or_default();
        let services = plugin::children(&plugin::init_process(self.context)?)?;
        let id = services.iter().find(|id| name_of(id).trim() == service).with_context(|| format!("no {service}"))?;
        Ok(kill(Pid::from_raw(id.parse()?), Signal::SIGKILL)?)
    }

    pub fn cut_power_and_boot(&mut self) -> Result<()> {
        self.context.driver().power_off(&self.context.cluster, self.context.node())?;
        self.context.boot_again()?;
        self.client = connect(self.context, &self.runtime)?;
        Ok(())
    }

    pub fn get(&self, resource: Resource<'_>, name: &str) -> Result<Value> {
        Ok(self.runtime.block_on(self.client.get(resource, DEFAULT.filter(|_| resource.namespaced), name))?)
    }

    pub fn list(&self, resource: Resource<'_>) -> Result<Vec<Value>> {
        let namespace = DEFAULT.filter(|_| resource.namespaced);
        Ok(self.runtime.block_on(self.client.list(resource, namespace, &ListParams::default()))?.items)
    }

    pub fn node(&self) -> Result<Value> {
        self.get(NODES, &self.context.node().name)
    }

    /// Waits until the Node has this much of an extended resource allocatable.
    pub fn expect_allocatable(&self, resource: &str, count: usize) -> Result<()> {
        self.until(&format!("{count} of {resource}"), || {
            let allocatable = self.node()?["status"]["allocatable"].take();
            ensure!(allocatable[resource].as_str().unwrap_or("0") == count.to_string(), "the Node has {allocatable}");
            Ok(())
        })
    }

    /// Returns the devices of a class in the ResourceSlices, by name.
    pub fn published(&self, class: &str) -> Result<BTreeMap<String, Value>> {
        let slices = self.list(SLICES)?;
        let devices = slices.iter().filter_map(|slice| slice["spec"]["devices"].as_array()).flatten();
        let own = devices.filter(|device| device["attributes"][device_api::CLASS_ATTRIBUTE]["string"] == class);
        Ok(own.map(|device| (device["name"].as_str().unwrap_or_default().to_owned(), device.clone())).collect())
    }

    /// Waits until this many units of a class can be had in either way.
    pub fn expect_offer(&self, class: &str, resource: &str, count: usize) -> Result<()> {
        self.expect_allocatable(resource, count)?;
        self.until(&format!("{count} of {class} in the slices"), || {
            let published = self.published(class)?;
            ensure!(published.len() == count, "they have {:?}", published.keys());
            Ok(())
        })
    }

    /// Creates a claim for one device of a class, which may be used by one pod after another.
    pub fn add_claim(&self, name: &str, class: &str) -> Result<()> {
        let request = json!({"name": "device", "exactly": {"deviceClassName": device_api::device_class_name(class)}});
        let claim = json!({"metadata": {"name": name}, "spec": {"devices": {"requests": [request]}}});
        Ok(self.runtime.block_on(self.client.create(CLAIMS, DEFAULT, &claim)).map(drop)?)
    }

    /// Retries, because the namespace's service account may be yet to come.
    pub fn create(&self, pod: &Value) -> Result<()> {
        self.until("an admitted pod", || Ok(self.runtime.block_on(self.client.create(PODS, DEFAULT, pod)).map(drop)?))
    }

    /// Reads the report of a pod's newest container.
    pub fn inside(&self, name: &str) -> Result<Inside> {
        Inside::parse(&self.runtime.block_on(self.client.get_text(&PODS.path(DEFAULT, Some(name), Some("log"))))?)
    }

    /// Creates a pod and waits for its report.
    pub fn start(&self, name: &str, request: Request<'_>) -> Result<Inside> {
        self.create(&pod(name, request))?;
        self.until(&format!("pod {name}"), || self.inside(name))
    }

    /// Deletes all pods, and waits until they are gone and their claims deallocated.
    pub fn delete_pods(&self) -> Result<()> {
        self.runtime.block_on(self.client.delete_collection(PODS, DEFAULT, "", &DeleteParams::default()))?;
        self.until("the end of all pods", || {
            let claims = self.list(CLAIMS)?.into_iter().filter(|claim| claim["status"]["allocation"].is_object());
            let left: Vec<_> = self.list(PODS)?.into_iter().chain(claims).collect();
            ensure!(left.is_empty(), "left: {}", Value::from(left));
            Ok(())
        })
    }

    /// Waits for an Event on an object, with a message that has all of these words.
    pub fn expect_event(&self, object: &str, reason: &str, words: &[&str]) -> Result<()> {
        self.until(&format!("the event {reason} on {object} about {words:?}"), || {
            let is_it = |event: &Value| {
                let has = |word: &&str| event["message"].as_str().is_some_and(|message| message.contains(word));
                event["involvedObject"]["name"] == object && event["reason"] == reason && words.iter().all(has)
            };
            ensure!(self.list(EVENTS)?.iter().any(is_it), "there is none");
            Ok(())
        })
    }

    /// Prints the state of the cluster after a failure.
    fn explain(&self) {
        let pods = ["get pods,resourceclaims -o wide", "get events"].map(|words| self.context.kubectl(words));
        let logs = ["device-manager", "kubelet"].map(|name| self.context.cortenctl(&["logs", name, "--tail=40"]));
        for text in pods.into_iter().chain([self.context.cortenctl(&["get", "devices"])]).chain(logs) {
            println!("---\n{}", text.unwrap_or_else(|error| format!("{error:#}")));
        }
    }
}
