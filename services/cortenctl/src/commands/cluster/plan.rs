//! Plans the commands of `cortenctl cluster`: from the state of each machine, decides which steps remain to make it
//! a Ready node. This module does no I/O.
//!
//! Bootstrapping starts the store (Corten's etcd) on one control plane. The other control planes join it automatically.
//! With a cluster file, [`super::converge`] adds the steps for machines that have joined already.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use machine_api::v1::ClusterMachine;
use serde_json::Value;

use super::target::{Role, Target};
use crate::commands::apply_config::consent::mentions_wipe;

/// The command that is being planned.
#[derive(Debug, Clone, Copy)]
pub(super) enum Goal<'a> {
    /// `endpoints` are the control planes that the cluster's cortenctl.yaml lists.
    Create {
        endpoints: &'a [String],
    },
    Add,
    /// `snapshot` is the file to which the snapshot of the store will be downloaded.
    Restore {
        snapshot: &'a Path,
    },
}

/// How far a machine has come. A machine without a configuration is in "maintenance mode".
#[derive(Debug, Clone)]
pub(super) enum State {
    /// In maintenance mode, booted from an ISO or the network.
    Uninstalled(InstallDisk),
    /// In maintenance mode, and ready for its configuration. `dry_run` is the machine's answer to a dry run.
    Unconfigured { dry_run: String },
    /// A worker with this cluster's configuration, but without certificates.
    Joining { reason: String },
    /// The machine has a certificate of this cluster.
    Member {
        role: Role,
        has_store: bool,
        /// The fields that the user's patches would change. They are ignored, because a member is not configured again.
        ignored: Vec<String>,
    },
    /// The machine's encrypted disk waits for a passphrase.
    Locked,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InstallDisk {
    /// The machine's description of the disk, with device, size, serial number and contents.
    pub(super) description: String,
    /// True if the disk holds Corten but no data, as after an interrupted installation. It can be erased without loss.
    pub(super) is_leftover: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Install(InstallDisk),
    Configure {
        notes: Vec<String>,
    },
    Bootstrap,
    /// Starts the store from the snapshot in this file.
    RestoreStore(PathBuf),
    /// Revokes the worker that has had this name, so that the machine can take over its Node.
    ReleaseName,
    AwaitReady {
        ignored: Vec<String>,
    },
    /// Waits until no health check fails.
    AwaitHealthy,
    /// Lifts a cordon that cortenctl has set. A cordon from anyone else stays.
    Uncordon,
    Reconfigure(Reconfiguration),
    Upgrade(Upgrade),
    /// Removes a machine that answers, and erases it.
    Reset,
    /// Removes a machine that does not answer.
    Revoke,
}

/// The replacement of a member's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Reconfiguration {
    /// The fields that change, without their values, and the machine's remarks.
    pub(super) notes: Vec<String>,
    pub(super) reboots: bool,
    /// Overrules the machine's checks, as `--force` does.
    pub(super) force: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Upgrade {
    pub(super) from: String,
    pub(super) to: String,
    /// `None` if the cluster file names no image, in which case the step can be shown but not performed.
    pub(super) image: Option<String>,
}

/// A sequence of stages. The steps within a stage run concurrently.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    pub(super) stages: Vec<Vec<(&'a Target, Step)>>,
}

pub(super) fn make<'a>(goal: Goal<'_>, machines: &[(&'a Target, State)]) -> anyhow::Result<Plan<'a>> {
    for (target, state) in machines {
        check(target, state)?;
    }
    let install = |(target, state): &(&'a Target, State)| match state {
        State::Uninstalled(disk) => Some((*target, Step::Install(disk.clone()))),
        _ => None,
    };
    let mut stages: Vec<Vec<_>> = vec![machines.iter().filter_map(install).collect()];
    // Workers come last, since their tokens are made by the running cluster.
    for role in [Role::ControlPlane, Role::Worker] {
        let group = || machines.iter().filter(|(target, _)| target.role == role);
        let mut configure_steps = Vec::new();
        for (target, state) in group() {
            if let Some(step) = configure(target, state) {
                configure_steps.push((*target, step));
            }
        }
        if role == Role::Worker && matches!(goal, Goal::Restore { .. }) {
            stages.push(configure_steps.iter().map(|(target, _)| (*target, Step::ReleaseName)).collect());
        }
        stages.push(configure_steps);
        if role == Role::ControlPlane
            && let Some(target) = machine_to_bootstrap(goal, machines)?
        {
            let step = match goal {
                Goal::Restore { snapshot } => Step::RestoreStore(snapshot.to_owned()),
                Goal::Create { .. } | Goal::Add => Step::Bootstrap,
            };
            stages.push(vec![(target, step)]);
        }
        stages.push(group().map(|(target, state)| (*target, await_ready(state))).collect());
    }
    stages.retain(|stage| !stage.is_empty());
    Ok(Plan { stages })
}

/// Fails if a machine is locked, or already has another role than the command line gives it.
fn check(target: &Target, state: &State) -> anyhow::Result<()> {
    let role = match state {
        State::Locked => bail!("{} has an encrypted disk that is locked: see cortenctl unlock", target.address),
        State::Joining { .. } => Role::Worker,
        State::Member { role, .. } => *role,
        State::Uninstalled(_) | State::Unconfigured { .. } => target.role,
    };
    ensure!(role == target.role, "{} is a {} already: reset it to change its role", target.address, role.name());
    Ok(())
}

fn configure(target: &Target, state: &State) -> Option<Step> {
    let mut notes = match state {
        State::Member { .. } | State::Locked => return None,
        State::Uninstalled(_) => Vec::new(),
        State::Unconfigured { dry_run } => vec![dry_run.clone()],
        // The note is printed below "configure as a worker", and continues that sentence.
        State::Joining { reason } => vec![format!("again and with a new token, since it has not joined: {reason}")],
    };
    if target.final_address != target.address {
        notes.push(format!("it moves to {}", target.final_address));
    }
    if mentions_wipe(target.config.text()) {
        notes.push("this erases the disks that have `wipe`".to_owned());
    }
    Some(Step::Configure { notes })
}

fn await_ready(state: &State) -> Step {
    let ignored = if let State::Member { ignored, .. } = state { ignored.clone() } else { Vec::new() };
    Step::AwaitReady { ignored }
}

/// Returns the machine to bootstrap, if no machine has a store yet. Fails if cortenctl.yaml lists a control plane that
/// is not among `machines`. That control plane may have been bootstrapped already, and a second bootstrap would create
/// two clusters with the same keys.
fn machine_to_bootstrap<'a>(goal: Goal<'_>, machines: &[(&'a Target, State)]) -> anyhow::Result<Option<&'a Target>> {
    let endpoints = match goal {
        Goal::Create { endpoints } => endpoints,
        // A restore has asked the former control planes already.
        Goal::Restore { .. } => &[],
        Goal::Add => return Ok(None),
    };
    if machines.iter().any(|(_, state)| matches!(state, State::Member { has_store: true, .. })) {
        return Ok(None);
    }
    let control_planes =
        || machines.iter().map(|(target, _)| *target).filter(|target| target.role == Role::ControlPlane);
    for endpoint in endpoints {
        ensure!(
            control_planes().flat_map(Target::addresses).any(|address| address == endpoint),
            "the cluster may be running on {endpoint}, which is an endpoint in cortenctl.yaml but is missing from \
             --control-plane: use `cluster add`, or correct the file or the flag"
        );
    }
    control_planes().next().context("a cluster needs --control-plane").map(Some)
}

/// Fails if a machine would get keys that differ from those in the `running` configuration of a control plane. That
/// happens if the local files are older than a CA rotation.
pub(super) fn check_keys(target: &Target, running: &Value) -> anyhow::Result<()> {
    let mut fields = vec!["machine.ca.crt", "cluster.ca.crt"];
    if target.role == Role::ControlPlane {
        fields.extend(["cluster.etcd.ca", "cluster.serviceAccount.key", "cluster.apiServer.encryptionConfiguration"]);
    }
    for field in fields {
        let pointer = format!("/{}", field.replace('.', "/"));
        ensure!(
            target.config.tree().pointer(&pointer) == running.pointer(&pointer),
            "{field} of a {} is out of date: take it from `cortenctl get config`",
            target.role.name()
        );
    }
    Ok(())
}

/// Fails if a new machine would take another machine's host name. Duplicate addresses are detected by the machine
/// itself.
pub(super) fn check_unique(target: &Target, known: &[ClusterMachine]) -> anyhow::Result<()> {
    let (current_address, _port) = machine_client::split(&target.address)?;
    let with_same_name = known.iter().filter(|machine| target.hostname.as_ref() == Some(&machine.name));
    for ClusterMachine { name, address, .. } in with_same_name {
        // If the Node also has one of this machine's addresses, there is no conflict: it is this machine's own Node,
        // left over from before a reset.
        ensure!(
            *address == current_address || target.static_addresses.contains(address),
            "{} would take the name of {name} at {address}: change its patch or, if that machine is gone, \
             remove its Node and any member that it has in the store",
            target.address
        );
    }
    Ok(())
}

impl Plan<'_> {
    pub(super) fn bootstraps(&self) -> bool {
        self.stages.iter().flatten().any(|(_, step)| *step == Step::Bootstrap)
    }

    pub(super) fn restores_store(&self) -> bool {
        self.stages.iter().flatten().any(|(_, step)| matches!(step, Step::RestoreStore(_)))
    }

    pub(super) fn installs(&self, target: &Target) -> bool {
        let mut steps = self.stages.iter().flatten();
        steps.any(|(other, step)| other.address == target.address && matches!(step, Step::Install(_)))
    }

    /// Describes each step for the user.
    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        self.stages.iter().flatten().map(|(target, step)| format!("{}: {}", target.address, step.describe(target)))
    }

    /// Describes the steps that bring the cluster closer to its file. There are none if it matches the file.
    pub(super) fn differences(&self) -> Vec<String> {
        let is_routine = |step: &Step| matches!(step, Step::AwaitReady { .. } | Step::AwaitHealthy | Step::Uncordon);
        let steps = self.stages.iter().flatten().filter(|(_, step)| !is_routine(step));
        steps
            .map(|(target, step)| format!("{} ({}): {}", target.name(), target.address, step.describe(target)))
            .collect()
    }
}

/// Returns true for a stage that upgrades machines. Such a stage has no other steps, and one image.
pub(super) fn is_upgrade(stage: &[(&Target, Step)]) -> bool {
    matches!(stage.first(), Some((_, Step::Upgrade(_))))
}

impl Step {
    fn describe(&self, target: &Target) -> String {
        match self {
            Self::Install(disk) => format!("erase {}, install and reboot", disk.description),
            Self::Configure { notes } => {
                let mut lines = vec![format!("configure as a {}", target.role.name())];
                lines.extend_from_slice(notes);
                lines.join("\n  ")
            }
            Self::Bootstrap => "bootstrap".to_owned(),
            Self::RestoreStore(_) => "start the store from the snapshot".to_owned(),
            Self::ReleaseName => format!(
                "take over the Node {}, and revoke the certificates of its previous machine",
                target.hostname.as_deref().unwrap_or_default()
            ),
            Self::AwaitReady { ignored } if ignored.is_empty() => "wait until its Node is Ready".to_owned(),
            Self::AwaitReady { ignored } => format!(
                "wait until its Node is Ready\n  it has joined already, so the patches do not change its {}: \
                     use `cortenctl patch`",
                ignored.join(", ")
            ),
            Self::AwaitHealthy => "wait until it is healthy".to_owned(),
            Self::Uncordon => "uncordon its Node, which an interrupted run left cordoned".to_owned(),
            Self::Reconfigure(change) => {
                let action = if change.reboots { "drain, reconfigure and reboot" } else { "reconfigure" };
                format!("{action}\n  {}", change.notes.join("\n  "))
            }
            Self::Upgrade(Upgrade { from, to, .. }) => format!("drain, and upgrade from {from} to {to}"),
            Self::Reset => "drain, remove from the cluster, and erase its data and configuration".to_owned(),
            Self::Revoke => "remove from the cluster without erasing it, since it does not answer".to_owned(),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use machine_config::Document;
    use serde_json::json;

    use super::*;

    pub(in crate::commands::cluster) fn target(address: &str, role: Role, config: &str) -> Target {
        Target {
            address: address.to_owned(),
            static_addresses: Vec::new(),
            final_address: address.to_owned(),
            hostname: None,
            role,
            config: Document::read("config", config).unwrap(),
            patched: Vec::new(),
        }
    }

    /// Plans for the control planes `a` and `b` and the worker `w`. `states` has one word for each machine, in this
    /// order, and a machine without a word is left out. The word `store` means a control plane that runs the store, and
    /// `waiting` means a configured control plane without a store. The result has a word for each stage: `apply:ab`
    /// means that `a` and `b` are configured.
    fn stages(goal: Goal<'_>, states: &str) -> anyhow::Result<String> {
        let state = |word: &str| match word {
            "blank" => State::Uninstalled(InstallDisk { description: String::new(), is_leftover: false }),
            "installed" => State::Unconfigured { dry_run: String::new() },
            "joining" => State::Joining { reason: String::new() },
            "worker" => State::Member { role: Role::Worker, has_store: false, ignored: Vec::new() },
            "locked" => State::Locked,
            _ => State::Member { role: Role::ControlPlane, has_store: word == "store", ignored: Vec::new() },
        };
        let roles = [("a", Role::ControlPlane), ("b", Role::ControlPlane), ("w", Role::Worker)];
        let targets = roles.map(|(address, role)| target(address, role, "{}"));
        let machines: Vec<_> = targets.iter().zip(states.split(' ').map(state)).collect();
        Ok(summary(&make(goal, &machines)?))
    }

    pub(in crate::commands::cluster) fn summary(plan: &Plan<'_>) -> String {
        let mut words = Vec::new();
        for stage in &plan.stages {
            let (_, first_step) = &stage[0];
            let verb = match first_step {
                Step::Install(_) => "install",
                Step::Configure { .. } => "apply",
                Step::Bootstrap => "bootstrap",
                Step::RestoreStore(_) => "restore",
                Step::ReleaseName => "release",
                Step::AwaitReady { .. } => "wait",
                Step::AwaitHealthy => "healthy",
                Step::Uncordon => "uncordon",
                Step::Reconfigure(_) => "change",
                Step::Upgrade(_) => "upgrade",
                Step::Reset => "reset",
                Step::Revoke => "revoke",
            };
            let addresses: String = stage.iter().map(|(target, _)| target.address.as_str()).collect();
            words.push(format!("{verb}:{addresses}"));
        }
        words.join(" ")
    }

    #[test]
    fn only_the_missing_steps_are_planned() {
        let create = Goal::Create { endpoints: &["a".to_owned(), "b".to_owned()] };
        let restore = Goal::Restore { snapshot: Path::new("file") };
        for (goal, states, expected) in [
            (restore, "blank installed blank", "install:aw apply:ab restore:a wait:ab release:w apply:w wait:w"),
            (restore, "store waiting joining", "wait:ab release:w apply:w wait:w"),
            // A worker that has survived keeps its certificates.
            (restore, "installed installed worker", "apply:ab restore:a wait:ab wait:w"),
            (create, "blank blank blank", "install:abw apply:ab bootstrap:a wait:ab apply:w wait:w"),
            (create, "installed blank", "install:b apply:ab bootstrap:a wait:ab"),
            (create, "waiting installed", "apply:b bootstrap:a wait:ab"),
            (create, "store waiting installed", "wait:ab apply:w wait:w"),
            (create, "store store joining", "wait:ab apply:w wait:w"),
            (create, "store store worker", "wait:ab wait:w"),
            (create, "installed store", "apply:a wait:ab"),
            (Goal::Add, "blank waiting installed", "install:a apply:a wait:ab apply:w wait:w"),
        ] {
            assert_eq!(stages(goal, states).unwrap(), expected, "{states}");
        }
        for (states, reason) in [
            ("blank", "may be running on b"),
            ("store locked", "b has an encrypted disk"),
            ("store joining", "b is a worker already"),
            ("store store store", "w is a control plane already"),
        ] {
            assert!(stages(create, states).unwrap_err().to_string().contains(reason), "{states}");
        }
    }

    #[test]
    fn a_configuration_that_erases_disks_says_so() {
        let worker = target("w", Role::Worker, "machine: {volumes: [{wipe: true}]}");
        let plan = make(Goal::Add, &[(&worker, State::Unconfigured { dry_run: String::new() })]).unwrap();
        assert!(plan.lines().any(|line| line.contains("erases the disks")));
    }

    #[test]
    fn keys_from_before_a_rotation_are_refused() {
        let running = json!({"cluster": {"ca": {"crt": "new"}, "serviceAccount": {"key": "new"}}});
        for (role, config, is_ok) in [
            (Role::Worker, "cluster: {ca: {crt: new}}", true),
            (Role::Worker, "cluster: {ca: {crt: old}}", false),
            (Role::ControlPlane, "cluster: {ca: {crt: new}, serviceAccount: {key: old}}", false),
        ] {
            assert_eq!(check_keys(&target("m", role, config), &running).is_ok(), is_ok, "{config}");
        }
    }
}
