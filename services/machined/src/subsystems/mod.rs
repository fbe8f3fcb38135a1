//! The parts of a machine that follow its configuration.

pub(crate) mod api_proxy;
pub(crate) mod kernel;
pub(crate) mod layers;
pub(crate) mod log_shipping;
pub(crate) mod membership;
pub(crate) mod network;
pub(crate) mod review;
pub(crate) mod runtime_gc;
pub(crate) mod services;
pub(crate) mod snapshots;
pub(crate) mod sriov;
pub(crate) mod time;
pub(crate) mod virtual_ip;
pub(crate) mod watchdog;
