//! The kind MachinePool, which applies policies for installation, repair and autoscaling to a group of Machines.

use api_types::{Condition, CustomResource, IntOrString, LabelSelector, ObjectMeta, PrinterColumn, impl_object};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::{MACHINE_POOLS, RawObject, decode_part};

/// Matches a positive duration such as `90s` or `1h30m`.
const DURATION_PATTERN: &str = "^[1-9][0-9]{0,3}[hms]([0-9]{1,2}[ms]){0,2}$";

/// A MachinePool is a group of Machines that share policies for installation, automatic remediation (repair) and
/// autoscaling.
#[derive(Clone, Debug, Default, PartialEq, JsonSchema)]
pub struct MachinePool {
    pub metadata: ObjectMeta,
    /// Selects the Machines of the pool, and sets their policies.
    pub spec: MachinePoolSpec,
    /// The number of Machines in the pool, how many are unhealthy, and whether they can be repaired.
    #[serde(default)]
    pub status: MachinePoolStatus,
    /// Set if the spec has a value that this release does not understand. The spec then has nothing but its selector,
    /// and the selected Machines must be neither repaired nor installed. A selector that cannot be decoded selects all
    /// Machines.
    #[schemars(skip)]
    pub decode_error: Option<String>,
}

impl_object!(MachinePool, MACHINE_POOLS);

impl CustomResource for MachinePool {
    const PRINTER_COLUMNS: &[PrinterColumn] = &[
        PrinterColumn::integer("Machines", ".status.machines"),
        PrinterColumn::integer("Unhealthy", ".status.unhealthy"),
        PrinterColumn::string("Repair", r#".status.conditions[?(@.type=="RepairAllowed")].reason"#),
        PrinterColumn::string("Sleep After", ".spec.sleepAfter"),
        PrinterColumn::AGE,
    ];
}

impl<'de> Deserialize<'de> for MachinePool {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let RawObject { metadata, spec, status } = RawObject::deserialize(deserializer)?;
        // The status holds only counts, which the controller computes again.
        let status = decode_part(&status).unwrap_or_default();
        match MachinePoolSpec::deserialize(&spec) {
            Ok(spec) => Ok(MachinePool { metadata, spec, status, decode_error: None }),
            Err(error) => {
                let selector = decode_part(&spec["selector"]).unwrap_or_default();
                let spec = MachinePoolSpec { selector, ..MachinePoolSpec::default() };
                Ok(MachinePool { metadata, spec, status, decode_error: Some(format!("spec: {error}")) })
            }
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [
    {
        "rule": "has(self.sleepAfter) || !(has(self.minOn) || has(self.maxOn))",
        "message": "minOn and maxOn need sleepAfter",
    },
    {
        "rule": "!has(self.minOn) || !has(self.maxOn) || self.minOn <= self.maxOn",
        "message": "minOn must not exceed maxOn",
    },
]))]
pub struct MachinePoolSpec {
    /// Selects Machines by their own labels, not by the labels of their Nodes. An empty selector selects all Machines.
    pub selector: LabelSelector,
    /// A patch for the initial machine configuration of each Machine in the pool. It can be a mapping, a list or a
    /// string.
    #[serde(default)]
    pub patch: Value,
    /// Configures how the pool's servers are installed after they have booted from the network.
    pub install: Option<InstallSpec>,
    /// Enables autoscaling. A worker node that has not been needed for this duration, such as 10m, is drained and
    /// powered off (scaled down) until pods need it again.
    #[schemars(regex(pattern = DURATION_PATTERN))]
    pub sleep_after: Option<String>,
    /// The minimum number of worker nodes that stay powered on, even if they have no pods. It requires sleepAfter.
    pub min_on: Option<usize>,
    /// The maximum number of powered-on worker nodes. At this number, the autoscaler stops powering on more for pending
    /// pods. It requires sleepAfter.
    pub max_on: Option<usize>,
    /// Enables automatic remediation and fencing. A server whose Node stays unready is powered off, and is powered on
    /// again after its pods have moved to other nodes.
    pub repair: Option<RepairSpec>,
}

#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
pub struct InstallSpec {
    /// Conditions that select the installation disk. Exactly one blank disk must meet them. In strings, * matches any
    /// text.
    pub disk: Option<InstallDisk>,
}

// Ignoring a condition that a later release has added could select the wrong disk, so unknown fields are an error.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("minProperties" = 1))]
pub struct InstallDisk {
    /// The size of the disk, such as 480GB, or a range such as ">= 100GB, < 2TB".
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// The serial number of the disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// The product name of the disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// The World Wide Identifier of the disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wwid: Option<String>,
    /// The type of the disk.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<DiskType>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DiskType {
    Nvme,
    Ssd,
    Hdd,
    Sd,
}

#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RepairSpec {
    /// How long a Node must be unready before it is repaired, such as 90s or 5m. It must be longer than a reboot takes.
    /// The default is 5m.
    #[schemars(regex(pattern = DURATION_PATTERN), extend("x-default" = (Self::default().after)))]
    pub after: String,
    /// No Machine is repaired while more than this many are unhealthy. The value is a number, or a percentage of the
    /// Machines that should be running, which is rounded up. The default is 25%.
    #[schemars(extend("pattern" = "^(100|[1-9]?[0-9])%$", "minimum" = 0))]
    #[schemars(extend("x-default" = (Self::default().max_unhealthy)))]
    pub max_unhealthy: IntOrString,
    /// How many times a failed repair is retried before the server is left powered off. The default is 2.
    #[schemars(range(max = 100), extend("x-default" = (Self::default().retries)))]
    pub retries: u32,
}

impl Default for RepairSpec {
    fn default() -> Self {
        RepairSpec { after: "5m".to_owned(), max_unhealthy: IntOrString::String("25%".to_owned()), retries: 2 }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(default)]
pub struct MachinePoolStatus {
    /// The number of Machines that the pool selects.
    pub machines: i64,
    /// The number of selected Machines whose Node is not Ready, not counting planned outages.
    pub unhealthy: i64,
    /// The condition RepairAllowed, which shows whether the pool's Machines can currently be repaired.
    pub conditions: Vec<Condition>,
}
