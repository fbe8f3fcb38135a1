//! The machine's identity in its cluster: its certificates, joining as a worker, the revocation of users and machines,
//! and the discovery of control-plane machines.

pub(crate) mod certificates;
pub(crate) mod credentials;
pub(crate) mod discovery;
pub(crate) mod join;
pub(crate) mod kubeconfig;
pub(crate) mod lifecycle;
pub(crate) mod node_metadata;
pub(crate) mod proof;
pub(crate) mod revocations;
pub(crate) mod tenure;
pub(crate) mod tokens;
