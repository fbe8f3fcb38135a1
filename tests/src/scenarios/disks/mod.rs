//! A machine's disks: volumes, encryption, and disks that are full or slow.

pub mod ceph;
pub mod data;
pub mod encryption;
pub mod full_disk;
pub mod full_disk_eviction;
pub mod mirror;
pub mod reserved_space;
pub mod slow_disk;
pub mod storage_host;
pub mod tuning;
pub mod volumes;
