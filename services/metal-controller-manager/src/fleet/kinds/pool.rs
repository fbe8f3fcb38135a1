//! A MachinePool as the fleet controller caches it, with its selector compiled and its repair policy parsed.

use std::time::Duration;

use api_types::{IntOrString, ObjectMeta, impl_object};
use apimachinery::selector::LabelSelector;
use metal_api::{MACHINE_POOLS, Machine, MachinePool, MachinePoolStatus};
use serde::Deserialize;

use crate::fleet::reason::{Reason, reason};

#[derive(Clone, Debug, Deserialize)]
#[serde(from = "MachinePool")]
pub struct Pool {
    pub metadata: ObjectMeta,
    selector: LabelSelector,
    /// The repair policy, or the reason why the pool has none.
    pub repair: Result<RepairPolicy, Reason>,
    pub status: MachinePoolStatus,
}

impl_object!(Pool, MACHINE_POOLS);

/// The parsed form of [`metal_api::RepairSpec`], which describes the fields.
#[derive(Clone, Debug)]
pub struct RepairPolicy {
    pub after: Duration,
    pub max_unhealthy: IntOrString,
    pub retries: u32,
}

impl Pool {
    pub fn selects(&self, machine: &Machine) -> bool {
        self.selector.matches_by(|key| machine.metadata.label(key))
    }
}

impl From<MachinePool> for Pool {
    fn from(pool: MachinePool) -> Self {
        let (selector, repair) = match pool.spec.selector.compile() {
            Ok(selector) => (selector, repair_policy(&pool)),
            Err(error) => (LabelSelector::nothing(), Err(reason("Invalid", format!("spec.selector: {error}")))),
        };
        Pool { metadata: pool.metadata, selector, repair, status: pool.status }
    }
}

fn repair_policy(pool: &MachinePool) -> Result<RepairPolicy, Reason> {
    if let Some(error) = &pool.decode_error {
        return Err(reason("Invalid", error));
    }
    let Some(repair) = &pool.spec.repair else { return Err(reason("NoPolicy", "the pool has no spec.repair")) };
    let after = apimachinery::duration::parse(&repair.after)
        .map_err(|error| reason("Invalid", format!("spec.repair: {error}")))?;
    Ok(RepairPolicy { after, max_unhealthy: repair.max_unhealthy.clone(), retries: repair.retries })
}
