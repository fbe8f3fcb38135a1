//! The DRA driver (v1, KEP-4381): prepares the claims that the scheduler has allocated from the node's [`slices`].

mod health;
mod publisher;
mod slices;

use std::collections::HashMap;
use std::sync::Arc;

use client::Resource;
use cri_api::dra as api;
use cri_api::dra::dra_plugin_server::{DraPlugin, DraPluginServer};
use cri_api::dra_health::dra_resource_health_server::{DraResourceHealthServer, SERVICE_NAME as HEALTH_SERVICE};
use cri_api::registration::registration_server::{Registration, RegistrationServer};
use cri_api::registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use daemon::{Failure, Outcome};
use device_api::{DRIVER, Owner};
use serde_json::Value;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use crate::view::{AllocationError, RequestKind};
use crate::{CALL_LOG, Context, cdi, classes, files, manager};
pub use publisher::withdraw;

const CLAIMS: Resource = Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);

/// Registers the driver and publishes the slices. A restarted kubelet finds the sockets by itself.
pub async fn serve(context: Arc<Context>) -> Outcome {
    let root = &context.flags.kubelet_root_dir;
    let endpoint = root.join("plugins").join(DRIVER).join("dra.sock");
    let registry = root.join("plugins_registry").join(format!("{DRIVER}-reg.sock"));
    let driver = DraPluginServer::new(Driver(Arc::clone(&context)));
    let health = DraResourceHealthServer::new(health::Health(Arc::clone(&context)));
    let driver = cri_api::serve(Routes::new(driver).add_service(health), files::listen(&endpoint)?);
    let registrar = RegistrationServer::new(Registrar { endpoint: endpoint.display().to_string() });
    let registrar = cri_api::serve(Routes::new(registrar), files::listen(&registry)?);
    tokio::select! {
        ended = driver => Ok(ended?),
        ended = registrar => Ok(ended?),
        () = publisher::publish(&context) => Ok(()),
    }
}

struct Registrar {
    endpoint: String,
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        info!(target: CALL_LOG, call = %"GetInfo");
        Ok(Response::new(PluginInfo {
            r#type: "DRAPlugin".to_owned(),
            name: DRIVER.to_owned(),
            endpoint: self.endpoint.clone(),
            supported_versions: vec!["v1.DRAPlugin".to_owned(), HEALTH_SERVICE.to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        info!(target: CALL_LOG, call = %"NotifyRegistrationStatus");
        if let RegistrationStatus { plugin_registered: false, error } = request.into_inner() {
            warn!(error, "the kubelet has refused the DRA driver");
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

/// A device of this driver in a claim's allocation.
#[derive(Debug, PartialEq, Eq)]
struct Allocated {
    unit: String,
    /// Without the name of a subrequest, since containers refer to the main one.
    request: String,
    /// Administrative access is for monitoring, and does not allocate the device.
    is_admin: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ClaimError {
    #[error("the ResourceClaim has been replaced by another with the same name")]
    Replaced,
    #[error("the ResourceClaim has no device of this driver")]
    NotAllocated,
    #[error("the ResourceClaim has a device of pool {0}, which is not this node's")]
    OtherPool(String),
    #[error("{prefix}: {0}", prefix = cri_api::ALLOCATION_LOST)]
    Lost(AllocationError),
}

/// Marks an error as permanent if the unit is bound to a pod as an extended resource, since that pod may run for ever.
///
/// A conflict with another claim ends when that is unprepared, or the scheduler would not have allocated this one. An
/// unbound allocation may expire soon; if it becomes bound instead, the kubelet's next attempt fails permanently.
fn mark_lost(error: manager::Error) -> Failure {
    match error {
        manager::Error::Refused(
            refusal
            @ (AllocationError::InUse { is_bound: true, .. } | AllocationError::Overlaps { is_bound: true, .. }),
        ) => ClaimError::Lost(refusal).into(),
        other => other.into(),
    }
}

fn allocated(claim: &Value, uid: &str, pool: &str) -> Result<Vec<Allocated>, ClaimError> {
    if claim["metadata"]["uid"] != uid {
        return Err(ClaimError::Replaced);
    }
    let read = |result: &Value| {
        let text = |field: &str| result[field].as_str().unwrap_or_default();
        if text("pool") != pool {
            return Err(ClaimError::OtherPool(text("pool").to_owned()));
        }
        let request = text("request").split('/').next().unwrap_or_default().to_owned();
        Ok(Allocated { unit: text("device").to_owned(), request, is_admin: result["adminAccess"] == true })
    };
    let results = claim["status"]["allocation"]["devices"]["results"].as_array().into_iter().flatten();
    let own: Vec<_> = results.filter(|result| result["driver"] == DRIVER).map(read).collect::<Result<_, _>>()?;
    if own.is_empty() { Err(ClaimError::NotAllocated) } else { Ok(own) }
}

struct Driver(Arc<Context>);

impl Driver {
    async fn prepare(&self, api::Claim { namespace, uid, name }: api::Claim) -> Result<Vec<api::Device>, Failure> {
        let Context { client, flags, manager, .. } = &*self.0;
        let devices = allocated(&client.get(CLAIMS, Some(&namespace), &name).await?, &uid, &flags.node_name)?;
        let units: Vec<String> = devices.iter().filter(|d| !d.is_admin).map(|d| d.unit.clone()).collect();
        info!(target: CALL_LOG, call = %"NodePrepareResources", units = %units.join(","));
        let owner = Owner::Claim { namespace, name, uid };
        manager.change_ledger(|view| view.reserve(&units, &owner, RequestKind::Start)).map_err(mark_lost)?;
        // A card can be in only one pod, so administrative access does not include it.
        let view = manager.view();
        let is_card = |unit: &str| view.unit(unit).is_some_and(|unit| classes::is_card(unit.device()));
        let devices = devices.into_iter().filter(|device| !device.is_admin || !is_card(&device.unit));
        let describe = |device: Allocated| api::Device {
            request_names: vec![device.request],
            pool_name: flags.node_name.clone(),
            cdi_device_ids: vec![cdi::qualified_name(&device.unit)],
            device_name: device.unit,
            share_id: None,
        };
        Ok(devices.map(describe).collect())
    }

    fn unprepare(&self, uid: &str) -> Result<(), manager::Error> {
        self.0.manager.change_ledger(|view| {
            let mut ledger = view.ledger.clone();
            ledger.release_claim(uid);
            let released: Vec<&str> =
                view.ledger.iter().map(|(unit, _)| unit).filter(|u| ledger.get(u).is_none()).collect();
            info!(target: CALL_LOG, call = %"NodeUnprepareResources", units = %released.join(","));
            Ok(ledger)
        })
    }
}

#[tonic::async_trait]
impl DraPlugin for Driver {
    async fn node_prepare_resources(
        &self,
        request: Request<api::NodePrepareResourcesRequest>,
    ) -> Result<Response<api::NodePrepareResourcesResponse>, Status> {
        let mut claims = HashMap::new();
        for claim in request.into_inner().claims {
            let uid = claim.uid.clone();
            let (devices, error) = match self.prepare(claim).await {
                Ok(devices) => (devices, String::new()),
                Err(error) => (Vec::new(), error.to_string()),
            };
            claims.insert(uid, api::NodePrepareResourceResponse { devices, error });
        }
        Ok(Response::new(api::NodePrepareResourcesResponse { claims }))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<api::NodeUnprepareResourcesRequest>,
    ) -> Result<Response<api::NodeUnprepareResourcesResponse>, Status> {
        let unprepare = |claim: api::Claim| {
            let error = self.unprepare(&claim.uid).err().map(|error| error.to_string()).unwrap_or_default();
            (claim.uid, api::NodeUnprepareResourceResponse { error })
        };
        let claims = request.into_inner().claims.into_iter().map(unprepare).collect();
        Ok(Response::new(api::NodeUnprepareResourcesResponse { claims }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ledger::{LivePod, Observation};
    use crate::testing::{card, claim, class, function, gpu, live_pod, settings, unhealthy, view_of};
    use crate::view::View;

    #[test]
    fn a_claim_is_lost_only_to_a_known_pod_of_the_kubelet() {
        let settings = settings(vec![class("cards", "sriov")]);
        let devices = [gpu(1), gpu(2), unhealthy(gpu(3)), card(4), function(4, 0)];
        let allocations = [("gpu-1", Owner::Kubelet), ("gpu-2", claim("a")), ("card-4-vf-0", Owner::Kubelet)];
        let mut view = view_of(&settings, &devices, &allocations);
        let lost = |view: &View| {
            let mut units = vec!["gpu-1", "card-4", "gpu-2", "gpu-3", "no"];
            units.retain(|unit| {
                let refusal = view.reserve(&[(*unit).to_owned()], &claim("b"), RequestKind::Start).unwrap_err();
                mark_lost(refusal.into()).to_string().starts_with(cri_api::ALLOCATION_LOST)
            });
            units.join(" ")
        };
        assert_eq!(lost(&view), "", "no pod has been seen yet");
        let pods = vec![LivePod { claims: ["a".to_owned()].into(), ..live_pod("web", "1") }];
        let mut observation = Observation { last_serial: view.ledger.last_serial(), pods, ..Observation::default() };
        for unit in ["gpu-1", "card-4-vf-0"] {
            let resource = view.ledger.get(unit).unwrap().class.resource_name.clone();
            observation.listed.insert((resource, unit.to_owned()), ("default".to_owned(), "web".to_owned()));
        }
        view.ledger.observe(&observation, 0);
        assert_eq!(lost(&view), "gpu-1 card-4");
    }

    #[test]
    fn only_our_devices_on_this_node_are_prepared() {
        let results = json!([
            {"driver": DRIVER, "pool": "node", "device": "gpu-1", "request": "gpu/large", "adminAccess": true},
            {"driver": "other.example.com", "pool": "far", "device": "x", "request": "x"},
        ]);
        let claim = json!({"metadata": {"uid": "1"}, "status": {"allocation": {"devices": {"results": results}}}});
        let expected = Allocated { unit: "gpu-1".into(), request: "gpu".into(), is_admin: true };
        assert_eq!(allocated(&claim, "1", "node"), Ok(vec![expected]));
        assert_eq!(allocated(&claim, "2", "node"), Err(ClaimError::Replaced));
        assert_eq!(allocated(&claim, "1", "elsewhere"), Err(ClaimError::OtherPool("node".into())));
        assert_eq!(allocated(&json!({"metadata": {"uid": "1"}}), "1", "node"), Err(ClaimError::NotAllocated));
    }
}
