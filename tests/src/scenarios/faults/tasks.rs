//! Has supervised tasks panic, and sees their services come back. The running services list the tasks themselves; see
//! `lib/os/daemon/src/task/registry.rs`.

use std::collections::BTreeSet;
use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use daemon::task::{EXIT_CODE, FAULT_FILE, LIST_PREFIX};
use init_api::{Reply, Request, State};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use node_services::SERVICES;
use qemu::drivers::namespace;
use qemu::up;
use serde_json::json;

use super::restarts;
use crate::context::Context;
use crate::scenarios::operations::health;
use crate::scenarios::pods::workload;
use crate::support::plugin;

/// Time for a new process to start a task again, which may take the expiry of its predecessor's Lease.
const TASK_TIMEOUT: Duration = Duration::from_secs(30);
const EXITING: &str = "; exiting";
const CLUSTER_DNS: &str = "10.96.0.10:53";

/// Ends one task of each service.
pub fn sample(context: &Context) -> Result<()> {
    on_node(context, |context, services| {
        for service in services {
            context.eventually(&format!("the end of a task of {}", service.name), || {
                let tasks = service.tasks()?;
                let task = tasks.iter().nth(tasks.len() / 2).context("it has no tasks")?;
                ensure!(service.end(task)?, "{task} has finished by itself");
                Ok(())
            })?;
            service.has_logged_a_backtrace()?;
        }
        health::expect(context, "services", "Warning", &format!("after exit code {EXIT_CODE}"))?;
        context.cortenctl(&["health", "--wait", "2m"])?;
        an_orderly_stop_is_no_failure(context, services)
    })
}

/// Ends every task of each service, beside pods that must survive it.
pub fn all(context: &Context) -> Result<()> {
    on_node(context, |context, services| {
        context.prepare()?;
        workload::bring_up(context)?;
        let before = restarts::identities(context)?;
        let tasks: Vec<_> = services.iter().map(Service::tasks).collect::<Result<_>>()?;
        for (service, tasks) in services.iter().zip(tasks) {
            service.end_all(tasks)?;
            context.cortenctl(&["health", "--wait", "2m"])?;
        }
        workload::comes_back(context)?;
        ensure!(before == restarts::identities(context)?, "containers did not survive");
        Ok(())
    })
}

/// Boots a node with every service. They are listed last to first, so that none waits for an earlier victim.
fn on_node(context: &Context, trial: impl FnOnce(&Context, &[Service<'_>]) -> Result<()>) -> Result<()> {
    context.on_cluster("e2etasks", 1.into(), |context| {
        // Or each of their tasks would take as long as a Lease.
        let alone = json!({"extraArgs": {"leader-elect": "false"}});
        let mut cluster = json!({"gateway": {"enabled": true}, "controllerManager": alone, "scheduler": alone});
        cluster["machines"] = json!({"enabled": true, "netboot": {"enabled": true}});
        let bgp = json!({"asn": 64512, "peers": [{"address": namespace::gateway(context.node()), "asn": 64500}]});
        context.patch_configs(&json!({"machine": {"network": {"bgp": bgp}}, "cluster": cluster}))?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        let init = plugin::init_process(context)?;
        let names = SERVICES.iter().rev().filter(|spec| spec.is_applet).map(|spec| spec.name);
        trial(context, &names.map(|name| Service { context, init: &init, name }).collect::<Vec<_>>())
    })
}

fn an_orderly_stop_is_no_failure(context: &Context, services: &[Service<'_>]) -> Result<()> {
    for service in services {
        service.ask_init(&Request::ServiceStop(service.name.to_owned()))?;
    }
    for service in services {
        context.eventually(&format!("the stop of {}", service.name), || {
            let status = service.status()?;
            ensure!(status.state == State::Stopped && !has_lost_a_task(&status), "{status:?}");
            Ok(())
        })?;
    }
    Ok(())
}

fn has_lost_a_task(status: &init_api::Service) -> bool {
    status.last_exit == format!("exit code {EXIT_CODE}")
}

/// A service of a node in namespaces, seen from this host.
pub(super) struct Service<'a> {
    pub context: &'a Context,
    /// The ID that the node's PID 1 has on this host.
    pub init: &'a str,
    pub name: &'static str,
}

impl Service<'_> {
    fn end_all(&self, mut tasks: BTreeSet<String>) -> Result<()> {
        let mut progress = Instant::now();
        while !tasks.is_empty() && progress.elapsed() < TASK_TIMEOUT {
            if let Some(task) = (&self.tasks()? & &tasks).first()
                && self.end(task)?
            {
                tasks.remove(task);
                // Cuts short the back-off, which would grow to half a minute.
                self.ask_init(&Request::ServiceStart(self.name.to_owned()))?;
                progress = Instant::now();
            }
        }
        if !tasks.is_empty() {
            println!("  {}: not ended, as they have not run again: {tasks:?}", self.name);
        }
        Ok(())
    }

    /// Lists the tasks, as soon as the service runs.
    pub fn tasks(&self) -> Result<BTreeSet<String>> {
        let earlier = self.last_logged(LIST_PREFIX);
        let mut tasks = BTreeSet::new();
        self.context.eventually(&format!("the tasks of {}", self.name), || {
            kill(self.process()?, Signal::SIGURG)?;
            let line = self.last_logged(LIST_PREFIX).filter(|line| Some(line) != earlier.as_ref());
            let (_, names) = line.as_ref().and_then(|line| line.split_once(LIST_PREFIX)).context("no new list")?;
            tasks = names.trim_end().split(", ").map(str::to_owned).collect();
            Ok(())
        })?;
        Ok(tasks)
    }

    /// Has a task panic, and waits until PID 1 has seen the exit. Returns false if the task has finished before.
    fn end(&self, task: &str) -> Result<bool> {
        let before = self.status()?;
        let earlier = self.last_logged(EXITING);
        let process = self.process()?;
        fs::write(self.on_node(FAULT_FILE), task)?;
        // An earlier signal that is answered late may have ended it already.
        let _ = kill(process, Signal::SIGURG);
        let exited = self.context.within(TASK_TIMEOUT, &format!("the exit of {} after {task:?}", self.name), || {
            self.wake_dns()?;
            let status = self.status()?;
            ensure!(status.state != before.state && has_lost_a_task(&status), "{status:?}");
            // The owner of a thread may notice its end first, and is then the one that is named.
            ensure!(self.last_logged(EXITING) != earlier, "its log names no task");
            Ok(())
        });
        fs::remove_file(self.on_node(FAULT_FILE))?;
        if exited.is_err() && self.status()? == before && !self.tasks()?.contains(task) {
            return Ok(false);
        }
        exited?;
        println!("  {}: ended {task}", self.name);
        Ok(true)
    }

    /// Reads the first backtrace as `docs/cluster/maintenance.md` says. Other tasks may panic in its wake.
    fn has_logged_a_backtrace(&self) -> Result<()> {
        let log = self.logs().rev().collect::<String>();
        let line = log.lines().find(|line| line.contains(linux::backtrace::PREFIX));
        let line = line.with_context(|| format!("{}: no backtrace", self.name))?;
        let (_, addresses) = line.rsplit_once(':').context("no addresses")?;
        let mut addr2line = Command::new("addr2line");
        addr2line.arg("-Cfipe").arg(self.context.artifacts.image.symbols().join("corten.debug"));
        let functions = qemu::kubectl::output(addr2line.args(addresses.split_whitespace()))?;
        ensure!(functions.contains("inject_fault"), "{line}\n{functions}");
        Ok(())
    }

    /// A thread meets its fault only when it has work. Those of the store always have some.
    fn wake_dns(&self) -> Result<()> {
        let node = namespace::node_namespace(&self.context.cluster, self.context.node());
        linux::netns::run_in(&node, || UdpSocket::bind("0.0.0.0:0")?.send_to(&[0], CLUSTER_DNS))??;
        Ok(())
    }

    pub fn process(&self) -> Result<Pid> {
        let is_it = |id: &&String| {
            let arguments = fs::read_to_string(format!("/proc/{id}/cmdline")).unwrap_or_default();
            arguments.split('\0').next().is_some_and(|program| Path::new(program).ends_with(self.name))
        };
        Ok(Pid::from_raw(plugin::children(self.init)?.iter().find(is_it).context("it has no process")?.parse()?))
    }

    /// Returns the last complete line that contains `text`.
    fn last_logged(&self, text: &str) -> Option<String> {
        self.logs().find_map(|log| {
            log.split_inclusive('\n').rfind(|line| line.ends_with('\n') && line.contains(text)).map(str::to_owned)
        })
    }

    /// Reads the files of the log, newest first.
    fn logs(&self) -> impl DoubleEndedIterator<Item = String> {
        ["log", "log.1"].into_iter().filter_map(move |extension| {
            fs::read_to_string(self.on_node(&format!("/var/log/services/{}.{extension}", self.name))).ok()
        })
    }

    /// Asks PID 1, since machined is a victim too.
    fn status(&self) -> Result<init_api::Service> {
        let Reply::Services(services) = self.ask_init(&Request::ServiceList)? else { bail!("no list of services") };
        services.into_iter().find(|service| service.name == self.name).context("the service is switched off")
    }

    fn ask_init(&self, request: &Request) -> Result<Reply> {
        Ok(init_api::call_at(&self.on_node(init_api::SOCKET), request)?)
    }

    fn on_node(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.init).into()
    }
}
