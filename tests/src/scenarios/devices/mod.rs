//! GPUs, network cards and other devices on their way into pods.

pub mod device_classes;
pub mod device_hardware;
pub mod device_manager;
pub mod device_plugins;
pub mod network_cards;
