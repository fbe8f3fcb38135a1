//! Derives the settings for outgoing connections from the configuration. This module does no I/O.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use daemon::web::{ClusterDns, Egress, Proxy, ProxyUrl};
use machine_config::{Config, ContainerRuntime, HttpProxy};
use node_services::SERVICES;

use crate::crio;
use crate::host::files::Entry;
use crate::identity::credentials::Node;

const TRUSTED_ROOTS: &str = "/run/corten/trusted-roots.crt";
const DNS_PORT: u16 = 53;

/// Returns the settings of the services. `machines` are the names and addresses of the cluster's machines.
pub(super) fn egress(config: &Config, machines: BTreeSet<String>) -> Egress {
    let proxy = config.machine.settings.proxy.as_ref().map(|proxy| Proxy {
        http: proxy.http.clone().map(ProxyUrl),
        https: proxy.https.clone().map(ProxyUrl),
        no_proxy: no_proxy(config, proxy),
        direct_hosts: machines.into_iter().chain([config.cluster.endpoint.host.to_ascii_lowercase()]).collect(),
    });
    let aliases = config.machine.network.extra_hosts.iter().flat_map(|entry| &entry.aliases);
    let cluster_dns = ClusterDns {
        domain: config.cluster.dns_domain.clone(),
        servers: dns_servers(config).into_iter().map(|ip| SocketAddr::new(ip, DNS_PORT)).collect(),
        static_hosts: aliases.map(|name| name.to_ascii_lowercase()).collect(),
    };
    Egress { proxy: proxy.unwrap_or_default(), trusted_roots: trusted_roots(config), cluster_dns: Some(cluster_dns) }
}

/// Lists the name servers of the pods, which an administrator with another cluster DNS may have changed.
fn dns_servers(config: &Config) -> Vec<IpAddr> {
    let kubelet = &config.machine.kubelet;
    let flags = kubelet.extra_args.get("cluster-dns").into_iter().flatten().flat_map(|list| list.split(','));
    let field = kubelet.extra_config.get("clusterDNS").and_then(|list| list.as_array());
    let given = flags.chain(field.into_iter().flatten().filter_map(|address| address.as_str()));
    let servers: Vec<IpAddr> = given.filter_map(|address| address.parse().ok()).collect();
    if servers.is_empty() { config.cluster.dns_service_ips() } else { servers }
}

fn trusted_roots(config: &Config) -> String {
    config.machine.settings.trusted_roots.join("\n")
}

/// Adds the cluster's ranges, addresses and Service names to the administrator's exceptions. Loopback addresses, among
/// them that of containerd's streaming server, need no entry in either client.
fn no_proxy(config: &Config, proxy: &HttpProxy) -> Vec<String> {
    let cluster = &config.cluster;
    let mut entries = proxy.no_proxy.clone();
    entries.extend([".svc".to_owned(), format!(".svc.{}", cluster.dns_domain)]);
    entries.extend(cluster.pod_subnets.iter().chain(&cluster.service_subnets).map(ToString::to_string));
    entries.extend(cluster.virtual_ip.iter().map(|ip| ip.address.to_string()));
    entries.extend(cluster.endpoint.host.parse::<IpAddr>().ok().map(|ip| ip.to_string()));
    entries
}

/// Returns containerd's environment, and the file with the private CAs. A change of either restarts containerd, which
/// reads them only once. That is why the addresses of the other machines, which change often, are left out.
///
/// CRI-O gets the same environment. Containers do not inherit it: theirs comes from the image and the pod alone.
pub(crate) fn containerd_files(config: &Config, node: &Node) -> Vec<Entry> {
    let settings = &config.machine.settings;
    let mut lines = Vec::new();
    let mut files = Vec::new();
    if let Some(proxy) = &settings.proxy {
        lines.extend(proxy.http.iter().map(|url| format!("HTTP_PROXY={url}\n")));
        lines.extend(proxy.https.iter().map(|url| format!("HTTPS_PROXY={url}\n")));
        let mut entries = no_proxy(config, proxy);
        entries.extend(node.ips().map(|ip| ip.to_string()));
        // CNI plugins inherit this environment, and some of them call the API server at the cluster's endpoint.
        let endpoint = &config.cluster.endpoint.host;
        if !entries.contains(endpoint) {
            entries.push(endpoint.clone());
        }
        lines.push(format!("NO_PROXY={}\n", entries.join(",")));
    }
    if !settings.trusted_roots.is_empty() {
        // Go trusts the file and the directory together. The directory holds the public CAs.
        lines.push(format!("SSL_CERT_FILE={TRUSTED_ROOTS}\nSSL_CERT_DIR=/etc/ssl/certs\n"));
        files.push(Entry::public(TRUSTED_ROOTS, trusted_roots(config)));
    }
    // The file exists even if it is empty, because only a changed file causes a restart, and a removed one does not.
    let has_crio = settings.runtime == ContainerRuntime::Crio;
    let runtimes = SERVICES.iter().filter(|spec| spec.name == "containerd" || (has_crio && spec.name == crio::SERVICE));
    files.extend(runtimes.map(|spec| Entry::secret(spec.environment_file(), lines.concat())));
    files
}

#[cfg(test)]
mod tests {
    use machine_config::Document;

    use super::*;
    use crate::subsystems::services::args;
    use crate::tests::{document, node};

    const PROXY: &str = "machine: {proxy: {httpProxy: 'http://p', httpsProxy: 'http://u:x7351@p', noProxy: [lan]}}\n\
                         cluster: {endpoint: 'https://api.example:6443', virtualIP: {address: 192.0.2.100}}";

    fn config(patch: &str) -> Config {
        Document::read("c", &document().0).unwrap().patch("p", patch).unwrap().check().unwrap()
    }

    #[test]
    fn the_cluster_bypasses_the_proxy() {
        let egress = egress(&config(PROXY), ["n2".to_owned(), "198.51.100.2".to_owned()].into());
        let is_proxied = |host: &str| egress.proxy_for(&format!("https://{host}").parse().unwrap()).is_some();
        let inside = "a.b.svc a.b.svc.cluster.local 10.96.0.7 10.244.3.4 192.0.2.100 api.example n2 198.51.100.2 a.lan";
        for host in inside.split(' ') {
            assert!(!is_proxied(host), "{host}");
        }
        for host in ["registry.example", "a.api.example", "a.n2", "198.51.100.3"] {
            assert!(is_proxied(host), "{host}");
        }
    }

    #[test]
    fn services_ask_the_name_server_of_the_pods() {
        for (patch, expected) in [
            ("{}", "10.96.0.10:53"),
            ("machine: {kubelet: {extraConfig: {clusterDNS: [169.254.20.10]}}}", "169.254.20.10:53"),
        ] {
            let dns = egress(&config(patch), BTreeSet::new()).cluster_dns.unwrap();
            assert_eq!(dns.servers, [expected.parse().unwrap()]);
        }
    }

    #[test]
    fn only_the_environment_of_containerd_has_the_password_and_the_private_cas() {
        let mut config = config(PROXY);
        config.machine.settings.trusted_roots = vec!["PRIVATE ROOT".to_owned()];
        let cgroup_v2 = true;
        let files = args::files(&config, &node(), cgroup_v2);
        let with = |text: &str| Vec::from_iter(files.iter().filter(|file| file.content.contains(text)));
        let [environment] = with("x7351")[..] else { panic!("{:?}", with("x7351")) };
        assert!(environment.secret && environment.path == "/run/corten/env/containerd");
        let no_proxy =
            format!("lan,.svc,.svc.cluster.local,10.244.0.0/16,10.96.0.0/12,192.0.2.100,{},api.example", node().ip);
        assert!(environment.content.contains(&format!("\nNO_PROXY={no_proxy}\n")), "{}", environment.content);
        assert_eq!(with(TRUSTED_ROOTS), [environment]);
        assert_eq!(Vec::from_iter(with("PRIVATE ROOT").iter().map(|file| file.path.as_str())), [TRUSTED_ROOTS]);
    }
}
