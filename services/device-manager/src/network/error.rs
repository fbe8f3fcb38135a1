//! The reasons why a card does not move. The hook passes them on to the Events of the pod.

use device_api::{InvalidNetworks, NETWORKS_ANNOTATION};

use super::pools;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("it is not allocated")]
    NotAllocated,
    #[error("a pod with hostNetwork cannot have a NIC of its own")]
    HostNetwork,
    #[error("it is in the pod {0}, and can be in only one pod at a time")]
    InOtherPod(String),
    #[error("the machine uses it: {0}")]
    UsedByMachine(String),
    #[error("it has no network interface on this machine")]
    NoInterface,
    #[error("the pod {0} had it, and it has not returned to the host yet")]
    NotReturned(String),
    #[error("the pod already has an interface named {0}")]
    NameTaken(String),
    #[error("annotation {NETWORKS_ANNOTATION}: {0}")]
    Annotation(#[from] InvalidNetworks),
    #[error(transparent)]
    Pool(#[from] pools::Error),
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    System(#[from] linux::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
