//! Self-contained kubeconfig files.
//!
//! The format is `Config` of `k8s.io/client-go/tools/clientcmd/api/v1`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pki::Issued;

/// One of the kubeconfigs that name the machine's own API server instead of the balancer.
pub(crate) const OWN_SERVER: &str = "/etc/kubernetes/kube-scheduler.conf";

/// Renders a kubeconfig with one context and embedded credentials.
pub(crate) fn render(cluster: &str, user: &str, server: &str, ca_pem: &str, identity: &Issued) -> String {
    // The credentials get this name too: of several merged files, kubectl keeps only the first entry of a name.
    let context = format!("{user}@{cluster}");
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: {context:?}\ncontexts:\n- name: {context:?}\n  context:\n    cluster: {cluster:?}\n    user: {context:?}\n\
         clusters:\n- name: {cluster:?}\n  cluster:\n    server: {server:?}\n    certificate-authority-data: {}\n\
         users:\n- name: {context:?}\n  user:\n    client-certificate-data: {}\n    client-key-data: {}\n",
        STANDARD.encode(ca_pem),
        STANDARD.encode(&identity.cert_pem),
        STANDARD.encode(&identity.key_pem),
    )
}

/// Extracts the client certificate, as PEM, from the output of [`render`].
pub(crate) fn certificate(text: &str) -> Option<String> {
    let data = text.lines().find_map(|line| line.trim().strip_prefix("client-certificate-data: "))?;
    String::from_utf8(STANDARD.decode(data).ok()?).ok()
}

/// Reduces the output of [`render`] to the server and its CAs.
pub(crate) fn server(text: &str) -> String {
    let is_wanted = |line: &&str| ["server: ", "certificate-authority-data: "].iter().any(|key| line.starts_with(key));
    text.lines().map(str::trim).filter(is_wanted).collect()
}
