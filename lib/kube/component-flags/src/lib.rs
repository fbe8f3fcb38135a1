//! A table of the flags of kube-apiserver, kube-controller-manager, kube-scheduler, the kubelet, kube-proxy and etcd,
//! of the kubelet's configuration fields, and of the admission plugins. Each row states Corten's [`Support`] for it.
//!
//! This crate owns that table and Go's flag syntax. The machine configuration is validated against the table offline,
//! and each component filters its command line through it. A setting is *followed* if the component acts on it. The
//! crate must never drop a setting that matters without a warning.
//!
//! Start reading at `setting.rs`, then `table/`. To follow another flag, move its row to the group `Works` and add it
//! to the component's parser; `cargo api flags` compares the two, and the table with upstream's `--help`.

pub mod admission;
mod command_line;
mod component;
mod error;
mod kind;
mod setting;
mod table;
#[cfg(test)]
mod tests;

pub use command_line::CommandLine;
pub use component::Component;
pub use error::{Error, SettingError};
pub use kind::Kind;
pub use setting::{Setting, Support, Verdict};
pub use table::{API_SERVER, COMPONENTS, CONTROLLER_MANAGER, KUBELET, PROXY, SCHEDULER, STORE};
