//! replicationcontroller-controller: runs the ReplicaSet controller on ReplicationControllers.

use crate::context::Context;
use crate::replicaset;
use crate::resource::REPLICATIONCONTROLLERS;

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_rc_syncs);
    replicaset::run_for(context, REPLICATIONCONTROLLERS, "replicationmanager", workers).await;
}
