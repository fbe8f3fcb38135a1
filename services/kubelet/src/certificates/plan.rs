//! Builds CSRs, interprets their status and schedules renewal. Pure.

use std::net::IpAddr;

use pki::IssueRequest;
use serde_json::{Value, json};

use super::error::CertificateError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Client,
    Server,
}

impl Role {
    /// Returns upstream's file name prefix.
    pub fn stem(self) -> &'static str {
        match self {
            Role::Client => "kubelet-client",
            Role::Server => "kubelet-server",
        }
    }

    fn signer(self) -> &'static str {
        match self {
            Role::Client => "kubernetes.io/kube-apiserver-client-kubelet",
            Role::Server => "kubernetes.io/kubelet-serving",
        }
    }

    /// Omits "key encipherment", which does not apply to EC keys.
    fn usages(self) -> [&'static str; 2] {
        ["digital signature", if self == Role::Client { "client auth" } else { "server auth" }]
    }

    /// Returns the subject and the subject alternative names.
    pub fn names(self, node: &str, ips: &[String]) -> IssueRequest {
        let own = self == Role::Server;
        let ips: Vec<IpAddr> = ips.iter().filter(|_| own).filter_map(|ip| ip.parse().ok()).collect();
        IssueRequest {
            common_name: format!("system:node:{node}"),
            organizations: vec!["system:nodes".into()],
            dns_names: if own { vec![node.to_owned()] } else { Vec::new() },
            ips,
            ..IssueRequest::default()
        }
    }
}

/// Builds the CertificateSigningRequest from a base64-encoded PEM request.
pub fn object(role: Role, request: &str) -> Value {
    json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"generateName": "csr-"},
        "spec": {"request": request, "signerName": role.signer(), "usages": role.usages()},
    })
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CsrStatus {
    /// Not yet approved, or not yet signed.
    Pending,
    /// The certificate as base64-encoded PEM.
    Issued(String),
    /// Denied or failed, with the message.
    Refused(String),
}

pub fn csr_status(csr: &Value) -> CsrStatus {
    let conditions = csr["status"]["conditions"].as_array().into_iter().flatten();
    let mut approved = false;
    for condition in conditions.filter(|c| c["status"] != "False") {
        let text = |field: &str| condition[field].as_str().unwrap_or_default().to_owned();
        match condition["type"].as_str() {
            Some("Denied") => {
                return CsrStatus::Refused(format!(
                    "certificate signing request is denied, reason: {}, message: {}",
                    text("reason"),
                    text("message")
                ));
            }
            Some("Failed") => {
                return CsrStatus::Refused(format!(
                    "certificate signing request failed, reason: {}, message: {}",
                    text("reason"),
                    text("message")
                ));
            }
            Some("Approved") => approved = true,
            _ => {}
        }
    }
    match csr["status"]["certificate"].as_str() {
        Some(certificate) if approved && !certificate.is_empty() => CsrStatus::Issued(certificate.to_owned()),
        _ => CsrStatus::Pending,
    }
}

/// Returns the rotation deadline in Unix seconds: 70 to 90 % into the lifetime for a `jitter` of 0 to 1, so that nodes
/// do not all renew at once.
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    reason = "lifetimes are far below 2^53 seconds"
)]
pub fn renew_at(not_before: i64, not_after: i64, jitter: f64) -> i64 {
    let lifetime = (not_after - not_before) as f64;
    not_before + (lifetime * (0.7 + 0.2 * jitter)).round() as i64
}

/// Builds the node's kubeconfig from the bootstrap kubeconfig's current cluster and the certificate file `pem`.
pub fn kubeconfig(bootstrap: &Value, pem: &str) -> Result<Value, CertificateError> {
    let entry = |list: &str, name: &Value| {
        let mut all = bootstrap[list].as_array().into_iter().flatten();
        all.find(|e| e["name"] == *name)
            .cloned()
            .ok_or_else(|| CertificateError::UndefinedKubeconfigEntry { list: list.to_owned(), name: name.clone() })
    };
    let context = entry("contexts", &bootstrap["current-context"])?;
    let cluster = entry("clusters", &context["context"]["cluster"])?;
    Ok(json!({
        "apiVersion": "v1", "kind": "Config",
        "clusters": [{"name": "default-cluster", "cluster": cluster["cluster"]}],
        "contexts": [{"name": "default-context", "context": {"cluster": "default-cluster", "user": "default-auth", "namespace": "default"}}],
        "current-context": "default-context",
        "users": [{"name": "default-auth", "user": {"client-certificate": pem, "client-key": pem}}],
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_between_70_and_90_percent() {
        for (jitter, at) in [(0.0, 1700), (0.5, 1800), (1.0, 1900)] {
            assert_eq!(renew_at(1000, 2000, jitter), at);
        }
    }

    #[test]
    fn csrs_use_well_known_signers() {
        let client = object(Role::Client, "R");
        assert_eq!(client["spec"]["signerName"], "kubernetes.io/kube-apiserver-client-kubelet");
        assert_eq!(client["spec"]["usages"], json!(["digital signature", "client auth"]));
        let names = Role::Server.names("n", &["192.0.2.1".into()]);
        assert_eq!((names.common_name.as_str(), names.organizations[0].as_str()), ("system:node:n", "system:nodes"));
        assert_eq!((names.dns_names.len(), names.ips.len()), (1, 1));
        assert!(Role::Client.names("n", &["192.0.2.1".into()]).ips.is_empty());
    }

    #[test]
    fn csr_status_is_classified() {
        let csr = |kind: &str, certificate: Value| {
            csr_status(
                &json!({"status": {"conditions": [{"type": kind, "status": "True", "reason": "R", "message": "M"}], "certificate": certificate}}),
            )
        };
        assert_eq!(csr_status(&json!({})), CsrStatus::Pending);
        assert_eq!(csr("Approved", Value::Null), CsrStatus::Pending);
        assert_eq!(csr("Approved", "Q0VSVA==".into()), CsrStatus::Issued("Q0VSVA==".into()));
        assert_eq!(
            csr("Denied", Value::Null),
            CsrStatus::Refused("certificate signing request is denied, reason: R, message: M".into())
        );
        assert!(matches!(csr("Failed", Value::Null), CsrStatus::Refused(_)));
    }

    #[test]
    fn a_bootstrapped_node_keeps_its_cluster() {
        let bootstrap = json!({"current-context": "x", "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": "https://s"}}], "users": [{"name": "u", "user": {"token": "t"}}]});
        let config = kubeconfig(&bootstrap, "/pki/kubelet-client-current.pem").unwrap();
        assert_eq!(config["clusters"][0]["cluster"]["server"], "https://s");
        assert_eq!(config["users"][0]["user"]["client-key"], "/pki/kubelet-client-current.pem");
        assert!(config["users"][0]["user"].get("token").is_none());
        assert!(kubeconfig(&json!({"current-context": "y"}), "p").is_err());
    }
}
