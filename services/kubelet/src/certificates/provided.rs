//! The expiry of certificates that somebody else renews, as `machined` does. Upstream shows only those that it rotates,
//! but the alerts on them matter as much here.

use std::path::Path;

use apimachinery::{config_file, tree};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::{Role, roles, rotation};
use crate::shared::Shared;

/// Reads the certificates that the kubelet does not rotate into the metrics.
pub fn read_expiries(shared: &Shared) {
    for role in [Role::Client, Role::Server].into_iter().filter(|role| roles(&shared.config).all(|own| own != *role)) {
        let pem = match role {
            Role::Client => client_certificate(&shared.kubeconfig),
            Role::Server => std::fs::read_to_string(&shared.config.tls_cert_file).ok(),
        };
        rotation(role).set_expiry(pem.and_then(|pem| pki::CertInfo::from_pem(&pem).ok()).map(|info| info.not_after));
    }
}

/// Returns the certificate of a kubeconfig's current user as PEM, if it has one.
fn client_certificate(kubeconfig: &Path) -> Option<String> {
    let config: Value = config_file::parse_lenient(&std::fs::read_to_string(kubeconfig).ok()?).ok()?;
    let named = |list: &str, name: &Value| tree::items(&config, &[list]).iter().find(|entry| entry["name"] == *name);
    let user = &named("users", &named("contexts", &config["current-context"])?["context"]["user"])?["user"];
    match user["client-certificate-data"].as_str() {
        Some(data) => String::from_utf8(STANDARD.decode(data).ok()?).ok(),
        None => std::fs::read_to_string(kubeconfig.parent()?.join(user["client-certificate"].as_str()?)).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_certificate_is_that_of_the_current_user() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubeconfig");
        std::fs::write(dir.path().join("own.crt"), "file").unwrap();
        let users = "[{name: a, user: {client-certificate-data: ZGF0YQ==}}, \
            {name: b, user: {client-certificate: own.crt}}, {name: c, user: {token: t}}]";
        for (user, expected) in [("a", Some("data")), ("b", Some("file")), ("c", None)] {
            let contexts = format!("[{{name: x, context: {{user: {user}}}}}]");
            std::fs::write(&path, format!("current-context: x\ncontexts: {contexts}\nusers: {users}\n")).unwrap();
            assert_eq!(client_certificate(&path).as_deref(), expected);
        }
    }
}
