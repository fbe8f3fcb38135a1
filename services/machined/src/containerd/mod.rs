//! The configuration files of containerd. Pure.

use crate::files::Entry;

pub(crate) const CONFIG: &str = "/run/corten/containerd.toml";

pub(crate) fn files() -> Vec<Entry> {
    vec![Entry::secret(CONFIG, include_str!("config.toml"))]
}
