//! The flag tables of all components. Each table groups its settings by how Corten treats them and why.
//!
//! An unsupported setting is an error, not just a warning, if ignoring it could grant access or lose data.

mod api_server;
mod common;
mod controller_manager;
mod kubelet;
mod proxy;
mod scheduler;
mod store;

use crate::component::Component;
use common::{CLIENT, CONTROLLER, KUBERNETES, SERVING};

pub const API_SERVER: Component = Component::new("kube-apiserver", &[KUBERNETES, SERVING, api_server::SETTINGS]);
pub const CONTROLLER_MANAGER: Component =
    Component::new("kube-controller-manager", &[KUBERNETES, SERVING, CLIENT, CONTROLLER, controller_manager::SETTINGS]);
pub const SCHEDULER: Component =
    Component::new("kube-scheduler", &[KUBERNETES, SERVING, CLIENT, CONTROLLER, scheduler::SETTINGS]);
pub const KUBELET: Component = Component::new("kubelet", &[KUBERNETES, kubelet::SETTINGS]);
pub const PROXY: Component = Component::new("kube-proxy", &[KUBERNETES, CLIENT, proxy::SETTINGS]);
/// Corten's replacement for etcd.
pub const STORE: Component =
    Component { optional_prefix: "experimental-", ..Component::new("store", &[store::SETTINGS]) };

pub const COMPONENTS: [Component; 6] = [API_SERVER, CONTROLLER_MANAGER, SCHEDULER, KUBELET, PROXY, STORE];
