//! The connection to one endpoint of a DRA driver: its calls, its presence, and its stream of device health.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cri_api::{dra, dra_health};
use daemon::backoff::Backoff;
use daemon::web;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use tokio::net::UnixStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use super::reports::{DeviceName, Reports};
use super::state::{ClaimInfo, Device};
use crate::allocation::error::DraError;
use crate::plugins::Plugin;

/// The services that drivers may advertise, the preferred one first. Their messages are the same.
const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];
const HEALTH_SERVICES: [&str; 2] = ["v1.DRAResourceHealth", "v1alpha1.DRAResourceHealth"];
/// Upstream's timeout for driver calls, which may have to reconfigure hardware.
const RPC_TIMEOUT: Duration = Duration::from_secs(45);
const WATCH_RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
/// Far below the time after which slices are deleted, so that a driver that is back keeps them.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

#[derive(Debug)]
pub struct Driver {
    pub endpoint: PathBuf,
    pub reports: Mutex<Reports>,
    /// Cancelled when the endpoint is deregistered or registered anew.
    pub gone: CancellationToken,
    is_connected: AtomicBool,
    service: &'static str,
    health_service: Option<&'static str>,
    channel: Channel,
}

fn message(claim: &ClaimInfo) -> dra::Claim {
    dra::Claim { namespace: claim.namespace.clone(), uid: claim.uid.clone(), name: claim.name.clone() }
}

impl Driver {
    /// Picks the version of the API. The connection is made with the first call.
    pub fn new(plugin: &Plugin) -> Result<Self, DraError> {
        let offers = |service: &&str| plugin.versions.iter().any(|version| version == service);
        let service = SERVICES.into_iter().find(offers).ok_or_else(|| DraError::UnsupportedVersions {
            plugin: plugin.name.clone(),
            versions: plugin.versions.clone(),
            supported: SERVICES.to_vec(),
        })?;
        Ok(Driver {
            endpoint: plugin.endpoint.clone(),
            reports: Mutex::default(),
            gone: CancellationToken::new(),
            is_connected: AtomicBool::new(false),
            service,
            health_service: HEALTH_SERVICES.into_iter().find(offers),
            channel: cri_api::connect_unix(&plugin.endpoint),
        })
    }

    pub fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    async fn call<Q, R>(&self, method: &'static str, message: Q) -> Result<R, DraError>
    where
        Q: prost::Message + 'static,
        R: prost::Message + Default + 'static,
    {
        let failed = |status: Status| DraError::Rpc { method, source: status.into() };
        let path = PathAndQuery::try_from(format!("/k8s.io.kubelet.pkg.apis.dra.{}/{method}", self.service));
        let path = path.map_err(|error| failed(Status::from_error(error.into())))?;
        let mut request = tonic::Request::new(message);
        request.set_timeout(RPC_TIMEOUT);
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        client.ready().await.map_err(|error| failed(Status::from_error(error.into())))?;
        Ok(client.unary(request, path, tonic_prost::ProstCodec::default()).await.map_err(failed)?.into_inner())
    }

    pub async fn prepare(&self, claim: &ClaimInfo) -> Result<Vec<Device>, DraError> {
        let method = "NodePrepareResources";
        let claims = vec![message(claim)];
        let mut response: dra::NodePrepareResourcesResponse =
            self.call(method, dra::NodePrepareResourcesRequest { claims }).await?;
        let result = response.claims.remove(&claim.uid).ok_or(DraError::Skipped { method })?;
        if !result.error.is_empty() {
            return Err(DraError::Driver { method, message: result.error });
        }
        let device = |d: dra::Device| Device {
            pool_name: d.pool_name,
            device_name: d.device_name,
            share_id: d.share_id,
            request_names: d.request_names,
            cdi_ids: d.cdi_device_ids,
        };
        Ok(result.devices.into_iter().map(device).collect())
    }

    pub async fn unprepare(&self, claim: &ClaimInfo) -> Result<(), DraError> {
        let method = "NodeUnprepareResources";
        let claims = vec![message(claim)];
        let mut response: dra::NodeUnprepareResourcesResponse =
            self.call(method, dra::NodeUnprepareResourcesRequest { claims }).await?;
        let result = response.claims.remove(&claim.uid).ok_or(DraError::Skipped { method })?;
        if result.error.is_empty() { Ok(()) } else { Err(DraError::Driver { method, message: result.error }) }
    }

    /// Tells `changed` whenever the driver becomes reachable or unreachable, for one that is killed leaves its sockets.
    ///
    /// The channel hides its state, so this keeps an idle connection of its own. It speaks HTTP/2 because Go's servers
    /// wait for an unfinished handshake before they stop.
    pub async fn watch_connection(&self, changed: &(dyn Fn() + Sync)) {
        let mut backoff = RECONNECT;
        loop {
            // Dropping the sender would close the connection.
            if let Ok(stream) = UnixStream::connect(&self.endpoint).await
                && let Ok((_sender, connection)) = web::handshake_http2(&web::http2(), Box::new(stream)).await
            {
                self.is_connected.store(true, Ordering::Relaxed);
                changed();
                let _ = connection.await;
                self.is_connected.store(false, Ordering::Relaxed);
                changed();
                backoff.reset();
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Keeps the reports current, if the driver sends any, and tells `changed` of the devices whose health changes.
    pub async fn watch_health(&self, changed: &(dyn Fn(&[DeviceName]) + Sync)) {
        let mut backoff = WATCH_RETRY;
        let Some(service) = self.health_service else { return };
        loop {
            if let Err(error) = self.follow_health(service, changed, &mut backoff).await {
                tracing::info!(socket = %self.endpoint.display(), %error, "the watch of device health failed");
            }
            let forgotten = self.reports.lock().clear();
            changed(&forgotten);
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn follow_health(
        &self,
        service: &str,
        changed: &(dyn Fn(&[DeviceName]) + Sync),
        backoff: &mut Backoff,
    ) -> Result<(), Status> {
        let path = PathAndQuery::try_from(format!("/{service}/NodeWatchResources"));
        let path = path.map_err(|error| Status::from_error(error.into()))?;
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let request = tonic::Request::new(dra_health::NodeWatchResourcesRequest {});
        let mut stream: tonic::Streaming<dra_health::NodeWatchResourcesResponse> =
            client.server_streaming(request, path, tonic_prost::ProstCodec::default()).await?.into_inner();
        loop {
            let expiry = self.reports.lock().next_expiry();
            let response = match expiry {
                // A timeout counts as an empty report.
                Some(at) => tokio::time::timeout_at(at, stream.message()).await.unwrap_or(Ok(Some(Default::default()))),
                None => stream.message().await,
            };
            let Some(response) = response? else { return Ok(()) };
            backoff.reset();
            let devices = self.reports.lock().update(response.devices, Instant::now());
            changed(&devices);
        }
    }
}
