//! The files of CRI-O, which runs the pods instead of containerd if `machine.runtime` says so.
//!
//! containerd stays on such a machine as the store of imported images, and pulls upgrades and layers. The module
//! `images::crio` copies the imported images from there.
//!
//! The formats are in crio.conf(5), containers-registries.conf(5), containers-auth.json(5) and containers-certs.d(5).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use machine_config::{ContainerRuntime, Credentials, Registries, Runtime, Settings};
use node_services::SERVICES;
use serde_json::{Value, json};

use crate::host::files::Entry;
use crate::machine::Paths;

pub(crate) const SERVICE: &str = "crio";
/// The `root` of crio.conf.
pub(crate) const STORAGE: &str = "/var/lib/crio/storage";
/// CRI-O creates this file once it has synced [`STORAGE`] at its end, and removes it at its start.
pub(crate) const CLEAN_SHUTDOWN: &str = "/var/lib/crio/storage/clean.shutdown";
/// The place of containerd's credentials, instead of [`cri_api::logins::FILE`], where the kubelet would find them.
/// CRI-O sends the credentials of a request to the image's registry, even if they name a mirror as their server.
pub(crate) const CONTAINERD_LOGINS: &str = "/run/corten/containerd-logins.json";

const CONFIG: &str = "/run/corten/crio/crio.conf";
const CONFIG_DIRECTORY: &str = "/run/corten/crio/crio.conf.d";
const REGISTRIES: &str = "/run/corten/crio/registries.conf";
const REGISTRIES_DIRECTORY: &str = "/run/corten/crio/registries.conf.d";
const AUTH: &str = "/run/corten/crio/auth.json";
const POLICY: &str = "/run/corten/crio/policy.json";
/// CRI-O has no setting for this directory.
const CERTIFICATES: &str = "/etc/containers/certs.d";
const CONMON: &str = "/run/corten/layers/cri-o/usr/bin/conmon";

/// Returns true if CRI-O runs the pods in this boot. It is false until the services' files have been written.
pub(crate) fn is_selected(paths: &Paths) -> bool {
    SERVICES.iter().any(|spec| spec.name == SERVICE && paths.at(spec.args_file()).exists())
}

/// Returns the socket of the runtime that runs the pods, whichever that is.
pub(crate) fn cri_socket(paths: &Paths) -> PathBuf {
    let runtime = if is_selected(paths) { ContainerRuntime::Crio } else { ContainerRuntime::Containerd };
    paths.at(runtime.socket())
}

pub(crate) fn args() -> Vec<String> {
    vec![
        format!("--config={CONFIG}"),
        format!("--config-dir={CONFIG_DIRECTORY}"),
        format!("--registries-conf={REGISTRIES}"),
        format!("--registries-conf-dir={REGISTRIES_DIRECTORY}"),
    ]
}

/// Renders the files that follow from the machine configuration.
pub(crate) fn files(settings: &Settings) -> Vec<Entry> {
    let registries = &settings.registries;
    let policy = json!({"default": [{"type": "insecureAcceptAnything"}]});
    let mut files = vec![
        Entry::secret(CONFIG, config(settings)),
        Entry::secret(REGISTRIES, registries_conf(registries)),
        Entry::secret(AUTH, auth(registries).to_string()),
        Entry::secret(POLICY, policy.to_string()),
    ];
    for (host, registry) in &registries.config {
        let Some(tls) = &registry.tls else { continue };
        let path = |file: &str| format!("{CERTIFICATES}/{}/{file}", registry_name(host));
        files.extend(tls.ca.iter().map(|pem| Entry::public(path("ca.crt"), pem)));
        if let Some(identity) = &tls.client_identity {
            files.push(Entry::public(path("client.cert"), &identity.cert));
            files.push(Entry::secret(path("client.key"), &identity.key));
        }
    }
    files
}

/// Renders the files that make `server` the first mirror of `repositories`, and that protect the images with the names
/// in `pinned` from the kubelet's garbage collection. CRI-O reads them again on SIGHUP.
pub(crate) fn import_files(
    registries: &Registries,
    server: SocketAddr,
    repositories: &BTreeSet<String>,
    pinned: &BTreeSet<String>,
) -> [Entry; 2] {
    // CRI-O would not start with a prefix that it cannot parse.
    let is_valid = |name: &&String| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./:_-".contains(&byte));
    let entry = |repository: &String| {
        let first = Source { location: format!("{server}/{}", served_name(repository)), is_insecure: true };
        registry_entry(registries, repository, Some(first))
    };
    let mirrors: String = repositories.iter().filter(is_valid).map(entry).collect();
    let pins = format!("[crio.image]\npinned_images = {}\n", json!(pinned));
    [
        Entry::secret(format!("{REGISTRIES_DIRECTORY}/imported.conf"), mirrors),
        Entry::secret(format!("{CONFIG_DIRECTORY}/imported.conf"), pins),
    ]
}

/// Returns the name under which machined serves a repository. Its registry becomes part of the path, where neither a
/// colon nor a capital letter is allowed.
pub(crate) fn served_name(repository: &str) -> String {
    repository.to_ascii_lowercase().replace(':', "_")
}

fn config(settings: &Settings) -> String {
    // The fixed part ends within the table `crio.runtime`.
    let mut text = format!("{}default_runtime = {}\n", include_str!("crio.conf"), quote(&settings.handlers.default));
    for (name, runtime) in &settings.handlers.all {
        // The machine configuration has no shims together with CRI-O.
        let Runtime::Program(path) = runtime else { continue };
        // Without systemd, conmon can only be in the cgroup of its pod. The annotations that CRI-O allows by default
        // would let a pod ask for devices.
        text += &format!(
            "\n[crio.runtime.runtimes.{}]\nruntime_path = {}\nruntime_root = \"/run/crio/runtimes/{name}\"\n\
             monitor_path = \"{CONMON}\"\nmonitor_cgroup = \"pod\"\nallowed_annotations = []\n\
             container_min_memory = \"1MiB\"\n",
            quote(name),
            quote(path),
        );
    }
    text + &format!("\n[crio.nri]\nenable_nri = {}\n", settings.nri_enabled)
}

fn auth(registries: &Registries) -> Value {
    let entry = |credentials: &Credentials| match credentials {
        Credentials::Password { username, password } => {
            json!({"auth": BASE64_STANDARD.encode(format!("{username}:{password}"))})
        }
        // An entry without a user and a password, even if they are empty, is ignored.
        Credentials::IdentityToken(token) => json!({"auth": BASE64_STANDARD.encode(":"), "identitytoken": token}),
    };
    let hosts = registries.config.iter();
    json!({"auths": hosts.filter_map(|(host, found)| Some((host, entry(found.auth.as_ref()?)))).collect::<Value>()})
}

fn registries_conf(registries: &Registries) -> String {
    let mut names: BTreeSet<&str> = registries.mirrors.keys().map(String::as_str).collect();
    let hosts = registries.config.keys().filter(|host| is_insecure(registries, host));
    names.extend(hosts.map(|host| registry_name(host)));
    let entries: String = names.into_iter().map(|name| registry_entry(registries, name, None)).collect();
    format!("unqualified-search-registries = [\"docker.io\"]\n{entries}")
}

/// A place from which CRI-O pulls. Its `location` replaces the prefix of an image's name.
struct Source {
    location: String,
    /// Accepts any certificate, and plain HTTP. CRI-O has one setting for both.
    is_insecure: bool,
}

/// Renders the table for the images whose names begin with `prefix`, which is a registry or a repository. CRI-O tries
/// the mirrors in order, and then the table's own location. Only the longest prefix counts, so the table of a
/// repository repeats the mirrors of its registry.
fn registry_entry(registries: &Registries, prefix: &str, first: Option<Source>) -> String {
    let (name, path) = prefix.split_at(prefix.find('/').unwrap_or(prefix.len()));
    let source = |location: &str, host: &str| Source {
        location: format!("{location}{path}"),
        is_insecure: is_insecure(registries, host),
    };
    let mut sources = Vec::from_iter(first);
    let mirror = registries.mirrors.get(name);
    if let Some(mirror) = mirror {
        sources.extend(mirror.endpoints.iter().filter_map(|end| Some(source(&mirror.location(end)?, &end.host))));
    }
    if mirror.is_none_or(|mirror| !mirror.skip_fallback) {
        sources.push(source(name, Registries::host_of(name)));
    }
    let Some((last, before)) = sources.split_last() else { return String::new() };
    let fields =
        |source: &Source| format!("location = {}\ninsecure = {}\n", quote(&source.location), source.is_insecure);
    let mirrors: String = before.iter().map(|source| format!("[[registry.mirror]]\n{}", fields(source))).collect();
    format!("\n[[registry]]\nprefix = {}\n{}{mirrors}", quote(prefix), fields(last))
}

/// The answer is the same for all uses of a host, because CRI-O does not start if two tables differ in it.
fn is_insecure(registries: &Registries, host: &str) -> bool {
    let tls = registries.config.get(host).and_then(|registry| registry.tls.as_ref());
    let mut endpoints = registries.mirrors.values().flat_map(|mirror| &mirror.endpoints);
    tls.is_some_and(|tls| tls.insecure_skip_verify)
        || endpoints.any(|endpoint| endpoint.host == host && endpoint.url.starts_with("http://"))
}

/// The inverse of [`Registries::host_of`].
fn registry_name(host: &str) -> &str {
    if host == Registries::host_of("docker.io") { "docker.io" } else { host }
}

/// Quotes a string for TOML, whose escapes include those that JSON uses.
fn quote(text: &str) -> String {
    Value::from(text).to_string()
}

#[cfg(test)]
mod tests;
