//! `cortenctl bootstrap` starts a new cluster on its first control-plane machine, which becomes the first member of the
//! store (Corten's etcd). It is needed once in the life of a cluster.

use machine_api::v1::BootstrapRequest;

use crate::Global;
use crate::machines::Machines;

pub(crate) async fn run(global: &Global) -> anyhow::Result<()> {
    Machines::of_control_plane(global)?.connect_single().await?.bootstrap(BootstrapRequest {}).await?;
    println!("the cluster is starting; other control-plane machines join it by themselves");
    Ok(())
}
