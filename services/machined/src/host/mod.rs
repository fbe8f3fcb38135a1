//! Access to the operating system and to outside servers. Nothing here keeps state or runs a task of its own.

pub(crate) mod bgp;
pub(crate) mod blocking;
pub(crate) mod devices;
pub(crate) mod files;
pub(crate) mod glob;
pub(crate) mod logs;
pub(crate) mod meminfo;
pub(crate) mod retry;
pub(crate) mod udp;
pub(crate) mod web;
