//! The configuration files of containerd: its own, and one hosts.toml per registry. Pure.
//!
//! containerd reads a hosts.toml at each pull. Credentials cannot go there: a static header does not get past a token
//! service. They go into its own configuration, which it reads only at startup.
//!
//! The formats are in containerd's `docs/hosts.md` and `docs/cri/config.md`.

use std::collections::BTreeSet;

use machine_config::{Credentials, Mirror, MirrorEndpoint, Registries, RegistryTls};
use serde_json::Value;

use crate::host::files::Entry;

pub(crate) const CONFIG: &str = "/run/corten/containerd.toml";
/// The `config_path` of config.toml.
const HOSTS: &str = "/run/containerd/certs.d";
const CERTIFICATES: &str = "/run/containerd/tls";
/// Older releases of containerd 1.7 ignore a hosts.toml that lacks this table.
const HOST_TABLE: &str = "\n[host]\n";

pub(crate) fn files(registries: &Registries) -> Vec<Entry> {
    let mut files = vec![Entry::secret(CONFIG, include_str!("config.toml").to_owned() + &credentials(registries))];
    let mut names: BTreeSet<&str> = registries.mirrors.keys().map(String::as_str).collect();
    for (host, registry) in &registries.config {
        let Some(tls) = &registry.tls else { continue };
        files.extend(certificate_files(host, tls));
        names.insert(if host == Registries::host_of("docker.io") { "docker.io" } else { host });
    }
    for name in names {
        let directory = if name == Registries::ANY { "_default" } else { name };
        files.push(Entry::secret(format!("{HOSTS}/{directory}/hosts.toml"), hosts(registries, name)));
    }
    files
}

fn credentials(registries: &Registries) -> String {
    let mut text = String::new();
    for (host, registry) in &registries.config {
        let fields = match &registry.auth {
            Some(Credentials::Password { username, password }) => {
                format!("username = {}\npassword = {}", quote(username), quote(password))
            }
            Some(Credentials::IdentityToken(token)) => format!("identitytoken = {}", quote(token)),
            None => continue,
        };
        text += &format!("\n[plugins.\"io.containerd.grpc.v1.cri\".registry.configs.{}.auth]\n{fields}\n", quote(host));
    }
    text
}

/// Renders a hosts.toml. containerd tries the `host` tables in order, then the server that the top level describes.
fn hosts(registries: &Registries, name: &str) -> String {
    let own = tls_fields(registries, Registries::host_of(name));
    // A registry's own directory hides `_default`, even if it exists only for the sake of TLS.
    let Some(mirror) = registries.mirrors.get(name).or_else(|| registries.mirrors.get(Registries::ANY)) else {
        return own + HOST_TABLE;
    };
    let (mut text, before) = match mirror.endpoints.split_last() {
        Some((last, before)) if mirror.skip_fallback => {
            (format!("server = {}\n{}", quote(&last.url), endpoint_fields(registries, mirror, last)), before)
        }
        _ => (own, mirror.endpoints.as_slice()),
    };
    text += HOST_TABLE;
    for endpoint in before {
        text += &format!("\n[host.{}]\n{}", quote(&endpoint.url), endpoint_fields(registries, mirror, endpoint));
    }
    text
}

fn endpoint_fields(registries: &Registries, mirror: &Mirror, endpoint: &MirrorEndpoint) -> String {
    let path = if mirror.override_path { "override_path = true\n" } else { "" };
    format!("capabilities = [\"pull\", \"resolve\"]\n{path}{}", tls_fields(registries, &endpoint.host))
}

fn tls_fields(registries: &Registries, host: &str) -> String {
    let Some(tls) = registries.config.get(host).and_then(|registry| registry.tls.as_ref()) else {
        return String::new();
    };
    let [ca, cert, key] = certificate_paths(host).map(|path| quote(&path));
    let fields = [
        tls.ca.as_ref().map(|_| format!("ca = {ca}\n")),
        tls.client_identity.as_ref().map(|_| format!("client = [[{cert}, {key}]]\n")),
        tls.insecure_skip_verify.then(|| "skip_verify = true\n".to_owned()),
    ];
    fields.into_iter().flatten().collect()
}

fn certificate_paths(host: &str) -> [String; 3] {
    ["ca.crt", "client.crt", "client.key"].map(|name| format!("{CERTIFICATES}/{host}/{name}"))
}

fn certificate_files(host: &str, tls: &RegistryTls) -> Vec<Entry> {
    let [ca, cert, key] = certificate_paths(host);
    let mut files: Vec<Entry> = tls.ca.iter().map(|pem| Entry::public(&ca, pem)).collect();
    if let Some(identity) = &tls.client_identity {
        files.extend([Entry::public(cert, &identity.cert), Entry::secret(key, &identity.key)]);
    }
    files
}

/// Quotes a string for TOML, whose escapes include those that JSON uses.
fn quote(text: &str) -> String {
    Value::from(text).to_string()
}

#[cfg(test)]
mod tests;
