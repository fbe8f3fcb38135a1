//! Derives a worker's configuration from that of a control plane. Pure.

use machine_config::{DiskSelector, Document, Problems, Role, is_for_control_planes};
use serde_json::{Value, json};

use super::disk::Target;
use super::kinds::{Reason, reason};
use super::plan::MachineContext;

pub(super) const INVALID: &str = "InvalidConfig";
/// The fields of `machine` that hold no secret and do not depend on the hardware.
const INHERITED: [&str; 3] = ["acceptedCAs", "time", "upgrade"];

pub(super) struct WorkerConfig {
    document: Document,
    pub(super) selector: DiskSelector,
}

impl WorkerConfig {
    pub(super) fn new(control_plane: &Value, context: &MachineContext) -> Result<Self, Reason> {
        let name = &context.machine.name;
        if context.pools.len() > 1 {
            let mut names = Vec::from_iter(context.pools.iter().map(|pool| pool.name.as_str()));
            names.sort_unstable();
            return Err(reason("SeveralPools", format!("the pools {} all select it", names.join(", "))));
        }
        let mut document = Document::read("the control plane", &base(control_plane).to_string()).map_err(invalid)?;
        document = patch(document, "metadata.name", &json!({"machine": {"network": {"hostname": name}}}))?;
        for pool in &context.pools {
            if let Some(disk) = pool.spec["install"].get("disk") {
                let install = json!({"machine": {"install": {"diskSelector": disk}}});
                document = patch(document, &format!("spec.install.disk of the pool {}", pool.name), &install)?;
            }
            document = patch(document, &format!("spec.patch of the pool {}", pool.name), &pool.spec["patch"])?;
        }
        document = patch(document, "spec.patch", &context.machine.spec.patch)?;
        let config = document.check().map_err(invalid)?;
        let machine = config.machine;
        let faults = [
            (config.role != Role::Worker, "machine.type: only workers are provisioned"),
            (machine.network.hostname.as_ref() != Some(name), "machine.network.hostname: must be the Machine's name"),
            (machine.token.is_some(), "machine.token: each Machine gets its own"),
            (machine.install.as_ref().is_some_and(|it| it.wipe), "machine.install.wipe: only spec.erase erases"),
            (machine.volumes.iter().any(|it| it.wipe), "machine.volumes[].wipe: only spec.erase erases"),
        ];
        match faults.into_iter().find(|(applies, _)| *applies) {
            Some((_, fault)) => Err(reason(INVALID, fault)),
            None => Ok(Self { document, selector: machine.install.map(|it| it.disk).unwrap_or_default() }),
        }
    }

    /// Renders it for the chosen disk. Only a dry run comes before the installation, and so can have `wipe`.
    pub(super) fn text(self, target: &Target, token: Option<&str>) -> Result<String, Reason> {
        let install = match target {
            Target::Install { device, erases } => json!({"disk": device, "diskSelector": null, "wipe": erases}),
            Target::Installed { device: Some(device) } => json!({"disk": device, "diskSelector": null}),
            Target::Installed { device: None } => Value::Null,
        };
        let last = json!({"machine": {"install": install, "token": token}});
        Ok(patch(self.document, "provisioning", &last)?.text().to_owned())
    }
}

fn base(control_plane: &Value) -> Value {
    let own = &control_plane["machine"];
    let mut machine = json!({"type": "worker", "ca": {"crt": own["ca"]["crt"]}});
    for field in INHERITED.into_iter().filter(|field| !own[*field].is_null()) {
        machine[field] = own[field].clone();
    }
    let mut cluster = control_plane["cluster"].clone();
    prune("cluster", &mut cluster);
    json!({"version": control_plane["version"], "machine": machine, "cluster": cluster})
}

fn prune(path: &str, value: &mut Value) {
    let Some(fields) = value.as_object_mut() else { return };
    fields.retain(|name, field| {
        let path = format!("{path}.{name}");
        prune(&path, field);
        !is_for_control_planes(&path)
    });
}

fn patch(document: Document, name: &str, patch: &Value) -> Result<Document, Reason> {
    match patch {
        Value::Null => Ok(document),
        Value::String(text) => document.patch(name, text).map_err(invalid),
        tree => document.patch(name, &tree.to_string()).map_err(invalid),
    }
}

fn invalid(problems: Problems) -> Reason {
    reason(INVALID, problems.to_string().replace('\n', "; "))
}
