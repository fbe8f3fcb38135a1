//! The resources of the API group `metal.corten.dev`: [`Machine`], a physical server, and [`MachinePool`], a group of
//! servers with common policies.
//!
//! This crate defines both kinds, and their CustomResourceDefinitions are derived from its types. The crate must never
//! perform I/O or decide what happens to a server. Start reading at [`Machine`].
//!
//! The doc comments of fields are the descriptions that users read in `kubectl explain`.

mod machine;
mod pool;
#[cfg(test)]
mod tests;

use api_types::{ObjectMeta, Resource};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use machine::autoscaler::{AutoscalerStatus, LastNode};
pub use machine::fleet::{Cause, FleetStatus, Hardware, Operation, OperationStep, PowerStatus};
pub use machine::provisioning::{Inventory, InventoryDisk, InventoryNic, ProvisioningStatus, ProvisioningStep};
pub use machine::spec::{BmcSpec, MachineSpec, PowerPolicy, SecretRef};
pub use machine::{Machine, MachineStatus};
pub use pool::{DiskType, InstallDisk, InstallSpec, MachinePool, MachinePoolSpec, MachinePoolStatus, RepairSpec};

pub const GROUP: &str = "metal.corten.dev";
// The last argument is `false` because neither kind is namespaced.
pub const MACHINES: Resource = Resource::new(GROUP, "v1", "machines", "Machine", false);
pub const MACHINE_POOLS: Resource = Resource::new(GROUP, "v1", "machinepools", "MachinePool", false);

/// An object whose spec and status have not been decoded yet.
///
/// Both kinds are first decoded into this type, and their spec and status are decoded separately. An object that a
/// later release has written thus stays in the caches of controllers, even if its spec or status cannot be decoded. If
/// decoding failed as a whole, the object would look deleted, and would no longer count towards safety limits such as
/// the quorum of the control plane.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RawObject {
    metadata: ObjectMeta,
    spec: Value,
    status: Value,
}

/// Decodes a part of an object. A part that is absent has its default value.
fn decode_part<T: DeserializeOwned + Default>(part: &Value) -> Result<T, serde_json::Error> {
    if part.is_null() { Ok(T::default()) } else { T::deserialize(part) }
}
