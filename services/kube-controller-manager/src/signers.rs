//! The built-in signers and their certificate authorities.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::tree;
use pki::Ca;
use serde_json::Value;

pub const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
pub const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
/// The built-in signers of CSRs. The unrestricted `kubernetes.io/legacy-unknown` was removed with v1beta1.
pub const SIGNERS: [&str; 3] = [CLIENT, KUBELET_CLIENT, KUBELET_SERVING];

/// The built-in signer of PodCertificateRequests.
pub const SPIFFE: &str = "corten.dev/spiffe";

pub struct SpiffeConfig {
    /// Its PEM also has the other CAs that pods are to trust.
    pub ca: Arc<Ca>,
    pub trust_domain: String,
}

/// The configuration of the signing controller.
pub struct SigningConfig {
    /// The CA for each signer name.
    pub authorities: HashMap<&'static str, Arc<Ca>>,
    /// Maximum certificate lifetime, in seconds.
    pub max_duration: i64,
}

impl SigningConfig {
    pub fn authority(&self, csr: &Value) -> Option<&Ca> {
        self.authorities.get(tree::str_at(csr, &["spec", "signerName"])).map(|ca| &**ca)
    }
}
