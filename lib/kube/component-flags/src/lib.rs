//! The flags of upstream's five components and of etcd, the kubelet's fields and the admission plugins, each with its
//! [`Support`] in Corten.
//!
//! Owns that table and Go's syntax of flags. The machine configuration is checked against it offline, and each
//! component passes its command line through it. Must never drop a setting that matters without a warning.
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
