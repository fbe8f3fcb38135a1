//! One device plugin (v1beta1) for each extended resource. [`registration`] keeps it registered with the kubelet.

mod preferred;
mod registration;

use std::sync::Arc;

use cri_api::device_plugin as api;
use cri_api::device_plugin::device_plugin_server::DevicePlugin;
use device_api::Owner;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tracing::info;

use crate::ledger::Ledger;
use crate::view::{AllocationError, RequestKind, Unit, View};
use crate::{CALL_LOG, Context, cdi};
pub use registration::serve;

/// `PreStartContainer` lets the ledger see every start, also those that the kubelet serves from its checkpoint.
const OPTIONS: api::DevicePluginOptions =
    api::DevicePluginOptions { pre_start_required: true, get_preferred_allocation_available: true };

type ListSender = mpsc::Sender<Result<api::ListAndWatchResponse, Status>>;

/// Serves one resource for one registration.
struct Plugin {
    context: Arc<Context>,
    resource: String,
    /// Hands the kubelet's stream to the task that has registered.
    watcher: Mutex<Option<oneshot::Sender<ListSender>>>,
}

/// Lists the units of a resource. The API has no other way to say that one is taken than to call it unhealthy.
fn list(view: &View, resource: &str) -> Vec<api::Device> {
    let describe = |unit: Unit<'_>| {
        let is_own = unit.allocation.is_some_and(|allocation| allocation.owner == Owner::Kubelet);
        let is_usable = unit.device().problem.is_none() && (is_own || view.is_free(unit));
        let topology = |node| api::TopologyInfo { nodes: vec![api::NumaNode { id: i64::from(node) }] };
        api::Device {
            id: unit.name.to_owned(),
            health: if is_usable { "Healthy" } else { "Unhealthy" }.to_owned(),
            topology: unit.device().numa_node.map(topology),
        }
    };
    view.units().filter(|unit| unit.class.resource_name == resource).map(describe).collect()
}

/// Returns a ledger in which these units of a resource are allocated to the kubelet.
pub fn reserve(view: &View, resource: &str, units: &[String], kind: RequestKind) -> Result<Ledger, AllocationError> {
    // The kubelet tracks each resource separately, so it cannot notice a unit that has changed its class.
    match units.iter().filter_map(|name| view.unit(name)).find(|unit| unit.class.resource_name != resource) {
        Some(unit) => Err(AllocationError::OtherResource { unit: unit.name.to_owned(), resource: resource.to_owned() }),
        None => view.reserve(units, &Owner::Kubelet, kind),
    }
}

/// The variable is the one that applications know from the SR-IOV network device plugin.
fn container_response(view: &View, resource: &str, units: &[String]) -> api::ContainerAllocateResponse {
    let addresses: Vec<&str> = units.iter().filter_map(|name| Some(&*view.unit(name)?.device().address)).collect();
    api::ContainerAllocateResponse {
        envs: [(format!("PCIDEVICE_{}", cdi::variable(resource)), addresses.join(","))].into(),
        cdi_devices: units.iter().map(|unit| api::CdiDevice { name: cdi::qualified_name(unit) }).collect(),
        ..api::ContainerAllocateResponse::default()
    }
}

impl Plugin {
    fn log(&self, call: &str, units: &[String]) {
        info!(target: CALL_LOG, %call, units = %units.join(","), resource = %self.resource);
    }

    fn reserve(&self, units: &[String], kind: RequestKind) -> Result<(), Status> {
        let taken = self.context.manager.change_ledger(|view| reserve(view, &self.resource, units, kind));
        taken.map_err(|error| Status::failed_precondition(error.to_string()))
    }
}

#[tonic::async_trait]
impl DevicePlugin for Plugin {
    type ListAndWatchStream = ReceiverStream<Result<api::ListAndWatchResponse, Status>>;

    async fn get_device_plugin_options(
        &self,
        _: Request<api::Empty>,
    ) -> Result<Response<api::DevicePluginOptions>, Status> {
        self.log("GetDevicePluginOptions", &[]);
        Ok(Response::new(OPTIONS))
    }

    async fn list_and_watch(&self, _: Request<api::Empty>) -> Result<Response<Self::ListAndWatchStream>, Status> {
        self.log("ListAndWatch", &[]);
        let (sender, receiver) = mpsc::channel(1);
        match self.watcher.lock().take().map(|watcher| watcher.send(sender)) {
            Some(Ok(())) => Ok(Response::new(ReceiverStream::new(receiver))),
            _ => Err(Status::aborted("each registration has only one stream")),
        }
    }

    async fn get_preferred_allocation(
        &self,
        request: Request<api::PreferredAllocationRequest>,
    ) -> Result<Response<api::PreferredAllocationResponse>, Status> {
        let view = self.context.manager.view();
        let choose = |asked: api::ContainerPreferredAllocationRequest| {
            let size = usize::try_from(asked.allocation_size).unwrap_or_default();
            let units = preferred::choose(&view, &asked.available_device_i_ds, &asked.must_include_device_i_ds, size);
            self.log("GetPreferredAllocation", &units);
            api::ContainerPreferredAllocationResponse { device_i_ds: units }
        };
        let container_responses = request.into_inner().container_requests.into_iter().map(choose).collect();
        Ok(Response::new(api::PreferredAllocationResponse { container_responses }))
    }

    async fn allocate(
        &self,
        request: Request<api::AllocateRequest>,
    ) -> Result<Response<api::AllocateResponse>, Status> {
        let mut container_responses = Vec::new();
        for api::ContainerAllocateRequest { devices_ids: mut units } in request.into_inner().container_requests {
            units.sort();
            self.log("Allocate", &units);
            self.reserve(&units, RequestKind::Allocate)?;
            container_responses.push(container_response(&self.context.manager.view(), &self.resource, &units));
        }
        Ok(Response::new(api::AllocateResponse { container_responses }))
    }

    async fn pre_start_container(
        &self,
        request: Request<api::PreStartContainerRequest>,
    ) -> Result<Response<api::PreStartContainerResponse>, Status> {
        let mut units = request.into_inner().devices_ids;
        units.sort();
        self.log("PreStartContainer", &units);
        self.reserve(&units, RequestKind::Start)?;
        Ok(Response::new(api::PreStartContainerResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use device_api::Settings;

    use super::*;
    use crate::testing::{claim, function, gpu, unhealthy, view_of};

    #[test]
    fn units_that_the_kubelet_cannot_have_are_unhealthy() {
        let devices = [gpu(1), gpu(2), gpu(3), unhealthy(gpu(4)), function(5, 0)];
        let view = view_of(&Settings::default(), &devices, &[("gpu-2", Owner::Kubelet), ("gpu-3", claim("a"))]);
        let health: Vec<String> = list(&view, "amd.com/gpu").into_iter().map(|device| device.health).collect();
        assert_eq!(health, ["Healthy", "Healthy", "Unhealthy", "Unhealthy"]);
        let response = container_response(&view, "amd.com/gpu", &["gpu-1".into(), "gpu-2".into()]);
        assert_eq!(response.envs["PCIDEVICE_AMD_COM_GPU"], "0000:01:00.0,0000:02:00.0");
        assert_eq!(response.cdi_devices[1].name, "corten.dev/device=gpu-2");
    }
}
