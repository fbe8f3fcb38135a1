//! SchedulingGates: rejects pods that have scheduling gates. The scheduling queue normally holds such pods back, so
//! they do not reach this plugin.

use crate::cache::Cache;
use crate::framework::{ClusterEvent, Cycle, Plugin};
use crate::pod::Pod;
use crate::status::Status;

pub struct SchedulingGates;

impl Plugin for SchedulingGates {
    fn name(&self) -> &'static str {
        "SchedulingGates"
    }

    fn pre_filter(&self, cycle: &Cycle<'_>) -> Result<(), Status> {
        let gates = cycle.pod.unassigned.as_ref().map_or(&[][..], |unassigned| &unassigned.scheduling_gates);
        if gates.is_empty() {
            return Ok(());
        }
        let gates: Vec<&str> = gates.iter().map(|gate| &**gate).collect();
        Err(Status::unresolvable(format!("waiting for scheduling gates: [{}]", gates.join(" "))))
    }

    /// No cluster event makes a gated pod schedulable. Only the removal of its gates does.
    fn queueing_hint(&self, _: &Pod, _: &ClusterEvent, _: &Cache) -> bool {
        false
    }
}
