//! A machine of an earlier commit is upgraded to this one and rolled back. Each system reads what the other has
//! stored, and is managed by the other's `cortenctl`. Follows `--from`.

use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::kubectl::{cortenctl, output};
use qemu::{Cluster, DriverName, Size, down, setup, up};
use serde_json::json;

use super::earlier_build::EarlierBuild;
use super::images::Images;
use super::{CLUSTER, api_servers, hardware, has_slots, passes};
use crate::context::Context;
use crate::runner::options;
use crate::scenarios::pods::workload;

/// A commit of version 0.1.0.
pub(super) const FIRST_RELEASE: &str = "84ea09f7";

/// Sees a directory of DATA.
const KEEPER: &str = "
apiVersion: v1
kind: Pod
metadata: {name: keeper}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 0}
  containers:
  - name: keeper
    image: corten.local/test-web:v1
    args: [sleep]
    volumeMounts: [{name: data, mountPath: /data}]
  volumes:
  - {name: data, hostPath: {path: /var/lib/keeper, type: DirectoryOrCreate}}
";

/// Data that one system writes: a Secret, a file and a setting of the machine, all with this value.
struct Marker {
    name: &'static str,
    sysctl: &'static str,
    value: &'static str,
}

const OF_EARLIER: Marker = Marker { name: "earlier", sysctl: "vm.max_map_count", value: "300001" };
const OF_CURRENT: Marker = Marker { name: "current", sysctl: "fs.aio-max-nr", value: "300002" };

pub fn run(context: &Context) -> Result<()> {
    on_earlier_system(context, FIRST_RELEASE, 1, there_and_back)
}

/// Runs `trial` on machines that have the earlier system on their disks, and are still off. That system is
/// `default_commit`, unless `--from` names another.
pub(super) fn on_earlier_system(
    context: &Context,
    default_commit: &str,
    size: impl Into<Size>,
    trial: impl FnOnce(&Context, &EarlierBuild) -> Result<()>,
) -> Result<()> {
    let hardware = hardware();
    let earlier = EarlierBuild::obtain(options().from.as_deref().unwrap_or(default_commit), &hardware.board)?;
    let artifacts = context.artifacts.for_hardware(&hardware)?.with_raw_image(earlier.raw.clone())?;
    down::down(CLUSTER)?;
    let mut cluster = Cluster::create(CLUSTER, DriverName::Qemu, size)?;
    cluster.equip(&hardware)?;
    // A new configuration may have fields that the earlier system refuses.
    setup::write_configs(&cluster, &earlier.cortenctl)?;
    Context { cluster, artifacts }.run_and_remove(|machines| trial(machines, &earlier))
}

fn there_and_back(machine: &Context, earlier: &EarlierBuild) -> Result<()> {
    let earlier_cortenctl =
        |arguments: &[&str]| output(cortenctl(&machine.cluster, &earlier.cortenctl).args(arguments));
    up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
    machine.prepare()?;
    machine.eventually("the default service account", || machine.apply(KEEPER).map(drop))?;
    workload::bring_up(machine)?;
    let image = trusted_image(machine)?;
    OF_EARLIER.write(machine, |arguments| machine.cortenctl(arguments))?;
    let identities = identities(machine)?;
    let earlier_system = system(machine)?;

    println!("  upgrading from {earlier_system}");
    passes(machine, &["upgrade", "--image", &image, &api_servers(machine).concat()], "b")?;
    is_intact(machine, &identities, &[OF_EARLIER])?;
    machine.eventually("the new system in the Node's status", || {
        ensure!(system(machine)? != earlier_system, "the Node still reports {earlier_system}");
        Ok(())
    })?;
    let current_system = system(machine)?;
    earlier_cortenctl(&["health", "--wait", "2m"])?;
    OF_CURRENT.write(machine, earlier_cortenctl)?;

    println!("  rolling back from {current_system}");
    passes(machine, &["rollback"], "a")?;
    has_slots(machine, "corten-a.efi corten-b+0.efi")?;
    is_intact(machine, &identities, &[OF_EARLIER, OF_CURRENT])?;
    machine.eventually("the earlier system in the Node's status", || {
        ensure!(system(machine)? == earlier_system, "the Node does not report {earlier_system} again");
        Ok(())
    })?;
    workload::scaling(machine)
}

/// Returns the path of the current image, which the machine now trusts. A release brings its own key and manifest.
pub(super) fn trusted_image(machine: &Context) -> Result<String> {
    if let Some(release) = machine.artifacts.release() {
        machine.cortenctl(&["patch", "-p", &release.trust()?])?;
        return Ok(release.signed_file(&machine.node().hardware.board, image::assets::UKI)?.display().to_string());
    }
    let images = Images::new(machine)?;
    images.trust()?;
    images.sign("current", &std::fs::read(&machine.artifacts.uefi()?.media.uki)?)
}

fn is_intact(machine: &Context, before: &str, markers: &[Marker]) -> Result<()> {
    workload::comes_back(machine)?;
    machine.cortenctl(&["health", "--wait", "2m"])?;
    let now = identities(machine)?;
    ensure!(now == before, "identities have changed from {before} to {now}");
    machine.eventually("the stored data", || markers.iter().try_for_each(|marker| marker.check(machine))).map(drop)
}

fn identities(machine: &Context) -> Result<String> {
    let node =
        machine.kubectl("get nodes -o jsonpath={.items[0].metadata.uid},{.items[0].status.nodeInfo.machineID}")?;
    let objects = machine.kubectl("get deployment/web service/web pod/keeper -o jsonpath={.items[*].metadata.uid}")?;
    Ok(format!("{node} {objects}"))
}

fn system(machine: &Context) -> Result<String> {
    machine.kubectl("get nodes -o jsonpath={.items[0].status.nodeInfo.osImage}")
}

impl Marker {
    fn write(&self, machine: &Context, cortenctl: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
        let Self { name, sysctl, value } = *self;
        machine.kubectl("wait --for=condition=Ready pod/keeper --timeout=300s")?;
        machine.kubectl(&format!("create secret generic {name} --from-literal=value={value}"))?;
        machine.kubectl(&format!("exec keeper -- /test-web write /data/{name} {value}"))?;
        cortenctl(&["patch", "-p", &json!({"machine": {"sysctls": {sysctl: value}}}).to_string()]).map(drop)
    }

    fn check(&self, machine: &Context) -> Result<()> {
        let Self { name, sysctl, value } = *self;
        for command in [
            format!("get secret {name} -o go-template=") + "{{.data.value|base64decode}}",
            format!("exec keeper -- /test-web cat /data/{name}"),
            format!("exec keeper -- /test-web cat /proc/sys/{}", sysctl.replace('.', "/")),
        ] {
            let found = machine.kubectl(&command)?;
            ensure!(found.trim() == value, "{command} gives {found:?}, not {value}");
        }
        Ok(())
    }
}
