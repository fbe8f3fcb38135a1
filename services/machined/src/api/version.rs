//! The RPC Version, which describes the machine and its mode. It needs no authentication, since the response holds no
//! secrets.

use machine_api::v1::{Mode, VersionResponse};
use machine_config::Role;

use super::{Api, State};
use crate::subsystems::membership;

/// The Kubernetes version that this system implements.
const KUBERNETES: &str = apimachinery::level::VERSION;

pub(super) async fn call(api: &Api) -> VersionResponse {
    let (mode, reason) = match &api.state {
        State::Maintenance { reason, .. } => (Mode::Maintenance, Some(reason.to_string())),
        State::Locked(_) => (Mode::Locked, Some(api.machine.phase.borrow().reason().to_owned())),
        State::Joining(_) => (Mode::Joining, Some(api.machine.phase.borrow().reason().to_owned())),
        State::Running(applier) if applier.running().config.role == Role::Worker => (Mode::Worker, None),
        State::Running(_) => (Mode::ControlPlane, None),
    };
    // This is empty unless the machine is a member of the store (Corten's etcd).
    let store_address = match api.running() {
        Ok(running) if mode == Mode::ControlPlane && membership::has_store(&api.machine).await => {
            running.node.ip.to_string()
        }
        _ => String::new(),
    };
    let secure_boot = crate::disks::secure_boot_state(&api.machine).await.ok();
    // If the cluster has a virtual IP, the client also learns this machine's own address.
    let (virtual_ip, own_address) = if let Ok(running) = api.running()
        && let Some(virtual_ip) = running.config.cluster.virtual_ip
    {
        (virtual_ip.address.to_string(), running.node.ip.to_string())
    } else {
        (String::new(), String::new())
    };
    // The hardware's identity and the certificate's fingerprint are reported only in maintenance mode.
    let is_in_maintenance = mode == Mode::Maintenance;
    let smbios = |name: &str| {
        if !is_in_maintenance {
            return String::new();
        }
        let text = std::fs::read_to_string(api.machine.paths.at("/sys/class/dmi/id").join(name));
        text.unwrap_or_default().trim().to_owned()
    };
    let fingerprint = if is_in_maintenance { super::tls::fingerprint(&api.machine) } else { None };
    VersionResponse {
        uuid: smbios("product_uuid"),
        model: ["sys_vendor", "product_name"].map(smbios).join(" ").trim().to_owned(),
        fingerprint: fingerprint.unwrap_or_default(),
        virtual_ip,
        own_address,
        version: crate::upgrade::version(&api.machine),
        kubernetes: KUBERNETES.to_owned(),
        kernel: std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned(),
        arch: std::env::consts::ARCH.to_owned(),
        mode: mode.into(),
        hostname: nix::unistd::gethostname().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default(),
        reason: reason.unwrap_or_default(),
        secure_boot,
        store_address,
    }
}
