//! A table of the flags of kube-apiserver, kube-controller-manager, kube-scheduler, the kubelet, kube-proxy and etcd,
//! of the kubelet's configuration fields, and of the admission plugins. Each row states Corten's [`Support`] for one
//! setting.
//!
//! This crate owns that table and Go's flag syntax. The machine configuration is validated against the table offline,
//! and each component filters its command line through the table. A setting is *followed* if the component acts on it.
//! The crate must never silently drop a setting that would change behaviour.
//!
//! Start reading at `setting.rs`, then `table/`. To support another flag, move its row to the group `Works` and add the
//! flag to the component's parser. `cargo api flags` compares the table with that parser and with upstream's `--help`.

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
