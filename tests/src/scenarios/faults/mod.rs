//! Recovery from killed processes, restarts, power cuts and system calls that hang.

pub mod blocked_calls;
pub mod busy_volume;
pub mod control_plane_faults;
pub mod kills;
pub mod network_volumes;
pub mod node_faults;
pub mod orderly;
pub mod power;
pub mod reboots;
pub mod restarts;
pub mod tasks;
pub mod watchdog;
