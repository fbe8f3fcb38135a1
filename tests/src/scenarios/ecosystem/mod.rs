//! Other people's software on Corten: CNI plugins, ceph-csi, Longhorn and KEDA. These scenarios follow `--pause`.
//!
//! They take their machine patches and chart values from the guides, so the guides' recipes are what is tested. The
//! directory `values/` adds what emulated machines without a registry need. The scenarios need `--software`, and
//! `docs/reference/compatibility.md` records their results.

pub mod ceph_csi;
pub mod cni;
mod failover;
pub mod keda;
pub mod lab;
pub mod longhorn;
mod recipe;
mod software;
