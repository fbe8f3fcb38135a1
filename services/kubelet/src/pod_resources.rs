//! Serves the podresources API v1 on a Unix socket: the devices, CPUs, memory and claims allocated to containers.
//!
//! Responses are computed from snapshots by the pure functions [`containers`] and [`devices`].

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use cri_api::pod_resources as api;
use cri_api::pod_resources::pod_resources_lister_server::{PodResourcesLister, PodResourcesListerServer};
use daemon::Shutdown;
use tokio::net::UnixListener;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::allocation::devices::pool::Pool;
use crate::allocation::memory::Block;
use crate::cpuset::CpuSet;
use crate::pod::Pod;
use crate::shared::Shared;
use crate::status::compute;

struct Service(Arc<Shared>);

/// Serves the API until shutdown.
pub async fn serve(shared: Arc<Shared>, shutdown: Shutdown) -> daemon::Outcome {
    let dir = shared.root.join("pod-resources");
    let listener = listen(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let routes = Routes::new(PodResourcesListerServer::new(Service(shared)));
    Ok(cri_api::serve_until(routes, listener, Box::pin(shutdown.wait())).await?)
}

fn listen(dir: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o750))?;
    let socket = dir.join("kubelet.sock");
    match fs::remove_file(&socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    UnixListener::bind(socket)
}

/// Converts NUMA node IDs, skipping negative (unknown) ones.
fn nodes<'a>(ids: impl IntoIterator<Item = &'a i64>) -> Option<api::TopologyInfo> {
    let nodes: Vec<api::NumaNode> = ids.into_iter().filter(|n| **n >= 0).map(|n| api::NumaNode { id: *n }).collect();
    (!nodes.is_empty()).then_some(api::TopologyInfo { nodes })
}

fn numbers(cpus: &CpuSet) -> Vec<i64> {
    cpus.0.iter().filter_map(|cpu| i64::try_from(*cpu).ok()).collect()
}

/// Looks up a container's exclusive CPUs, memory and dynamic resources by name.
type Exclusive<'a> = dyn Fn(&str) -> (CpuSet, Vec<Block>, Vec<api::DynamicResource>) + Sync + 'a;

fn memory(blocks: Vec<Block>) -> Vec<api::ContainerMemory> {
    let one = |block: Block| {
        let at: Vec<i64> = block.nodes.iter().filter_map(|n| i64::try_from(*n).ok()).collect();
        api::ContainerMemory { memory_type: block.kind, size: block.size, topology: nodes(&at) }
    };
    blocks.into_iter().map(one).collect()
}

/// Describes the pod's sidecars and main containers.
fn containers(pod: &Pod, pool: &Pool, exclusive: &Exclusive<'_>) -> Vec<api::ContainerResources> {
    let one = |name: &str| {
        let mut devices = Vec::new();
        for allocation in pool.allocations_of(&pod.metadata.uid, name) {
            for id in allocation.ids() {
                let at = allocation.devices.iter().filter(|(_, ids)| ids.contains(&id)).map(|(node, _)| node);
                let topology = nodes(at);
                devices.push(api::ContainerDevices {
                    resource_name: allocation.resource.clone(),
                    device_ids: vec![id],
                    topology,
                });
            }
        }
        let (cpus, blocks, dynamic_resources) = exclusive(name);
        let cpu_ids = numbers(&cpus);
        let memory = memory(blocks);
        api::ContainerResources { name: name.to_owned(), devices, cpu_ids, memory, dynamic_resources }
    };
    pod.long_running_containers().map(|c| one(&c.name)).collect()
}

fn describe(pod: &Pod, pool: &Pool, exclusive: &Exclusive<'_>) -> api::PodResources {
    api::PodResources {
        name: pod.metadata.name.clone(),
        namespace: pod.metadata.namespace.clone(),
        containers: containers(pod, pool, exclusive),
    }
}

/// Lists all healthy devices, allocated or not.
fn devices(pool: &Pool) -> Vec<api::ContainerDevices> {
    let all = pool.resources.iter().flat_map(|(name, r)| r.devices.iter().map(move |(id, d)| (name, id, d)));
    all.filter(|(_, _, d)| d.healthy)
        .map(|(name, id, d)| api::ContainerDevices {
            resource_name: name.clone(),
            device_ids: vec![id.clone()],
            topology: nodes(&d.nodes),
        })
        .collect()
}

impl Service {
    /// Lists the admitted pods, and those that hold devices from before a restart and are not admitted again yet.
    ///
    /// # Errors
    /// The holder of a device is still unknown. A caller would conclude from its absence that the device is free.
    fn active_pods(&self, pool: &Pool) -> Result<Vec<Arc<Pod>>, Status> {
        let is_complete = self.0.knows_all_pods();
        let mut pods = self.0.pod_allocations.pods();
        let mut holders: BTreeSet<String> = self.0.claims.uids();
        holders.extend(pool.allocations.iter().map(|allocation| allocation.uid.clone()));
        holders.retain(|uid| pods.iter().all(|pod| pod.metadata.uid != *uid));
        if !is_complete && !holders.is_empty() {
            return Err(Status::unavailable("the pods of this node are not known yet"));
        }
        let listed = self.0.pods.iter().filter(|pod| holders.contains(apimachinery::meta::uid(pod)));
        let unfinished = listed.filter(|pod| !compute::is_terminal(&pod["status"]));
        pods.extend(unfinished.filter_map(|pod| Pod::from_value(&pod).ok().map(Arc::new)));
        Ok(pods)
    }

    fn describe(&self, pod: &Pod, pool: &Pool) -> api::PodResources {
        let given = &self.0.allocation;
        let uid = &pod.metadata.uid;
        describe(pod, pool, &|name| {
            let claimed = self.0.claims.describe(pod, name);
            (given.cpus.exclusive(uid, name), given.memory.blocks(uid, name), claimed)
        })
    }
}

#[tonic::async_trait]
impl PodResourcesLister for Service {
    async fn list(
        &self,
        _: Request<api::ListPodResourcesRequest>,
    ) -> Result<Response<api::ListPodResourcesResponse>, Status> {
        let pool = self.0.allocation.devices.snapshot();
        let pod_resources = self.active_pods(&pool)?.iter().map(|pod| self.describe(pod, &pool)).collect();
        Ok(Response::new(api::ListPodResourcesResponse { pod_resources }))
    }

    async fn get_allocatable_resources(
        &self,
        _: Request<api::AllocatableResourcesRequest>,
    ) -> Result<Response<api::AllocatableResourcesResponse>, Status> {
        let devices = devices(&self.0.allocation.devices.snapshot());
        let cpu_ids = numbers(&self.0.allocation.cpus.allocatable());
        let memory = memory(self.0.allocation.memory.allocatable());
        Ok(Response::new(api::AllocatableResourcesResponse { devices, cpu_ids, memory }))
    }

    async fn get(
        &self,
        call: Request<api::GetPodResourcesRequest>,
    ) -> Result<Response<api::GetPodResourcesResponse>, Status> {
        let call = call.into_inner();
        let pool = self.0.allocation.devices.snapshot();
        let pods = self.active_pods(&pool)?;
        let found =
            pods.iter().find(|p| p.metadata.name == call.pod_name && p.metadata.namespace == call.pod_namespace);
        let Some(pod) = found else {
            let text = format!("pod {} in namespace {} not found", call.pod_name, call.pod_namespace);
            return Err(Status::unknown(text));
        };
        Ok(Response::new(api::GetPodResourcesResponse { pod_resources: Some(self.describe(pod, &pool)) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::allocation::devices::pool::{Device, DeviceAllocation, Resource};
    use serde_json::json;

    #[test]
    fn long_running_containers_are_listed_with_their_devices() {
        let spec = json!({
            "initContainers": [{"name": "once"}, {"name": "side", "restartPolicy": "Always"}],
            "containers": [{"name": "main"}],
        });
        let pod = Pod::from_value(&json!({"metadata": {"uid": "u", "name": "p", "namespace": "n"}, "spec": spec}));
        let allocations = DeviceAllocation {
            uid: "u".into(),
            container: "main".into(),
            resource: "e.com/x".into(),
            devices: [(0, vec!["a".to_owned()]), (1, vec!["a".to_owned()]), (-1, vec!["b".to_owned()])].into(),
            response: Vec::new(),
        };
        let block = Block { nodes: vec![0, 1], kind: "memory".into(), size: 5 };
        let given = |name: &str| match name {
            "main" => (CpuSet::parse("2-3").unwrap(), vec![block.clone()], Vec::new()),
            _ => (CpuSet::default(), Vec::new(), Vec::new()),
        };
        let described = describe(&pod.unwrap(), &Pool { allocations: vec![allocations], ..Pool::default() }, &given);
        assert_eq!((described.containers[0].cpu_ids.len(), &described.containers[1].cpu_ids), (0, &vec![2, 3]));
        let names: Vec<&str> = described.containers.iter().map(|c| c.name.as_str()).collect();
        assert_eq!((described.name.as_str(), names), ("p", vec!["side", "main"]));
        let memory = &described.containers[1].memory[0];
        assert_eq!((memory.memory_type.as_str(), memory.size), ("memory", 5));
        assert_eq!(memory.topology.as_ref().map(|t| t.nodes.len()), Some(2));
        let main = &described.containers[1].devices;
        let at: Vec<usize> = main.iter().map(|d| d.topology.as_ref().map_or(0, |t| t.nodes.len())).collect();
        assert_eq!(at, [2, 0]);
        assert_eq!(main[0].device_ids, ["a"]);
    }

    #[test]
    fn only_healthy_devices_are_allocatable() {
        let device = |healthy| Device { healthy, nodes: vec![0] };
        let both = [("a".to_owned(), device(true)), ("b".to_owned(), device(false))].into();
        let resource = Resource { devices: both, ..Resource::default() };
        let pool = Pool { resources: [("e.com/x".to_owned(), resource)].into(), ..Pool::default() };
        assert_eq!(devices(&pool).into_iter().map(|d| d.device_ids).collect::<Vec<_>>(), [["a"]]);
    }
}
