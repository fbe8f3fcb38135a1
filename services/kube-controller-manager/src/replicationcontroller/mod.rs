//! replicationcontroller-controller: runs the ReplicaSet controller on ReplicationControllers.

use crate::context::Context;
use crate::replicaset;
use crate::resource::REPLICATIONCONTROLLERS;

pub async fn run(context: Context) {
    replicaset::run_for(context, REPLICATIONCONTROLLERS).await;
}
