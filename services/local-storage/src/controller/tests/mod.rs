//! Tests of the whole controller on a simulated cluster, in which caches lag, writes fail and the leader changes.
//!
//! [`world`] simulates the nodes, the volume binder and the kubelet, and checks after every write that no bound claim
//! has lost its data.

mod backups;
mod colocation;
mod installation;
mod nodes;
mod recovery;
mod scale;
mod schemas;
mod snapshots;
mod volumes;
mod world;
