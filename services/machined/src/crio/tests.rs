use machine_config::{Config, Document};

use super::*;
use crate::subsystems::services::args;
use crate::tests::{document, node};

const MACHINE: &str = "machine:
  runtime: cri-o
  layers: [{name: cri-o, source: 'oci://a.io/cri-o'}]
  nri: {enabled: true}
  proxy: {httpsProxy: 'http://proxy'}
  registries:
    mirrors:
      docker.io: {endpoints: ['https://m.io/v2/hub'], overridePath: true}
      a.io: {endpoints: ['https://m.io', 'http://n.io:5000'], skipFallback: true}
    config:
      m.io: {auth: {username: u, password: p}}
      docker.io: {auth: {identityToken: t}}
      b.io: {tls: {insecureSkipVerify: true}}
";

fn configuration() -> Config {
    Document::read("c", &document().0).unwrap().patch("p", MACHINE).unwrap().check().unwrap()
}

fn file(path: &str) -> Option<String> {
    let cgroup_v2 = true;
    let files = args::files(&configuration(), &node(), cgroup_v2);
    files.into_iter().find(|entry| entry.path == path).map(|entry| entry.content)
}

/// Joins the lines of a file, and leaves out its quotes.
fn flat(text: &str) -> String {
    text.replace('"', "").split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn the_kubelet_is_sent_to_crio_without_the_credentials_of_mirrors() {
    let socket = ContainerRuntime::Crio.socket();
    assert!(file("/run/corten/args/kubelet").unwrap().contains(&format!("-endpoint=unix://{socket}\n")));
    assert!(!file("/etc/kubernetes/kubelet.yaml").unwrap().contains("containerd"));
    assert_eq!(file(cri_api::logins::FILE), None);
    assert!(file(CONTAINERD_LOGINS).unwrap().contains("m.io"));
    let auths = json!({"m.io": {"auth": "dTpw"}, "registry-1.docker.io": {"auth": "Og==", "identitytoken": "t"}});
    assert_eq!(serde_json::from_str::<Value>(&file(AUTH).unwrap()).unwrap(), json!({"auths": auths}));
}

#[test]
fn crio_gets_the_paths_the_proxy_and_the_socket_of_nri() {
    let config = file(CONFIG).unwrap();
    for path in [ContainerRuntime::Crio.socket(), STORAGE, CLEAN_SHUTDOWN, AUTH, POLICY, "/usr/sbin/runc"] {
        assert!(config.contains(&quote(path)), "{path}");
    }
    assert!(config.contains("enable_nri = true"));
    assert!(file("/run/corten/containerd.toml").unwrap().contains("nri\"]\ndisable = true"));
    assert!(file("/run/corten/env/crio").unwrap().starts_with("HTTPS_PROXY=http://proxy"));
}

#[test]
fn mirrors_come_in_order_and_the_last_can_replace_the_registry() {
    let expected = "unqualified-search-registries = [docker.io]
        [[registry]] prefix = a.io location = n.io:5000 insecure = true
        [[registry.mirror]] location = m.io insecure = false
        [[registry]] prefix = b.io location = b.io insecure = true
        [[registry]] prefix = docker.io location = docker.io insecure = false
        [[registry.mirror]] location = m.io/hub insecure = false";
    assert_eq!(flat(&file(REGISTRIES).unwrap()), flat(expected));
}

#[test]
fn an_imported_repository_has_machined_ahead_of_its_mirrors() {
    let registries = configuration().machine.settings.registries;
    let repositories = ["*.io/a", "docker.io/library/web", "localhost:5000/a"].map(String::from).into();
    let pinned = ["localhost:5000/a:v1".to_owned()].into();
    let [mirrors, pins] = import_files(&registries, "127.0.0.1:9".parse().unwrap(), &repositories, &pinned);
    let expected = "[[registry]] prefix = docker.io/library/web location = docker.io/library/web insecure = false
        [[registry.mirror]] location = 127.0.0.1:9/docker.io/library/web insecure = true
        [[registry.mirror]] location = m.io/hub/library/web insecure = false
        [[registry]] prefix = localhost:5000/a location = localhost:5000/a insecure = false
        [[registry.mirror]] location = 127.0.0.1:9/localhost_5000/a insecure = true";
    assert_eq!(flat(&mirrors.content), flat(expected));
    assert_eq!(flat(&pins.content), "[crio.image] pinned_images = [localhost:5000/a:v1]");
}
