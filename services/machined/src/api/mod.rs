//! The machine API server. After `access` has authorized an RPC, this file dispatches it to the module that implements
//! it.

mod access;
mod apply_config;
mod bgp;
mod boot_report;
mod boots;
mod client_certificates;
mod config_status;
mod connection;
mod devices;
mod disks;
mod events;
mod fleet;
mod health;
mod images;
pub(crate) mod join;
mod kubeconfig;
mod links;
mod logs;
mod machines;
mod mounts;
mod netstat;
mod packet_capture;
mod peers;
mod power;
mod processes;
mod quorum;
mod restore;
mod services;
mod sign_in;
mod store;
mod telemetry;
mod time;
pub(crate) mod tls;
mod tokens;
mod unlock;
mod upgrade;
mod version;
mod volumes;

use std::sync::Arc;

use daemon::{Shutdown, task};
use machine_api::v1::machine_service_server::MachineService;
use machine_api::v1::*;
use machine_config::Role;
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::transport::server::Connected as _;
use tonic::{Request, Response, Status, Streaming};

use crate::config::apply::{Applier, UnjoinedApplier};
use crate::config::{ConfigError, Running, ValidConfig};
use crate::host::blocking::PROCESSES;
use crate::machine::{Machine, Phase};
use crate::status::summary::{self, Log};
use crate::subsystems::membership;
pub(crate) use access::Guard;
use connection::{Connection, Peer};

pub(crate) struct Api {
    machine: Arc<Machine>,
    state: State,
}

enum State {
    /// Waiting for a key of the encrypted disk. The `Notify` is signalled when the Unlock RPC has opened the disk.
    Locked(Arc<Notify>),
    /// Waiting for a configuration, which any client may supply without authentication.
    Maintenance {
        reason: ConfigError,
        apply: mpsc::Sender<ValidConfig>,
    },
    /// A configured worker that has no certificates yet.
    Joining(Arc<UnjoinedApplier>),
    Running(Arc<Applier>),
}

impl Api {
    /// Creates the API for maintenance mode, and a receiver for the applied configuration.
    pub(crate) fn maintenance(machine: Arc<Machine>, reason: ConfigError) -> (Self, mpsc::Receiver<ValidConfig>) {
        let (apply, applied) = mpsc::channel(1);
        (Self { machine, state: State::Maintenance { reason, apply } }, applied)
    }

    pub(crate) fn locked(machine: Arc<Machine>, opened: Arc<Notify>) -> Self {
        Self { machine, state: State::Locked(opened) }
    }

    pub(crate) fn joining(machine: Arc<Machine>, unjoined: UnjoinedApplier) -> Self {
        Self { machine, state: State::Joining(Arc::new(unjoined)) }
    }

    pub(crate) fn joined(machine: Arc<Machine>, applier: Arc<Applier>) -> Self {
        Self { machine, state: State::Running(applier) }
    }

    /// Returns the applier, which manages the configuration. Fails unless the machine is a member of a cluster, so it
    /// also fails for a machine that has a configuration but is still joining.
    fn applier(&self) -> Result<&Arc<Applier>, Status> {
        match &self.state {
            State::Running(applier) => Ok(applier),
            State::Locked(_) | State::Joining(_) | State::Maintenance { .. } => Err(self.wrong_state()),
        }
    }

    /// Returns the configuration in effect. Fails unless the machine is a member of a cluster.
    fn running(&self) -> Result<Arc<Running>, Status> {
        Ok(self.applier()?.running())
    }

    /// Records that a user or another machine has reached this machine, on a connection that was opened at `since`.
    ///
    /// A new configuration that might cut the machine off is rolled back automatically unless a call arrives
    /// afterwards. If `caller` is the host name of this running machine, the call is ignored, because a call to itself
    /// does not show that others can reach the machine.
    async fn reached(&self, caller: &str, since: std::time::Instant) {
        // A call that arrives on a schedule does not show that an administrator can still reach the machine.
        if caller == crate::subsystems::snapshots::configurations::USER {
            return;
        }
        match &self.state {
            State::Running(applier) if caller != applier.running().node.hostname => applier.reached(since).await,
            State::Joining(unjoined) => unjoined.reached(&self.machine).await,
            State::Locked(_) | State::Maintenance { .. } | State::Running(_) => {}
        }
    }

    /// Explains why a call is not served in the present state.
    fn wrong_state(&self) -> Status {
        Status::failed_precondition(match &self.state {
            State::Running(_) => "only a machine in maintenance mode accepts this call".to_owned(),
            // The reason names the command if the machine waits for its mirror instead of a key.
            State::Locked(_) if self.machine.phase.borrow().reason().contains("cortenctl") => {
                format!("the machine is locked ({})", self.machine.phase.borrow().reason())
            }
            State::Locked(_) => {
                format!("the machine is locked ({}): see cortenctl unlock", self.machine.phase.borrow().reason())
            }
            State::Joining(_) => {
                format!("the machine has not joined its cluster ({})", self.machine.phase.borrow().reason())
            }
            State::Maintenance { reason, .. } => format!(
                "the machine is in maintenance mode ({reason}): it only accepts apply-config, describe device, disks, get devices, install, links, top and version, with --insecure"
            ),
        })
    }
}

/// Fails once maintenance mode has ended. The check is needed because an unauthenticated connection can outlast
/// maintenance mode.
fn require_maintenance(machine: &Machine) -> Result<(), Status> {
    match *machine.phase.borrow() {
        Phase::Maintenance(_) => Ok(()),
        _ => Err(Status::failed_precondition("the machine is not in maintenance mode")),
    }
}

/// Like [`require_maintenance`], for the calls that a locked machine serves without authentication.
fn require_locked(machine: &Machine) -> Result<(), Status> {
    match *machine.phase.borrow() {
        Phase::Locked(_) => Ok(()),
        _ => Err(not_locked()),
    }
}

fn not_locked() -> Status {
    Status::failed_precondition("the machine is not locked")
}

pub(crate) async fn serve(listener: TcpListener, tls: Arc<rustls::ServerConfig>, api: Api, shutdown: Shutdown) {
    connection::keep_alive(&listener);
    // The number of accepted connections that may wait for the gRPC server.
    const BACKLOG: usize = 16;
    let (sender, receiver) = mpsc::channel(BACKLOG);
    let applier = api.applier().ok().cloned();
    let accepting = daemon::accept::tls(listener, tls, shutdown.clone(), move |stream, peer| {
        let sender = sender.clone();
        let distrusted = applier.as_ref().map(|applier| tls::end_when_distrusted(applier, &stream));
        async move {
            let connection = Connection::new(stream, peer);
            let closed = connection.connect_info().disconnected();
            let _ = sender.send(Ok::<_, std::io::Error>(connection)).await;
            drop(sender);
            // The future `distrusted` aborts the connection if the client's CA stops being trusted. That future must be
            // polled for as long as the connection is open.
            if let Some(distrusted) = distrusted {
                tokio::select! { () = closed => {}, () = distrusted => {} }
            }
        }
    });
    let serving = Server::builder()
        .add_service(Guard::new(api))
        .serve_with_incoming_shutdown(ReceiverStream::new(receiver), shutdown.wait());
    let (result, ()) = tokio::join!(serving, accepting);
    if let Err(error) = result {
        tracing::error!("machine API: {error}");
    }
}

type DataStream = ReceiverStream<Result<Data, Status>>;

/// Runs a change to completion even if the client disconnects. An ordinary call would be cancelled at its next `await`.
async fn uninterrupted<T: Send + 'static>(
    change: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<Response<T>, Status> {
    tokio::spawn(task::isolated(change)).await.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
}

#[tonic::async_trait]
impl MachineService for Api {
    type LogsStream = DataStream;
    type ClusterLogsStream = telemetry::Lines;
    type DmesgStream = DataStream;
    type EventsStream = events::Stream;
    type PacketCaptureStream = packet_capture::Stream;
    type RevocationsStream = client_certificates::Stream;
    type ImageCatalogStream = images::Catalogs;
    type ImageExportStream = DataStream;
    type PeerAnnounceStream = peers::Confirmations;
    type PeerReadStream = DataStream;
    type InstallStream = disks::Progress;
    type DiskReplaceStream = disks::Progress;
    type VolumeBackUpStream = volumes::Progress;
    type VolumeRestoreStream = volumes::Progress;
    type VolumeMoveStream = volumes::Progress;
    type VolumeBindStream = volumes::Progress;
    type StoreSnapshotStream = store::SnapshotStream;
    type StoreFetchStream = store::SnapshotStream;

    async fn version(&self, _: Request<VersionRequest>) -> Result<Response<VersionResponse>, Status> {
        Ok(Response::new(version::call(self).await))
    }

    async fn summary(&self, _: Request<SummaryRequest>) -> Result<Response<SummaryResponse>, Status> {
        // Callers are not authenticated in these states, so they get no log lines.
        let log = if matches!(self.state, State::Locked(_) | State::Maintenance { .. }) {
            Log::Nothing
        } else {
            Log::Everything
        };
        summary::collect(&self.machine, log).await.map(Response::new).map_err(init_status)
    }

    async fn health(&self, _: Request<HealthRequest>) -> Result<Response<HealthResponse>, Status> {
        Ok(Response::new(health::call(self).await))
    }

    async fn service_list(&self, _: Request<ServiceListRequest>) -> Result<Response<ServiceListResponse>, Status> {
        services::list(&self.machine).await.map(Response::new)
    }

    async fn service_start(&self, request: Request<ServiceRequest>) -> Result<Response<ServiceResponse>, Status> {
        services::change(&self.machine, init_api::Request::ServiceStart(request.into_inner().name)).await
    }

    async fn service_stop(&self, request: Request<ServiceRequest>) -> Result<Response<ServiceResponse>, Status> {
        services::change(&self.machine, init_api::Request::ServiceStop(request.into_inner().name)).await
    }

    async fn service_restart(&self, request: Request<ServiceRequest>) -> Result<Response<ServiceResponse>, Status> {
        services::change(&self.machine, init_api::Request::ServiceRestart(request.into_inner().name)).await
    }

    async fn logs(&self, request: Request<LogsRequest>) -> Result<Response<DataStream>, Status> {
        logs::service(&self.machine, access::is_admin(&request), request.into_inner()).await.map(Response::new)
    }

    async fn cluster_logs(&self, request: Request<ClusterLogsRequest>) -> Result<Response<telemetry::Lines>, Status> {
        let is_admin = access::is_admin(&request);
        telemetry::logs(&self.machine, &*self.running()?, is_admin, request.get_ref()).await.map(Response::new)
    }

    async fn alerts(&self, _: Request<AlertsRequest>) -> Result<Response<AlertsResponse>, Status> {
        telemetry::own_alerts(&self.machine, &*self.running()?).await.map(Response::new)
    }

    async fn cluster_alerts(&self, _: Request<AlertsRequest>) -> Result<Response<AlertsResponse>, Status> {
        telemetry::cluster_alerts(&self.machine, &*self.running()?).await.map(Response::new)
    }

    async fn dmesg(&self, request: Request<DmesgRequest>) -> Result<Response<DataStream>, Status> {
        Ok(Response::new(logs::kernel(access::is_admin(&request), request.get_ref())))
    }

    async fn reboot(&self, _: Request<RebootRequest>) -> Result<Response<RebootResponse>, Status> {
        power::reboot(&self.machine, "reboot through the machine API").await.map(|()| Response::new(RebootResponse {}))
    }

    async fn shutdown(&self, _: Request<ShutdownRequest>) -> Result<Response<ShutdownResponse>, Status> {
        power::shutdown(&self.machine).await.map(|()| Response::new(ShutdownResponse {}))
    }

    async fn reset(&self, request: Request<ResetRequest>) -> Result<Response<ResetResponse>, Status> {
        power::reset(self, request.get_ref()).await.map(Response::new)
    }

    async fn kubeconfig(&self, request: Request<KubeconfigRequest>) -> Result<Response<KubeconfigResponse>, Status> {
        kubeconfig::call(&*self.running()?, request.get_ref()).map(Response::new)
    }

    async fn credentials_create(
        &self,
        request: Request<CredentialsCreateRequest>,
    ) -> Result<Response<CredentialsResponse>, Status> {
        client_certificates::create(&self.machine, &*self.running()?, request.get_ref()).map(Response::new)
    }

    async fn credentials_renew(
        &self,
        request: Request<CredentialsRenewRequest>,
    ) -> Result<Response<CredentialsResponse>, Status> {
        client_certificates::renew(&self.machine, &*self.running()?, access::caller(&request)?, &request.get_ref().csr)
            .map(Response::new)
    }

    async fn sign_in_link(&self, request: Request<SignInLinkRequest>) -> Result<Response<SignInLinkResponse>, Status> {
        sign_in::link(&self.machine, &*self.running()?, access::caller(&request)?).map(Response::new)
    }

    async fn credentials_revoke(
        &self,
        request: Request<CredentialsRevokeRequest>,
    ) -> Result<Response<CredentialsRevokeResponse>, Status> {
        client_certificates::revoke(self, access::caller(&request)?, &request.get_ref().user).await.map(Response::new)
    }

    async fn revocations(
        &self,
        _: Request<RevocationsRequest>,
    ) -> Result<Response<client_certificates::Stream>, Status> {
        Ok(Response::new(client_certificates::revoked(&self.machine)))
    }

    async fn image_import(
        &self,
        request: Request<Streaming<ImageImportRequest>>,
    ) -> Result<Response<ImageImportResponse>, Status> {
        images::import(&self.machine, request.into_inner()).await.map(Response::new)
    }

    async fn image_catalog(&self, _: Request<ImageCatalogRequest>) -> Result<Response<images::Catalogs>, Status> {
        Ok(Response::new(images::catalog(&self.machine)))
    }

    async fn image_export(&self, request: Request<ImageExportRequest>) -> Result<Response<DataStream>, Status> {
        crate::images::export(&self.machine, &request.get_ref().digest).map(Response::new)
    }

    async fn peer_announce(
        &self,
        request: Request<Streaming<PeerAnnouncement>>,
    ) -> Result<Response<peers::Confirmations>, Status> {
        peers::announce(self, request).map(Response::new)
    }

    async fn peer_turn(&self, request: Request<PeerTurnRequest>) -> Result<Response<PeerTurnResponse>, Status> {
        peers::turn(&self.machine, &request).map(Response::new)
    }

    async fn peer_locate(&self, request: Request<PeerLocateRequest>) -> Result<Response<PeerLocateResponse>, Status> {
        peers::locate(&self.machine, &request).map(Response::new)
    }

    async fn peer_resolve(
        &self,
        request: Request<PeerResolveRequest>,
    ) -> Result<Response<PeerResolveResponse>, Status> {
        peers::resolve(&self.machine, &request).map(Response::new)
    }

    async fn peer_verify(&self, request: Request<PeerVerifyRequest>) -> Result<Response<PeerVerifyResponse>, Status> {
        Ok(Response::new(peers::verify(&self.machine, request.get_ref())))
    }

    async fn peer_read(&self, request: Request<PeerReadRequest>) -> Result<Response<DataStream>, Status> {
        peers::read(&self.machine, request).await.map(Response::new)
    }

    async fn image_list(&self, _: Request<ImageListRequest>) -> Result<Response<ImageListResponse>, Status> {
        images::list(&self.machine).await.map(Response::new)
    }

    async fn image_pull(&self, request: Request<ImageRequest>) -> Result<Response<Image>, Status> {
        images::pull(&self.machine, &request.get_ref().reference).await.map(Response::new)
    }

    async fn image_remove(&self, request: Request<ImageRequest>) -> Result<Response<Image>, Status> {
        images::remove(&self.machine, &request.get_ref().reference).await.map(Response::new)
    }

    async fn mounts(&self, request: Request<MountsRequest>) -> Result<Response<MountsResponse>, Status> {
        mounts::call(request.get_ref().all).await.map(Response::new)
    }

    async fn layers(&self, _: Request<LayersRequest>) -> Result<Response<LayersResponse>, Status> {
        Ok(Response::new(LayersResponse {
            layers: crate::subsystems::layers::list(&self.machine, &self.running()?.config).await,
        }))
    }

    async fn memory(&self, _: Request<MemoryRequest>) -> Result<Response<MemoryResponse>, Status> {
        crate::host::meminfo::read().map(Response::new).map_err(|error| Status::internal(error.to_string()))
    }

    async fn netstat(&self, request: Request<NetstatRequest>) -> Result<Response<NetstatResponse>, Status> {
        netstat::call(request.get_ref().listening).await.map(Response::new)
    }

    async fn events(&self, request: Request<EventsRequest>) -> Result<Response<events::Stream>, Status> {
        Ok(Response::new(events::call(&self.machine, request.into_inner())))
    }

    async fn packet_capture(
        &self,
        request: Request<PacketCaptureRequest>,
    ) -> Result<Response<packet_capture::Stream>, Status> {
        let peer = request.extensions().get::<Peer>().ok_or_else(|| Status::internal("the caller has no address"))?;
        packet_capture::call(peer.address, request.get_ref()).await.map(Response::new)
    }

    async fn apply_config(
        &self,
        request: Request<ApplyConfigRequest>,
    ) -> Result<Response<ApplyConfigResponse>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        apply_config::call(self, peer, request.get_ref()).await.map(Response::new)
    }

    async fn end_trial(&self, request: Request<EndTrialRequest>) -> Result<Response<EndTrialResponse>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        apply_config::end_trial(&self.machine, self.applier()?, peer, request.get_ref()).await?;
        Ok(Response::new(EndTrialResponse {}))
    }

    async fn config_status(&self, _: Request<ConfigStatusRequest>) -> Result<Response<ConfigStatusResponse>, Status> {
        Ok(Response::new(config_status::call(&self.machine, self.applier()?).await))
    }

    async fn get_config(&self, _: Request<GetConfigRequest>) -> Result<Response<GetConfigResponse>, Status> {
        apply_config::get(self).await.map(Response::new)
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        join::call(&self.machine, &*self.running()?, peer.as_ref(), request.into_inner()).await.map(Response::new)
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        join::leave(&self.machine, &self.running()?, request.get_ref()).await.map(Response::new)
    }

    async fn token_create(
        &self,
        request: Request<TokenCreateRequest>,
    ) -> Result<Response<TokenCreateResponse>, Status> {
        tokens::create(&self.machine, &*self.running()?, request.get_ref()).await.map(Response::new)
    }

    async fn token_list(&self, _: Request<TokenListRequest>) -> Result<Response<TokenListResponse>, Status> {
        tokens::list(&self.machine, &*self.running()?).await.map(Response::new)
    }

    async fn token_delete(
        &self,
        request: Request<TokenDeleteRequest>,
    ) -> Result<Response<TokenDeleteResponse>, Status> {
        tokens::delete(&self.machine, &*self.running()?, &request.get_ref().id).await.map(Response::new)
    }

    async fn machines(&self, _: Request<MachinesRequest>) -> Result<Response<MachinesResponse>, Status> {
        machines::call(&self.machine, &*self.running()?).await.map(Response::new)
    }

    async fn disks(&self, _: Request<DisksRequest>) -> Result<Response<DisksResponse>, Status> {
        disks::list(&self.machine).await.map(Response::new)
    }

    async fn disk_replace(&self, request: Request<DiskReplaceRequest>) -> Result<Response<disks::Progress>, Status> {
        disks::replace(self.machine.clone(), &*self.running()?, request.into_inner()).map(Response::new)
    }

    async fn disk_accept(&self, request: Request<DiskSelection>) -> Result<Response<DiskAcceptResponse>, Status> {
        let is_volume = matches!(self.state, State::Running(_));
        disks::accept(&self.machine, request.into_inner(), is_volume).await?;
        Ok(Response::new(DiskAcceptResponse {}))
    }

    async fn install_target(
        &self,
        request: Request<InstallOptions>,
    ) -> Result<Response<InstallTargetResponse>, Status> {
        let disk = disks::target(&self.machine, request.into_inner()).await?;
        Ok(Response::new(InstallTargetResponse { disk }))
    }

    async fn install(&self, request: Request<Streaming<InstallRequest>>) -> Result<Response<disks::Progress>, Status> {
        Ok(Response::new(disks::install(self.machine.clone(), request.into_inner())))
    }

    async fn upgrade_status(
        &self,
        request: Request<UpgradeStatusRequest>,
    ) -> Result<Response<UpgradeStatusResponse>, Status> {
        upgrade::status(&self.machine, &*self.running()?, request.get_ref()).await.map(Response::new)
    }

    async fn upgrade_stage(
        &self,
        request: Request<Streaming<UpgradeStageRequest>>,
    ) -> Result<Response<UpgradeStageResponse>, Status> {
        upgrade::stage(&self.machine, &*self.running()?, request.into_inner()).await.map(Response::new)
    }

    async fn upgrade_start(
        &self,
        request: Request<UpgradeStartRequest>,
    ) -> Result<Response<UpgradeStartResponse>, Status> {
        // This runs in a separate task, so that a disconnect cannot cancel it between selecting the new image for the
        // next boot and rebooting.
        let machine = self.machine.clone();
        let running = self.running()?;
        let starting =
            tokio::spawn(task::isolated(async move { upgrade::start(&machine, &running, request.get_ref()).await }));
        starting.await.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<DrainResponse>, Status> {
        upgrade::drain(&self.machine, &*self.running()?, request.get_ref()).await.map(Response::new)
    }

    async fn uncordon(&self, request: Request<UncordonRequest>) -> Result<Response<UncordonResponse>, Status> {
        upgrade::uncordon(&self.machine, &*self.running()?, &request.get_ref().node).await.map(Response::new)
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        unlock::call(self, request.into_inner()).await.map(Response::new)
    }

    async fn processes(&self, _: Request<ProcessesRequest>) -> Result<Response<ProcessesResponse>, Status> {
        Ok(Response::new(PROCESSES.run(processes::call).await))
    }

    async fn links(&self, _: Request<LinksRequest>) -> Result<Response<LinksResponse>, Status> {
        links::call(&self.machine).await.map(Response::new)
    }

    async fn devices(&self, _: Request<DevicesRequest>) -> Result<Response<DevicesResponse>, Status> {
        let config = self.running().ok().map(|running| running.config.clone());
        devices::call(&self.machine, config.as_ref().map(|config| &config.machine.devices)).await.map(Response::new)
    }

    async fn bgp(&self, request: Request<BgpRequest>) -> Result<Response<BgpResponse>, Status> {
        let config = self.running()?.config.clone();
        bgp::call(&self.machine, &config, request.get_ref().routes).await.map(Response::new)
    }

    async fn fleet(&self, _: Request<FleetRequest>) -> Result<Response<FleetResponse>, Status> {
        fleet::call(&self.machine, &*self.running()?).await.map(Response::new)
    }

    async fn boot_report(&self, _: Request<BootReportRequest>) -> Result<Response<BootReportResponse>, Status> {
        boot_report::call(&self.machine).await.map(Response::new)
    }

    async fn boots(&self, request: Request<BootsRequest>) -> Result<Response<BootsResponse>, Status> {
        let is_admin = access::is_admin(&request);
        Ok(Response::new(boots::call(&self.machine, is_admin).await))
    }

    async fn time(&self, _: Request<TimeRequest>) -> Result<Response<TimeResponse>, Status> {
        Ok(Response::new(time::call(&self.machine)))
    }

    async fn volume_records(&self, request: Request<VolumesRequest>) -> Result<Response<VolumesResponse>, Status> {
        let running = self.running().ok();
        Ok(Response::new(volumes::records(&self.machine, running.as_deref(), access::is_admin(&request)).await))
    }

    async fn volumes(&self, _: Request<VolumesRequest>) -> Result<Response<VolumesResponse>, Status> {
        volumes::list(&self.machine, &*self.running()?).await.map(Response::new)
    }

    async fn volume_backups(
        &self,
        request: Request<VolumeBackupsRequest>,
    ) -> Result<Response<VolumeBackupsResponse>, Status> {
        volumes::backups(&self.machine, &*self.running()?, request.get_ref()).await.map(Response::new)
    }

    async fn volume_pin(&self, request: Request<VolumePinRequest>) -> Result<Response<VolumePinResponse>, Status> {
        volumes::pin(&*self.running()?, request.get_ref()).await.map(Response::new)
    }

    async fn volume_back_up(&self, request: Request<VolumeClaim>) -> Result<Response<volumes::Progress>, Status> {
        volumes::back_up(&self.machine, &*self.running()?, request.into_inner()).map(Response::new)
    }

    async fn volume_restore(
        &self,
        request: Request<VolumeRestoreRequest>,
    ) -> Result<Response<volumes::Progress>, Status> {
        volumes::restore(&self.machine, &*self.running()?, request.into_inner()).map(Response::new)
    }

    async fn volume_bind(&self, request: Request<VolumeBindRequest>) -> Result<Response<volumes::Progress>, Status> {
        volumes::bind(&self.machine, &*self.running()?, request.into_inner()).map(Response::new)
    }

    async fn volume_move(&self, request: Request<VolumeMoveRequest>) -> Result<Response<volumes::Progress>, Status> {
        volumes::move_to(&self.machine, &*self.running()?, request.into_inner()).map(Response::new)
    }

    async fn store_members(&self, _: Request<StoreRequest>) -> Result<Response<StoreMembersResponse>, Status> {
        store::members(&self.machine, &*self.running()?).await.map(Response::new)
    }

    async fn bootstrap(&self, _: Request<BootstrapRequest>) -> Result<Response<BootstrapResponse>, Status> {
        let running = self.running()?;
        store::require_control_plane(&running)?;
        membership::bootstrap(&self.machine, &running).await.map(|()| Response::new(BootstrapResponse {}))
    }

    async fn store_remove_member(
        &self,
        request: Request<StoreRemoveMemberRequest>,
    ) -> Result<Response<StoreMember>, Status> {
        let running = self.running()?;
        store::require_control_plane(&running)?;
        let machine = self.machine.clone();
        let member = request.into_inner().member;
        uninterrupted(async move { membership::remove(&machine, &running, &member).await }).await
    }

    async fn store_status(&self, _: Request<StoreRequest>) -> Result<Response<StoreStatusResponse>, Status> {
        store::status(&self.machine, &*self.running()?).await.map(Response::new)
    }

    async fn store_snapshot(&self, _: Request<StoreRequest>) -> Result<Response<store::SnapshotStream>, Status> {
        store::snapshot(&self.machine, &*self.running()?).await.map(Response::new)
    }

    async fn store_restore(&self, request: Request<Streaming<Data>>) -> Result<Response<StoreRestoreResponse>, Status> {
        uninterrupted(restore::from_snapshot(self.machine.clone(), self.running()?, request)).await
    }

    async fn store_undo_restore(
        &self,
        request: Request<StoreBackup>,
    ) -> Result<Response<StoreRestoreResponse>, Status> {
        uninterrupted(restore::undo(self.machine.clone(), self.running()?, request.into_inner().name)).await
    }

    async fn store_back_up(&self, _: Request<StoreRequest>) -> Result<Response<StoreBackUpResponse>, Status> {
        uninterrupted(store::back_up(self.machine.clone(), self.running()?)).await
    }

    async fn store_backups(
        &self,
        request: Request<StoreBackupsRequest>,
    ) -> Result<Response<StoreBackupsResponse>, Status> {
        store::backups(&self.machine, &*self.running()?, request.get_ref().set_aside_only).await.map(Response::new)
    }

    async fn store_fetch(&self, request: Request<StoreBackup>) -> Result<Response<store::SnapshotStream>, Status> {
        store::fetch(&self.machine, &*self.running()?, request.get_ref()).await.map(Response::new)
    }

    async fn store_defragment(&self, _: Request<StoreRequest>) -> Result<Response<StoreDefragmentResponse>, Status> {
        store::defragment(&self.machine, &*self.running()?).await.map(Response::new)
    }

    async fn store_alarms(
        &self,
        request: Request<StoreAlarmsRequest>,
    ) -> Result<Response<StoreAlarmsResponse>, Status> {
        store::alarms(&self.machine, &*self.running()?, request.get_ref().clear).await.map(Response::new)
    }

    async fn store_move_leader(
        &self,
        request: Request<StoreMoveLeaderRequest>,
    ) -> Result<Response<StoreMoveLeaderResponse>, Status> {
        store::move_leader(&self.machine, &*self.running()?, request.get_ref().to).await.map(Response::new)
    }
}

/// Creates a Kubernetes client with machined's identity. Fails on workers, and on machines that are not active members
/// of the control plane.
fn api_client(machine: &Machine, running: &Running) -> Result<client::Client, Status> {
    client::Client::from_kubeconfig(&own_kubeconfig(machine, running)?).map_err(api_status)
}

fn own_kubeconfig(machine: &Machine, running: &Running) -> Result<std::path::PathBuf, Status> {
    if matches!(running.config.role, Role::Worker) {
        return Err(Status::failed_precondition(
            "a worker cannot serve cluster-wide requests: ask a control-plane machine",
        ));
    }
    if let Some(reason) = machine.membership.state.borrow().inactive_reason() {
        return Err(Status::unavailable(reason));
    }
    Ok(machine.paths.at("/etc/kubernetes/machined.conf"))
}

fn api_status(error: client::Error) -> Status {
    Status::unavailable(format!("the API server: {}", daemon::chain(&error)))
}

/// Maps a rejection by PID 1 to a client error, and anything else to Unavailable.
fn init_status(error: init_api::Error) -> Status {
    match error {
        init_api::Error::Rejected(reason) => Status::failed_precondition(reason),
        other => Status::unavailable(other.to_string()),
    }
}
