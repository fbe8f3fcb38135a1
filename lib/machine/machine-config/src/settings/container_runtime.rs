//! `machine.runtime`: the choice between containerd and CRI-O, and the settings that CRI-O cannot honour.

use super::Settings;
use crate::reader::{Field, Map};
use crate::values::Invalid;
use crate::{Mirror, MirrorEndpoint, Registries};

/// The program that runs a machine's pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ContainerRuntime {
    #[default]
    Containerd,
    Crio,
}

impl ContainerRuntime {
    /// The name of the layer that has CRI-O's programs.
    pub const CRIO_LAYER: &str = "cri-o";

    /// Returns the path of the socket at which the runtime serves the CRI.
    #[must_use]
    pub const fn socket(self) -> &'static str {
        match self {
            Self::Containerd => "/run/containerd/containerd.sock",
            Self::Crio => "/run/crio/crio.sock",
        }
    }
}

const UNSUPPORTED: &str = "cannot be combined with machine.runtime: cri-o";

pub(super) fn read(machine: &Map<'_>) -> ContainerRuntime {
    let parse = |text: &str| -> Result<_, Invalid> {
        match text {
            "containerd" => Ok(ContainerRuntime::Containerd),
            "cri-o" => Ok(ContainerRuntime::Crio),
            _ => Err("is not a container runtime (containerd or cri-o)".into()),
        }
    };
    machine.optional("runtime").and_then(|field| field.parse(parse)).unwrap_or_default()
}

/// Rejects the fields that the chosen runtime would ignore or misread.
pub(super) fn check(machine: &Map<'_>, settings: &Settings) {
    if settings.runtime != ContainerRuntime::Crio {
        return;
    }
    let reject = |path: &[&str], message: &str| {
        if let Some(field) = find(machine, path) {
            field.reject(message);
        }
    };
    let refuse = |path: &[&str], reason: &str| reject(path, &format!("{UNSUPPORTED}, {reason}"));
    if settings.layers.iter().all(|layer| layer.name != ContainerRuntime::CRIO_LAYER) {
        reject(&["runtime"], &format!("cri-o needs the layer {} in machine.layers", ContainerRuntime::CRIO_LAYER));
    }
    refuse(&["kubelet", "extraArgs", "container-runtime-endpoint"], "which has a socket of its own");
    if settings.registries.peers_enabled {
        refuse(&["registries", "peers", "enabled"], "whose images other nodes cannot read");
    }
    for name in settings.handlers.all.keys() {
        refuse(&["runtimes", name, "shim"], "which needs program instead of shim in a handler");
    }
    for (name, mirror) in &settings.registries.mirrors {
        if name == Registries::ANY {
            refuse(&["registries", "mirrors", name], "which has mirrors only for named registries");
        }
        if mirror.dial_timeout.as_secs() != 30 {
            refuse(&["registries", "mirrors", name, "dialTimeout"], "which always waits for 30s");
        }
        if mirror.endpoints.iter().any(|endpoint| mirror.location(endpoint).is_none()) {
            let reason = "which needs a host with a dot or a port, and a path that is empty or, with overridePath, \
                          is /v2 followed by a repository's name";
            refuse(&["registries", "mirrors", name, "endpoints"], reason);
        }
    }
}

/// Looks up a field below `machine`, without reporting again what its own reader has reported.
fn find<'a>(machine: &Map<'a>, path: &[&str]) -> Option<Field<'a>> {
    let child = |map: &Map<'a>, name: &str| {
        map.all().find(|(key, field)| *key == name && !field.json().is_null()).map(|(_, field)| field)
    };
    let (first, rest) = path.split_first()?;
    rest.iter().try_fold(child(machine, first)?, |parent, name| {
        if parent.json().is_object() { child(&parent.map(), name) } else { None }
    })
}

impl Mirror {
    /// Returns an endpoint as `HOST[/PREFIX]`, the start of an image's name, which is how CRI-O names a mirror. It asks
    /// for `/v2/PREFIX/REPOSITORY`. Returns `None` if the endpoint has no such form.
    #[must_use]
    pub fn location(&self, endpoint: &MirrorEndpoint) -> Option<String> {
        let MirrorEndpoint { url, host } = endpoint;
        let path = url.split_once("://")?.1.strip_prefix(host.as_str())?.trim_end_matches('/');
        let prefix = match path {
            "" if !self.override_path => "",
            "/v2" => "",
            _ if self.override_path && path.starts_with("/v2/") => &path["/v2".len()..],
            _ => return None,
        };
        let is_plain = |word: &str| !word.is_empty() && word.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9'));
        let is_repository = prefix.split(['/', '.', '_', '-']).skip(1).all(is_plain);
        // Any other first component of an image's name is a user of Docker Hub.
        let is_registry = host.contains(['.', ':']) || host == "localhost";
        (is_registry && is_repository).then(|| format!("{host}{prefix}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Document;
    use crate::tests::documents;

    const CRIO: &str = "machine: {runtime: cri-o, layers: [{name: cri-o, source: 'oci://a.io/cri-o'}]}";

    fn problems(patches: &[&str]) -> Vec<String> {
        let base = Document::read("c", &documents().worker).unwrap();
        let document = patches.iter().fold(base, |document, patch| document.patch("p", patch).unwrap());
        let problems = document.validate(crate::read::document).err();
        problems.into_iter().flat_map(|problems| problems.list).map(|problem| problem.path).collect()
    }

    #[test]
    fn crio_needs_its_layer() {
        assert_eq!(problems(&[CRIO]), [""; 0]);
        assert_eq!(problems(&["machine: {runtime: cri-o}"]), ["machine.runtime"]);
        assert_eq!(problems(&["machine: {runtime: docker}"]), ["machine.runtime"]);
    }

    #[test]
    fn what_crio_cannot_do_is_refused_by_name() {
        for (fields, path) in [
            ("runtimes: {a: {shim: /a}}", "runtimes.a.shim"),
            ("registries: {peers: {enabled: true}}", "registries.peers.enabled"),
            ("registries: {mirrors: {'*': {endpoints: ['https://m.io']}}}", "registries.mirrors.*"),
            ("registries: {mirrors: {a: {endpoints: ['https://m.io/b']}}}", "registries.mirrors.a.endpoints"),
            (
                "registries: {mirrors: {a: {endpoints: ['https://m.io'], dialTimeout: 2s}}}",
                "registries.mirrors.a.dialTimeout",
            ),
            (
                "kubelet: {extraArgs: {container-runtime-endpoint: 'unix:///run/containerd/containerd.sock'}}",
                "kubelet.extraArgs.container-runtime-endpoint",
            ),
        ] {
            let patch = format!("machine: {{{fields}}}");
            assert_eq!(problems(&[&patch]), [""; 0], "{fields}");
            assert_eq!(problems(&[&patch, CRIO]), [format!("machine.{path}")], "{fields}");
        }
    }

    #[test]
    fn an_endpoint_becomes_the_start_of_an_image_name() {
        for (host, path, override_path, expected) in [
            ("m.io", "", false, Some("m.io")),
            ("m:5000", "/", false, Some("m:5000")),
            ("m.io", "/v2", false, Some("m.io")),
            ("m.io", "/v2/docker-hub/a.b/", true, Some("m.io/docker-hub/a.b")),
            ("m", "", false, None),
            ("m.io", "", true, None),
            ("m.io", "/v2/hub", false, None),
            ("m.io", "/hub/v2", true, None),
            ("m.io", "/v2/Hub", true, None),
        ] {
            let endpoint = MirrorEndpoint { url: format!("https://{host}{path}"), host: host.to_owned() };
            let dial_timeout = std::time::Duration::ZERO;
            let mirror = Mirror { endpoints: Vec::new(), override_path, skip_fallback: false, dial_timeout };
            assert_eq!(mirror.location(&endpoint).as_deref(), expected, "{}", endpoint.url);
        }
    }
}
