//! `cortenctl get devices` lists the PCI and USB devices of machines, with their health, the class under which pods can
//! request them, and their users. `describe device` shares the functions that fetch the devices.

use anyhow::Context as _;
use clap::builder::PossibleValuesParser;
use device_api::{DeviceStatus, Kind};
use machine_api::v1::DevicesRequest;
use serde_json::{Value, json};

use crate::connect::Client;
use crate::machines::{Machines, Results};
use crate::output::{self, Output};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Devices {
    /// Include bridges, and devices of the kind `other` that are in no device class
    #[arg(short, long)]
    all: bool,
    /// List only devices of these kinds, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(KINDS.map(Kind::as_str)))]
    kind: Vec<String>,
    #[command(flatten)]
    output: Output,
}

const KINDS: [Kind; 9] = {
    use Kind::{Accelerator, Bridge, Fpga, Gpu, Network, Nvme, Other, Storage, Usb};
    [Gpu, Network, Nvme, Storage, Fpga, Accelerator, Usb, Bridge, Other]
};
const HEADING: &[&str] = &["NAME", "KIND", "PRODUCT", "DRIVER", "NUMA", "CLASS", "HEALTH", "USED BY"];

pub(crate) async fn run(args: Devices, global: &Global) -> anyhow::Result<()> {
    let results = of_machines(global, |mut devices, _| {
        devices.retain(|status| args.shows(status));
        Ok(devices)
    });
    let (found, outcome) = results.await?.split();
    if found.is_empty() {
        return outcome;
    }
    let table = || {
        let rows = with_node_names(&found).map(|(node, status)| listing::of_node(node, row(status)));
        output::render(&listing::with_node(HEADING), &rows.collect::<Vec<_>>())
    };
    output::print_objects(args.output, &objects(&found), table)?;
    outcome
}

impl Devices {
    fn shows(&self, status: &DeviceStatus) -> bool {
        let kind = status.device.kind;
        if !self.kind.is_empty() {
            return self.kind.iter().any(|wanted| wanted == kind.as_str());
        }
        // A device is withheld if a class selects it, but it is not offered to pods.
        let concerns_pods =
            status.device_class.is_some() || status.withheld.is_some() || !status.allocations.is_empty();
        self.all || concerns_pods || !matches!(kind, Kind::Bridge | Kind::Other)
    }
}

/// Fetches the devices of all target machines, and passes each list through `choose`. The second argument of `choose`
/// is true if the list comes from the service device-manager. If it is false, the list has no classes or allocations.
pub(super) async fn of_machines(
    global: &Global,
    choose: impl Fn(Vec<DeviceStatus>, bool) -> anyhow::Result<Vec<DeviceStatus>>,
) -> anyhow::Result<Results<Vec<DeviceStatus>>> {
    let ask = async |node: &str, client: Client| {
        let (devices, unmanaged) = fetch(client).await?;
        if !unmanaged.is_empty() {
            eprintln!(
                "cortenctl: {node}: cannot show device classes or allocations: {}",
                output::printable(&unmanaged)
            );
        }
        choose(devices, unmanaged.is_empty())
    };
    Ok(Machines::find(global).await?.run_concurrently(ask).await)
}

/// Returns a machine's devices and a message. The message is empty if the list comes from device-manager. If the
/// machine has had to answer without that service, the message says why.
pub(super) async fn fetch(mut client: Client) -> anyhow::Result<(Vec<DeviceStatus>, String)> {
    let response = client.devices(DevicesRequest {}).await?.into_inner();
    Ok((serde_json::from_slice(&response.devices).context("cannot parse the list of devices")?, response.unmanaged))
}

/// Pairs each device with the name of its machine.
pub(super) fn with_node_names(found: &[(String, Vec<DeviceStatus>)]) -> impl Iterator<Item = (&str, &DeviceStatus)> {
    found.iter().flat_map(|(node, devices)| devices.iter().map(move |status| (node.as_str(), status)))
}

/// Returns a JSON array with all fields of each device and the name of its machine, for machine-readable output.
pub(super) fn objects(found: &[(String, Vec<DeviceStatus>)]) -> Value {
    let object = |(node, status): (&str, &DeviceStatus)| {
        let mut object = json!(status);
        object["node"] = node.into();
        object
    };
    with_node_names(found).map(object).collect()
}

fn row(status: &DeviceStatus) -> Vec<String> {
    let device = &status.device;
    let product = match device.product_name.as_str() {
        "" => format!("{:04x}:{:04x}", device.vendor, device.product),
        name => name.to_owned(),
    };
    let class = match (&status.withheld, &status.device_class) {
        (Some(_), _) => "(withheld)".to_owned(),
        (None, class) => class.clone().unwrap_or_default(),
    };
    let mut users = Vec::new();
    if device.used_by_machine.is_some() {
        users.push("the machine".to_owned());
    }
    users.extend(status.allocations.iter().map(ToString::to_string));
    vec![
        device.name.clone(),
        device.kind.as_str().to_owned(),
        product,
        device.driver.clone().unwrap_or_default(),
        device.numa_node.map(|node| node.to_string()).unwrap_or_default(),
        class,
        health(status).to_owned(),
        users.join(", "),
    ]
}

pub(super) fn health(status: &DeviceStatus) -> &str {
    status.device.problem.as_ref().map_or("healthy", |problem| &problem.reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(fields: Value) -> DeviceStatus {
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn a_row_tells_class_health_and_users() {
        let pod = json!({"owner": "kubelet", "pods": ["ml/a"]});
        let claim = json!({"owner": {"claim": {"namespace": "ml", "name": "b", "uid": "1"}}, "pods": []});
        for (fields, expected) in [
            (
                json!({"productName": "L4", "driver": "nvidia", "numaNode": 0, "deviceClass": "a",
                    "allocations": [pod, claim]}),
                "L4|nvidia|0|a|healthy|pod ml/a, ResourceClaim ml/b",
            ),
            (json!({"vendor": 0x10de, "problem": {"reason": "no driver", "remedy": ""}}), "10de:0000||||no driver|"),
            (json!({"withheld": "in use", "usedByMachine": "eth0"}), "0000:0000|||(withheld)|healthy|the machine"),
            // The field `unavailable` affects no column.
            (json!({"unavailable": "it is divided"}), "0000:0000||||healthy|"),
        ] {
            // Compare the columns PRODUCT, DRIVER, NUMA, CLASS, HEALTH and USED BY.
            assert_eq!(row(&status(fields))[2..].join("|"), expected);
        }
    }

    #[test]
    fn bridges_and_other_devices_are_hidden_unless_requested_or_offered() {
        // Each row has a device, the values of `--all` and `--kind`, and whether the device is listed.
        for (fields, all, kind, is_shown) in [
            (json!({"kind": "gpu"}), false, None, true),
            (json!({"kind": "gpu"}), true, Some("usb"), false),
            (json!({"kind": "bridge"}), false, None, false),
            (json!({"kind": "bridge"}), true, None, true),
            (json!({"kind": "other"}), false, Some("other"), true),
            (json!({"kind": "other", "deviceClass": "vfio"}), false, None, true),
        ] {
            let args = Devices { all, kind: kind.into_iter().map(str::to_owned).collect(), output: Output::default() };
            assert_eq!(args.shows(&status(fields.clone())), is_shown, "{fields} {args:?}");
        }
    }
}
