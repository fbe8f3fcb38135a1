//! Renders containerd's main configuration file, and one hosts.toml per registry. This module does no I/O.
//!
//! containerd reads a hosts.toml at each pull. Credentials cannot go there, because hosts.toml supports only static
//! headers, which do not work with token authentication. Instead, they are written to a separate file (see
//! [`logins`](mod@logins)), and sent with each CRI request to pull an image.
//!
//! The formats are in containerd's `docs/hosts.md` and `docs/cri/config.md`.

use std::collections::{BTreeMap, BTreeSet};

use cri_api::logins;
use cri_api::v1::AuthConfig;
use device_api::NETWORKS_ANNOTATION;
use machine_config::{Credentials, Mirror, MirrorEndpoint, Registries, RegistryTls, Runtime, RuntimeHandlers};
use serde_json::Value;

use crate::host::files::Entry;
use crate::images::registry;

pub(crate) const CONFIG: &str = "/run/corten/containerd.toml";
/// The `config_path` of config.toml.
const HOSTS: &str = "/run/containerd/certs.d";
const CERTIFICATES: &str = "/run/containerd/tls";
const OCI_RUNTIMES: &str = r#"plugins."io.containerd.cri.v1.runtime".containerd"#;
const NRI: &str = r#"plugins."io.containerd.nri.v1.nri""#;
/// Some releases of containerd ignore a hosts.toml that lacks this table.
const HOST_TABLE: &str = "\n[host]\n";

/// Returns all files to write: the main configuration, the credentials, the TLS files and each hosts.toml.
pub(crate) fn files(registries: &Registries, handlers: &RuntimeHandlers, nri_enabled: bool) -> Vec<Entry> {
    let mut config = include_str!("config.toml").to_owned();
    config += &format!("\n[{OCI_RUNTIMES}]\ndefault_runtime_name = {}\n", quote(&handlers.default));
    config.extend(handlers.all.iter().map(|(name, runtime)| handler(name, runtime)));
    config += &format!("\n[{NRI}]\ndisable = {}\n", !nri_enabled);
    let mut files =
        vec![Entry::secret(CONFIG, config), Entry::secret(logins::FILE, logins::encode(&logins(registries)))];
    // A registry needs a hosts.toml if it has mirrors or TLS settings. Peers are a mirror for all registries.
    let mut names: BTreeSet<&str> = registries.mirrors.keys().map(String::as_str).collect();
    names.extend(registries.peers_enabled.then_some(Registries::ANY));
    for (host, registry) in &registries.config {
        let Some(tls) = &registry.tls else { continue };
        files.extend(certificate_files(host, tls));
        // Docker Hub's TLS settings are configured under its real host name, but containerd looks for Docker Hub's
        // hosts.toml under the name `docker.io`.
        names.insert(if host == Registries::host_of("docker.io") { "docker.io" } else { host });
    }
    for name in names {
        let directory = if name == Registries::ANY { "_default" } else { name };
        files.push(Entry::secret(format!("{HOSTS}/{directory}/hosts.toml"), hosts(registries, name)));
    }
    files
}

/// Renders the TOML table of a runtime handler, which a RuntimeClass can name.
fn handler(name: &str, runtime: &Runtime) -> String {
    let fields = match runtime {
        Runtime::Program(path) => {
            format!("runtime_type = \"io.containerd.runc.v2\"\noptions.BinaryName = {}", quote(path))
        }
        Runtime::Shim(path) => format!("runtime_type = \"io.containerd.{name}.v2\"\nruntime_path = {}", quote(path)),
    };
    // The annotation is passed on so that the hook that moves NICs into a pod can read it without the API server.
    format!(
        "\n[{OCI_RUNTIMES}.runtimes.{}]\npod_annotations = [{}]\n{fields}\n",
        quote(name),
        quote(NETWORKS_ANNOTATION)
    )
}

/// Lists for each registry the credentials of the hosts that a pull may contact, in the order of the attempts.
fn logins(registries: &Registries) -> BTreeMap<&str, Vec<AuthConfig>> {
    let login = |host: &str| {
        let base = AuthConfig { server_address: format!("https://{host}"), ..AuthConfig::default() };
        Some(match registries.config.get(host)?.auth.clone()? {
            Credentials::Password { username, password } => AuthConfig { username, password, ..base },
            Credentials::IdentityToken(identity_token) => AuthConfig { identity_token, ..base },
        })
    };
    let logins_of = |name| {
        let mirror = mirror_of(registries, name);
        let endpoints = mirror.into_iter().flat_map(|mirror| &mirror.endpoints);
        let mut hosts: Vec<&str> = endpoints.map(|endpoint| endpoint.host.as_str()).collect();
        if mirror.is_none_or(|mirror| !mirror.skip_fallback) {
            hosts.push(Registries::host_of(name));
        }
        let key = if name == Registries::ANY { logins::ANY } else { name };
        (key, hosts.into_iter().filter_map(login).collect())
    };
    let names = registries.mirrors.keys().chain(registries.config.keys()).map(String::as_str);
    // `docker.io` is always listed, because its credentials are configured under the host of Docker Hub, which has a
    // different name.
    names.chain(["docker.io"]).map(logins_of).collect()
}

/// Returns the mirror of a registry, or else the mirror that is configured for all registries.
fn mirror_of<'a>(registries: &'a Registries, name: &str) -> Option<&'a Mirror> {
    registries.mirrors.get(name).or_else(|| registries.mirrors.get(Registries::ANY))
}

/// Renders a hosts.toml. containerd tries the `host` tables in order, then the server that the top level describes.
fn hosts(registries: &Registries, name: &str) -> String {
    let registry_fields = tls_fields(registries, Registries::host_of(name));
    // containerd ignores `_default` for a registry that has its own directory, even if that directory exists only for
    // TLS settings. The mirror for all registries must therefore be repeated in this registry's hosts.toml.
    let Some(mirror) = mirror_of(registries, name) else {
        return registry_fields + HOST_TABLE + &peers_table(registries);
    };
    // With `skip_fallback`, the last mirror takes the place of the registry as the top-level server.
    let (mut text, tried_first) = match mirror.endpoints.split_last() {
        Some((last, before)) if mirror.skip_fallback => {
            (format!("server = {}\n{}", quote(&last.url), endpoint_fields(registries, mirror, last)), before)
        }
        _ => (registry_fields, mirror.endpoints.as_slice()),
    };
    text += HOST_TABLE;
    text += &peers_table(registries);
    for endpoint in tried_first {
        text += &format!("\n[host.{}]\n{}", quote(&endpoint.url), endpoint_fields(registries, mirror, endpoint));
        // The top-level server keeps containerd's default of 30 seconds, because no other host is left to try.
        text += &format!("dial_timeout = \"{}ms\"\n", mirror.dial_timeout.as_millis());
    }
    text
}

/// Renders the host through which other nodes supply blobs. It lacks `resolve`, so that the registry resolves tags.
fn peers_table(registries: &Registries) -> String {
    if !registries.peers_enabled {
        return String::new();
    }
    let header = format!("{{ {} = {} }}", registry::SECRET_HEADER, quote(&registry::SECRET));
    format!("\n[host.\"http://{}\"]\ncapabilities = [\"pull\"]\nheader = {header}\n", registry::ADDRESS)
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
    let mut lines = Vec::new();
    if tls.ca.is_some() {
        lines.push(format!("ca = {ca}\n"));
    }
    if tls.client_identity.is_some() {
        lines.push(format!("client = [[{cert}, {key}]]\n"));
    }
    if tls.insecure_skip_verify {
        lines.push("skip_verify = true\n".to_owned());
    }
    lines.concat()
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
