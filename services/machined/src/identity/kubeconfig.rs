//! Self-contained kubeconfig files.
//!
//! The format is `Config` of `k8s.io/client-go/tools/clientcmd/api/v1`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pki::Issued;

/// The path of the scheduler's kubeconfig, which points to this machine's own API server instead of the load-balancing
/// proxy.
pub(crate) const LOCAL_PATH: &str = "/etc/kubernetes/kube-scheduler.conf";

/// Renders a kubeconfig with one context and embedded credentials.
pub(crate) fn render(cluster: &str, user: &str, server: &str, ca_pem: &str, identity: &Issued) -> String {
    // Both the context and the user entry are named `USER@CLUSTER`, so that their names are unique across clusters.
    // When kubectl merges several files, it keeps only the first entry of each name.
    let context = format!("{user}@{cluster}");
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: {context:?}\n\
         contexts:\n- name: {context:?}\n  context:\n    cluster: {cluster:?}\n    user: {context:?}\n\
         clusters:\n- name: {cluster:?}\n  cluster:\n    server: {server:?}\n    certificate-authority-data: {}\n\
         users:\n- name: {context:?}\n  user:\n    client-certificate-data: {}\n    client-key-data: {}\n",
        STANDARD.encode(ca_pem),
        STANDARD.encode(&identity.cert_pem),
        STANDARD.encode(&identity.key_pem),
    )
}

/// Extracts the client certificate, as PEM, from the output of [`render`].
pub(crate) fn certificate(text: &str) -> Option<String> {
    pem(text, "client-certificate-data")
}

/// Extracts the server's URL and the settings for reaching it from the output of [`render`].
pub(crate) fn access(text: &str) -> Option<(&str, rustls::ClientConfig)> {
    let mut tls = pki::Roots::from_pem(pem(text, "certificate-authority-data")?.as_bytes()).ok()?.client();
    let identity = pki::certified_key(certificate(text)?.as_bytes(), pem(text, "client-key-data")?.as_bytes());
    pki::present(&mut tls, identity.ok()?);
    Some((field(text, "server")?.trim_matches('"'), tls))
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix(": "))
}

fn pem(text: &str, name: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(field(text, name)?).ok()?).ok()
}

/// Reduces the output of [`render`] to the server and its CAs.
pub(crate) fn server_and_cas(text: &str) -> String {
    let is_wanted = |line: &&str| ["server: ", "certificate-authority-data: "].iter().any(|key| line.starts_with(key));
    text.lines().map(str::trim).filter(is_wanted).collect()
}
