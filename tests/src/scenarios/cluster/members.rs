//! Three control planes and a worker: founding and joining, a power cut under load, removed and replaced members, and
//! recovery from a lost quorum; then a rotation. The first machine is the one that the cluster's endpoint names.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use qemu::{DriverName, Node, Size, bootstrap, up};
use serde_json::json;

use crate::context::{Context, TIMEOUT};
use crate::scenarios::config::apply::{contains, refused};
use crate::scenarios::pods::workload;
use crate::scenarios::security::peers::revocation::Keys;

/// Acknowledged writes before the power cut, and again after it.
const WRITES: usize = 10;

struct Trial<'a> {
    context: &'a Context,
    members: [&'a Node; 3],
    worker: &'a Node,
}

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2emembers", Size { control_planes: 3, workers: 1 }, |context| {
        let [a, b, c, worker] = &context.cluster.nodes[..] else { return Err(anyhow!("not four nodes")) };
        let trial = Trial { context, members: [a, b, c], worker };
        let start = Instant::now();
        let step = |text| up::progress(start, text);
        step("no machine founds a cluster by itself; of two bootstraps at most one succeeds, and the others join");
        trial.found()?;
        step("a Deployment runs");
        context.prepare()?;
        workload::bring_up(context)?;
        workload::reachable(context)?;
        step("the endpoint's machine loses its power under load");
        let written = trial.cut_under_load()?;
        step("the worker goes on, reboots, and joins anew");
        trial.without_the_endpoint()?;
        step("the member returns and catches up");
        trial.power_on(a)?;
        trial.all_healthy()?;
        trial.has_all(a, &written)?;
        step("the endpoint's machine is replaced");
        trial.replace()?;
        step("a removed member stays out, and a reset one leaves");
        trial.remove_and_reset()?;
        step("the quorum is lost and recovered");
        trial.recover(&written)?;
        step("the authorities are rotated, but not while a member is down");
        trial.rotate()
    })
}

impl Trial<'_> {
    fn found(&self) -> Result<()> {
        let Context { cluster, artifacts } = self.context;
        let [a, b, _] = self.members;
        self.context.driver().prepare(cluster, artifacts)?;
        cluster.nodes.iter().try_for_each(|node| self.power_on(node))?;
        self.members.iter().try_for_each(|node| self.console_says(node, bootstrap::WAITS))?;
        // Four emulated machines that start their services at once can be too busy for a TLS handshake.
        self.wait("a machine that says what it waits for", || {
            refused(self.context.cortenctl_on(b, &["store", "members"]), bootstrap::WAITS)?;
            contains(&self.health(b)?, bootstrap::WAITS)
        })?;
        refused(self.context.cortenctl(&["bootstrap"]), "takes one machine")?;
        let bootstrap = |node| self.context.cortenctl_on(node, &["bootstrap"]).is_ok();
        let (first, second) = std::thread::scope(|scope| {
            let second = scope.spawn(|| bootstrap(b));
            (bootstrap(a), second.join().is_ok_and(|is_founded| is_founded))
        });
        ensure!(!(first && second), "two machines have founded the cluster");
        if !second {
            self.wait("a bootstrap", || bootstrap::ensure(cluster, artifacts))?;
        }
        self.all_healthy()?;
        up::wait_until_ready(cluster, artifacts, Instant::now())?;
        refused(self.context.cortenctl_on(b, &["bootstrap"]), "already a member")?;
        self.health_says(a, "3 of 3 voters are healthy")?;
        self.api_servers_are(&self.members)
    }

    /// Returns the names of the ConfigMaps whose creation was acknowledged.
    fn cut_under_load(&self) -> Result<Vec<String>> {
        let [a, b, _] = self.members;
        self.context.use_api_server_of(b)?;
        let count = AtomicUsize::new(0);
        let stop = AtomicBool::new(false);
        let write = |name: &String| {
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
            let created = self.context.create_raw("/api/v1/namespaces/default/configmaps", &object.to_string());
            created.inspect(|_| _ = count.fetch_add(1, Ordering::Relaxed)).is_ok()
        };
        let more_writes = || {
            let wanted = count.load(Ordering::Relaxed) + WRITES;
            self.wait("acknowledged writes", || {
                ensure!(count.load(Ordering::Relaxed) >= wanted, "{count:?} of {wanted} so far");
                Ok(())
            })
        };
        std::thread::scope(|scope| {
            let names = (0_u32..).take_while(|_| !stop.load(Ordering::Relaxed)).map(|number| format!("load-{number}"));
            let writer = scope.spawn(|| names.filter(write).collect::<Vec<_>>());
            let outcome = more_writes().and_then(|()| self.power_off(a)).and_then(|()| more_writes());
            stop.store(true, Ordering::Relaxed);
            outcome.and(writer.join().map_err(|_| anyhow!("the writer panicked")))
        })
    }

    fn without_the_endpoint(&self) -> Result<()> {
        let [a, b, c] = self.members;
        self.worker_runs("after-cut")?;
        self.health_says(b, &format!("{} is down", a.name))?;
        self.refuses("would have no quorum", || self.context.cortenctl_on(b, &["reset"]))?;
        self.power_off(self.worker)?;
        self.power_on(self.worker)?;
        self.worker_runs("after-reboot")?;
        let old = self.uid(self.worker)?;
        self.reset(self.worker)?;
        self.has_new_node(self.worker, &old)?;
        let image = self.context.artifacts.image.test_web.display().to_string();
        self.context.cortenctl_on(self.worker, &["image", "import", &image])?;
        self.api_servers_are(&[b, c])
    }

    /// The new machine has the old one's name and address, so the endpoint leads it only to itself.
    fn replace(&self) -> Result<()> {
        let [a, b, _] = self.members;
        let cluster = &self.context.cluster;
        self.context.use_api_server_of(b)?;
        let old = self.uid(a)?;
        let ids = self.all_healthy()?;
        self.power_off(a)?;
        match cluster.driver {
            DriverName::Qemu => fs::remove_file(cluster.disk_image(a, 0))?,
            DriverName::Namespace => fs::remove_dir_all(cluster.folder.join(format!("{}.var", a.name)))?,
        }
        self.power_on(a)?;
        self.console_says(a, "has this machine's address")?;
        self.refuses("the cluster already exists", || self.context.cortenctl_on(a, &["bootstrap"]))?;
        // By ID, since a repeated call by name could hit the successor.
        self.remove_member(b, &ids[&a.name])?;
        self.all_healthy()?;
        self.has_new_node(a, &old)
    }

    fn remove_and_reset(&self) -> Result<()> {
        let [a, b, c] = self.members;
        let keys =
            (self.context.cluster.driver == DriverName::Namespace).then(|| Keys::of(self.context, c)).transpose()?;
        self.power_off(c)?;
        self.remove_member(a, &c.name)?;
        self.power_on(c)?;
        self.console_says(c, "was removed from the store's members")?;
        refused(self.context.cortenctl_on(c, &["bootstrap"]), "was removed")?;
        keys.map_or(Ok(()), |keys| keys.expect_revoked(self.context))?;
        self.wait("two healthy voters", || {
            let voters = self.healthy(b)?;
            ensure!(voters.len() == 2, "they are {voters:?}");
            Ok(())
        })?;
        contains(&self.context.kubectl_fails(&format!("get node {}", c.name))?, "NotFound")?;
        self.reset_into_a_workers_name(c)?;
        let before = self.all_healthy()?;
        self.has_new_node(c, "")?;
        let old = self.uid(c)?;
        self.reset(c)?;
        ensure!(self.all_healthy()?[&c.name] != before[&c.name], "{} is still the same member", c.name);
        self.has_new_node(c, &old)
    }

    fn reset_into_a_workers_name(&self, node: &Node) -> Result<()> {
        let metadata = json!({"name": format!("machine-{}", node.name), "namespace": "kube-system"});
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata});
        self.context.apply(&lease.to_string())?;
        self.reset(node)?;
        self.console_says(node, "a worker has this machine's host name")?;
        self.context.kubectl(&format!("delete lease -n kube-system machine-{}", node.name)).map(drop)
    }

    fn rotate(&self) -> Result<()> {
        let [a, _, c] = self.members;
        let file = self.context.cluster.folder.join("new-secrets.yaml").display().to_string();
        let rotate = |timeout| self.context.cortenctl(&["rotate-ca", "--until=drop", "--secrets", &file, timeout]);
        self.context.cortenctl_on(c, &["services", "stop", "store"])?;
        self.health_says(a, &format!("{} is down", c.name))?;
        self.refuses(&format!("{} is down, and a rotation restarts", c.name), || rotate("--timeout=1s"))?;
        self.context.cortenctl_on(c, &["services", "start", "store"])?;
        if self.context.cluster.driver == DriverName::Qemu {
            // Its restarts take minutes there.
            return Ok(());
        }
        rotate("--timeout=60s")?;
        up::wait_until_ready(&self.context.cluster, &self.context.artifacts, Instant::now())?;
        self.all_healthy()?;
        self.worker_runs("after-rotation")
    }

    /// The two other members return together with their old data, and could form a quorum of their own.
    fn recover(&self, written: &[String]) -> Result<()> {
        let [a, b, c] = self.members;
        let file = |name| self.context.cluster.folder.join(name).display().to_string();
        let store = |verb, name| self.context.cortenctl_on(a, &["store", verb, &file(name)]);
        store("snapshot", "early.snapshot")?;
        self.refuses("would split the cluster", || store("restore", "early.snapshot"))?;
        self.power_off(b)?;
        self.power_off(c)?;
        // From now on the store has never had a quorum, and does not serve clients.
        self.context.cortenctl_on(a, &["services", "restart", "store"])?;
        self.health_says(a, "no quorum")?;
        self.wait("a snapshot without a quorum", || store("snapshot", "late.snapshot").map(drop))?;
        store("restore", "late.snapshot")?;
        self.has_all(a, written)?;
        let restored = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "restored"}});
        self.wait("a write", || self.context.apply(&restored.to_string()).map(drop))?;
        self.power_on(b)?;
        self.power_on(c)?;
        self.all_healthy()?;
        let all = [written, &["restored".to_owned()]].concat();
        self.has_all(b, &all)?;
        self.has_all(c, &all)?;
        self.worker_runs("after-restore")?;
        self.undo_restore(written)
    }

    /// The data from before the restore, which is that of one member of three, comes back on all of them.
    fn undo_restore(&self, written: &[String]) -> Result<()> {
        let [a, b, c] = self.members;
        let undo = || self.context.cortenctl_on(a, &["store", "undo-restore"]);
        self.refuses("would split the cluster", undo)?;
        self.context.cortenctl_on(b, &["services", "stop", "store"])?;
        self.context.cortenctl_on(c, &["services", "stop", "store"])?;
        self.wait("the restore to be undone", || undo().map(drop))?;
        self.all_healthy()?;
        self.has_all(c, written)?;
        self.wait("the later write to go", || {
            contains(&self.context.kubectl_fails("get configmap restored")?, "NotFound")
        })
    }

    fn wait(&self, description: &str, check: impl FnMut() -> Result<()>) -> Result<()> {
        let limit = if self.context.cluster.driver == DriverName::Qemu { 2 * TIMEOUT } else { Duration::from_secs(60) };
        self.context.within(limit, description, check).map(drop)
    }

    /// A call that has timed out may have removed the member all the same.
    fn remove_member(&self, via: &Node, member: &str) -> Result<()> {
        let mut has_failed = false;
        self.wait("the removal", || match self.context.cortenctl_on(via, &["store", "remove-member", member]) {
            Ok(_) => Ok(()),
            failure if has_failed => refused(failure, "the store has no member"),
            Err(error) => {
                has_failed = true;
                Err(error)
            }
        })
    }

    fn power_on(&self, node: &Node) -> Result<()> {
        self.context.driver().power_on(&self.context.cluster, node, &self.context.artifacts)
    }

    fn power_off(&self, node: &Node) -> Result<()> {
        self.context.driver().power_off(&self.context.cluster, node)
    }

    /// The machine comes back with its configuration and an empty disk.
    fn reset(&self, node: &Node) -> Result<()> {
        self.context.cortenctl_on(node, &["reset"])?;
        if self.context.cluster.driver == DriverName::Qemu {
            return Ok(());
        }
        self.wait("the machine to power off", || {
            ensure!(!self.context.driver().is_on(&self.context.cluster, node), "{} is on", node.name);
            Ok(())
        })?;
        self.power_on(node)
    }

    fn console_says(&self, node: &Node, text: &str) -> Result<()> {
        self.wait(&format!("{text:?} on the console of {}", node.name), || {
            ensure!(self.context.console_of(node).contains(text), "it is not there");
            Ok(())
        })
    }

    /// Repeats `call` while it fails for another reason, as it does on a busy host. It must never succeed.
    fn refuses(&self, reason: &str, call: impl Fn() -> Result<String>) -> Result<()> {
        let mut has_succeeded = false;
        self.wait(&format!("the refusal {reason:?}"), || {
            let outcome = call();
            has_succeeded = outcome.is_ok();
            if has_succeeded { Ok(()) } else { refused(outcome, reason) }
        })?;
        ensure!(!has_succeeded, "expected the refusal {reason:?}, but the call has succeeded");
        Ok(())
    }

    /// The checks give up after a few seconds, which emulated machines that share a host can exceed.
    fn health_says(&self, node: &Node, text: &str) -> Result<()> {
        self.wait(&format!("{text:?} in the health of {}", node.name), || contains(&self.health(node)?, text))
    }

    /// Returns the report, whatever its verdict.
    fn health(&self, node: &Node) -> Result<String> {
        let mut command = qemu::kubectl::cortenctl(&self.context.cluster, &self.context.artifacts.cortenctl());
        let output = command.args(["-n", &node.machine_endpoint(), "health"]).output()?;
        Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    /// Returns the IDs of the healthy voters by name, as this machine sees them.
    fn healthy(&self, node: &Node) -> Result<BTreeMap<String, String>> {
        let voter = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [id, name, "yes", "yes", ..] => Some((name.to_owned(), id.to_owned())),
            _ => None,
        };
        Ok(self.context.cortenctl_on(node, &["store", "members"])?.lines().filter_map(voter).collect())
    }

    /// Waits until all three machines agree on three healthy voters, and returns those.
    fn all_healthy(&self) -> Result<BTreeMap<String, String>> {
        let mut seen = Vec::new();
        self.wait("three healthy voters", || {
            seen = self.members.iter().map(|node| self.healthy(node)).collect::<Result<_>>()?;
            ensure!(seen.iter().all(|voters| voters.len() == 3 && *voters == seen[0]), "the machines see {seen:?}");
            Ok(())
        })?;
        seen.pop().context("no members")
    }

    fn api_servers_are(&self, nodes: &[&Node]) -> Result<()> {
        let wanted = nodes.iter().map(|node| node.address.to_string()).collect::<Vec<_>>().join(" ");
        self.wait("the endpoints of the Service kubernetes", || {
            let found =
                self.context.kubectl("get endpointslice kubernetes -o jsonpath={.endpoints[*].addresses[0]}")?;
            ensure!(found == wanted, "they are {found:?}, not {wanted:?}");
            Ok(())
        })
    }

    /// Checks that the API server of this machine has these ConfigMaps, and keeps using it.
    fn has_all(&self, node: &Node, names: &[String]) -> Result<()> {
        self.context.use_api_server_of(node)?;
        self.wait(&format!("all acknowledged writes on {}", node.name), || {
            let found =
                self.context.kubectl("get configmaps --request-timeout=5s -o jsonpath={.items[*].metadata.name}")?;
            let lost: Vec<_> = names.iter().filter(|name| found.split(' ').all(|other| other != *name)).collect();
            ensure!(lost.is_empty(), "lost: {lost:?}");
            Ok(())
        })
    }

    fn uid(&self, node: &Node) -> Result<String> {
        self.context.kubectl(&format!("get node {} --request-timeout=10s -o jsonpath={{.metadata.uid}}", node.name))
    }

    fn has_new_node(&self, node: &Node, old: &str) -> Result<()> {
        self.wait(&format!("a new Node {}", node.name), || {
            ensure!(self.uid(node)? != old, "it is the old one");
            self.context.kubectl(&format!("wait --for=condition=Ready node/{} --timeout=5s", node.name)).map(drop)
        })
    }

    /// Starts a pod on the worker, which needs a working watch and a status update.
    fn worker_runs(&self, name: &str) -> Result<()> {
        let container = json!({"name": "sleep", "image": "corten.local/test-web:v1", "args": ["sleep"]});
        let spec = json!({"nodeName": self.worker.name, "terminationGracePeriodSeconds": 1, "containers": [container]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string();
        self.wait(&format!("pod {name} on the worker"), || {
            self.context.apply(&pod)?;
            self.context.kubectl(&format!("wait --for=condition=Ready pod/{name} --timeout=5s")).map(drop)
        })
    }
}
