//! Tests of the generated files, and of the machine API over loopback TLS with a fake PID 1.
//!
//! The argument "c" is the file name that a configuration has in error messages. The *store* is Corten's etcd.

use std::collections::{BTreeMap, HashMap};
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::fs::WriteOptions;
use daemon::{Shutdown, ShutdownTrigger};
use hyper_util::rt::TokioIo;
use init_api::{Reply, Request, Service, State, Target};
use machine_api::v1::machine_service_client::MachineServiceClient;
use machine_api::v1::*;
use machine_config::{Authority, Config, NewCluster, Role, Secrets};
use pki::{Ca, CertInfo, IssueRequest, Issued, KeyPair};
use rustls_pki_types::ServerName;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::api::{self, Api, Guard};
use crate::config::apply::{Applier, UnjoinedApplier};
use crate::config::{self, ValidConfig};
use crate::host::files;
use crate::identity::credentials::{self, MACHINE_CA, Node};
use crate::machine::Machine;
use crate::subsystems::services::{self, args};

/// The value of the argument `cgroup_v2` of `args::files`, as on a real machine.
const CGROUP_V2: bool = true;

/// Generates a control-plane configuration for a new cluster. Returns its text and its machine CA.
pub(crate) fn document() -> (String, Ca) {
    let machine = Ca::generate("corten").unwrap();
    let cluster = Ca::generate("kubernetes").unwrap();
    let etcd = Ca::generate("etcd").unwrap();
    let authority = |ca: &Ca| Authority { cert: ca.cert_pem().to_owned(), key: ca.key_pem().to_owned() };
    let secrets = Secrets {
        machine_ca: authority(&machine),
        cluster_ca: authority(&cluster),
        etcd_ca: authority(&etcd),
        service_account_key: pki::service_account_key().unwrap().private_pem().to_owned(),
        encryption: Some(Secrets::encryption_with(&[7; 32])),
        token: "abcdef.0123456789abcdef".to_owned(),
    };
    let new = NewCluster {
        name: "demo".into(),
        endpoint: "https://10.0.2.15:6443".into(),
        cert_sans: vec!["node.example".into()],
        install_disk: None,
    };
    (machine_config::generate(&new, &secrets).unwrap().controlplane, machine)
}

/// The configuration of a new cluster's control plane.
pub(crate) fn configuration() -> Config {
    config::check("c", &document().0).unwrap()
}

pub(crate) fn node() -> Node {
    let ip = "10.0.2.15".parse().unwrap();
    Node { hostname: "n1".into(), ip, secondary_ip: None, addresses: vec![ip] }
}

pub(crate) fn keys(config: &Config) -> &machine_config::ControlPlane {
    let Role::ControlPlane(keys) = &config.role else { panic!("not a control plane") };
    keys
}

/// Renders all files by path, and checks that only certificates and public keys are readable by everyone.
fn all_files(config: &Config) -> BTreeMap<String, String> {
    let mut entries = credentials::own_files(config, keys(config), &node(), "").unwrap();
    entries.extend(args::files(config, &node(), CGROUP_V2));
    for entry in &entries {
        let is_public = [".crt", ".pub"].iter().any(|end| entry.path.ends_with(end));
        assert_eq!(entry.secret, !is_public, "{}", entry.path);
    }
    entries.into_iter().map(|e| (e.path, e.content)).collect()
}

/// The pod CA signs the SPIFFE certificates of pods. Its key is derived from the service account key.
#[test]
fn the_pod_ca_is_deterministic_and_only_the_controller_manager_reads_it() {
    let config = config::check("c", &document().0).unwrap();
    // Two control planes render their files from the same configuration.
    let files = all_files(&config);
    let again = all_files(&config);
    let path = "/etc/kubernetes/pki/spiffe-ca.crt";
    assert_eq!(files[path], again[path]);
    let paths_with = |text: &str| {
        let matching = files.iter().filter(|(_, content)| content.contains(text));
        matching.map(|(path, _)| path).collect::<Vec<_>>()
    };
    assert_eq!(paths_with(files[path].trim()), [path]);
    // Only one file mentions the CA by name, and that file belongs to the controller manager.
    assert!(matches!(paths_with("spiffe-ca")[..], [reader] if reader.contains("kube-controller-manager")));
}

#[test]
fn required_files_exist_with_correct_identity() {
    let config = config::check("c", &document().0).unwrap();
    let files = all_files(&config);
    for (path, name, group) in [
        ("pki/apiserver.crt", "kube-apiserver", ""),
        ("pki/apiserver-kubelet-client.crt", "kube-apiserver-kubelet-client", ""),
        ("pki/apiserver-etcd-client.crt", "kube-apiserver-etcd-client", ""),
        ("pki/front-proxy-client.crt", "front-proxy-client", ""),
        ("pki/kubelet.crt", "system:node:n1", ""),
        ("pki/etcd/server.crt", "n1", ""),
        ("pki/etcd/peer.crt", "n1", ""),
    ] {
        let info = CertInfo::from_pem(&files[&format!("/etc/kubernetes/{path}")]).unwrap();
        assert_eq!((info.common_name.as_str(), info.organizations.join(",").as_str()), (name, group), "{path}");
        assert!(files.contains_key(&format!("/etc/kubernetes/{}", path.replace(".crt", ".key"))), "{path}");
    }
    let api = CertInfo::from_pem(&files["/etc/kubernetes/pki/apiserver.crt"]).unwrap();
    for name in ["kubernetes.default.svc.cluster.local", "localhost", "node.example", "n1"] {
        assert!(api.dns_names.iter().any(|n| n == name), "{name}");
    }
    for ip in ["10.96.0.1", "127.0.0.1", "10.0.2.15"] {
        assert!(api.ips.contains(&ip.parse().unwrap()), "{ip}");
    }
    for (name, user, group) in [
        ("kubelet", "system:node:n1", "system:nodes"),
        ("kube-controller-manager", "system:kube-controller-manager", ""),
        ("kube-scheduler", "system:kube-scheduler", ""),
        ("metal-controller-manager", "system:metal-controller-manager", ""),
        ("machined", "system:machined", ""),
        ("local-storage", "system:local-storage", ""),
        ("telemetry", "system:telemetry", ""),
        ("kube-proxy", "system:kube-proxy:n1", "system:kube-proxy"),
        ("pod-network", "system:pod-network:n1", "system:pod-network"),
        ("cluster-dns", "system:cluster-dns:n1", "system:cluster-dns"),
        ("announcer", "system:announcer:n1", "system:announcer"),
        ("watch-proxy", "system:watch-proxy:n1", "system:watch-proxy"),
        ("gateway", "system:gateway", ""),
        ("gateway-proxy", "system:gateway-proxy:n1", "system:gateway-proxy"),
    ] {
        let text = &files[&format!("/etc/kubernetes/{name}.conf")];
        let crt = text.lines().find_map(|l| l.trim().strip_prefix("client-certificate-data: ")).unwrap();
        let info = CertInfo::from_pem(&String::from_utf8(STANDARD.decode(crt).unwrap()).unwrap()).unwrap();
        assert_eq!((info.common_name.as_str(), info.organizations.join(",").as_str()), (user, group), "{name}");
        // Port 6443 is the local API server, and 7445 is machined's proxy to any API server.
        let port =
            if user == "system:kube-controller-manager" || user == "system:kube-scheduler" { 6443 } else { 7445 };
        assert!(text.contains(&format!("server: \"https://127.0.0.1:{port}\"")), "{name}");
    }
    for path in ["pki/ca.crt", "pki/ca.key", "pki/sa.key", "pki/sa.pub", "pki/etcd/ca.crt", "kubelet.yaml"] {
        assert!(files.contains_key(&format!("/etc/kubernetes/{path}")), "{path}");
    }
}

#[test]
fn arguments_follow_the_configuration() {
    let text = document().0.replace(
        "  network:\n    # hostname",
        "  kubelet: {extraArgs: {node-ip: 192.0.2.1, v: 2, register-with-taints: 'a:NoSchedule'}, extraConfig: {authorization: {mode: null, webhook: {cacheAuthorizedTTL: 1m}}, cpuManagerPolicy: static, systemReserved: {cpu: 500m}, maxPods: 50}}\n  network:\n    # hostname",
    );
    let text = text.replace("allowSchedulingOnControlPlanes: true", "allowSchedulingOnControlPlanes: false");
    let pools = "  loadBalancerPools: [{name: lan, addresses: [192.0.2.0/28, 192.0.2.64-192.0.2.70]}]\n";
    let config = config::check("c", &(text + pools)).unwrap();
    let files = all_files(&config);
    let args = |service: &str| files[&format!("/run/corten/args/{service}")].as_str();
    for (service, line) in [
        ("store", "--listen-client-urls=https://127.0.0.1:2379,https://10.0.2.15:2379"),
        ("kube-apiserver", "--service-cluster-ip-range=10.96.0.0/12"),
        ("kube-apiserver", "--advertise-address=10.0.2.15"),
        ("kube-controller-manager", "--allocate-node-cidrs"),
        ("kube-controller-manager", "--cluster-cidr=10.244.0.0/16"),
        ("kube-controller-manager", "--use-service-account-credentials"),
        ("kubelet", "--register-with-taints=node-role.kubernetes.io/control-plane=:NoSchedule"),
        ("metal-controller-manager", "--load-balancer-pool=lan=192.0.2.0/28,192.0.2.64-192.0.2.70"),
        ("kubelet", "--node-ip=192.0.2.1"),
        ("kubelet", "--v=2"),
        ("kubelet", "--register-with-taints=a:NoSchedule"),
        ("cluster-dns", "--cluster-ip=10.96.0.10"),
        ("pod-network", "--service-cluster-ip-range=10.96.0.0/12"),
    ] {
        assert!(args(service).lines().any(|l| l == line), "{service}: {line} in {}", args(service));
    }
    assert_eq!(args("kubelet").matches("--node-ip").count(), 1);
    let authorization =
        r#"authorization: {"mode":"Webhook","webhook":{"cacheAuthorizedTTL":"1m","cacheUnauthorizedTTL":"4s"}}"#;
    for field in ["maxPods: 50", r#"systemReserved: {"cpu":"500m"}"#, "podPidsLimit: 4096", authorization] {
        assert!(files["/etc/kubernetes/kubelet.yaml"].lines().any(|line| line == field), "{field}");
    }
    assert!(args("kube-scheduler").ends_with('\n'));
    // On a worker, metal-controller-manager only announces load balancer addresses.
    let worker = Config { role: machine_config::Role::Worker, ..config };
    let files = crate::subsystems::services::args::files(&worker, &node(), CGROUP_V2);
    let announcer = files.iter().find(|entry| entry.path.ends_with("args/metal-controller-manager")).unwrap();
    let expected = "--kubeconfig=/etc/kubernetes/announcer.conf\n--node-name=n1\n--announce-only\n";
    assert_eq!(announcer.content, expected, "a worker needs no pools");
}

#[test]
fn every_service_of_the_role_gets_its_arguments() {
    let control_plane = configuration();
    let worker = Config { role: Role::Worker, ..control_plane.clone() };
    for (config, target) in [(control_plane, Target::ControlPlane), (worker, Target::Worker)] {
        let files = args::files(&config, &node(), CGROUP_V2);
        for spec in node_services::SERVICES {
            let is_on = spec.target <= target && spec.switch.is_none_or(node_services::Switch::is_on_by_default);
            let expected = is_on && !matches!(spec.args, node_services::Args::None);
            let found = files.iter().any(|file| file.path == spec.args_file());
            assert_eq!(found, expected, "{} on {target:?}", spec.name);
        }
    }
}

#[test]
fn arguments_of_the_service_table_are_rendered() {
    let files = all_files(&configuration());
    for (service, rest) in [
        ("kube-scheduler", "--bind-address=127.0.0.1\n--client-ca-file=/etc/kubernetes/pki/ca.crt\n--leader-elect"),
        ("kube-proxy", "--cluster-cidr=10.244.0.0/16\n--hostname-override=n1"),
        ("pod-network", "--node-name=n1\n--cluster-cidr=10.244.0.0/16\n--service-cluster-ip-range=10.96.0.0/12"),
        ("cluster-dns", "--cluster-domain=cluster.local\n--cluster-ip=10.96.0.10\n--resolv-conf=/run/resolv.conf"),
    ] {
        let expected = format!("--kubeconfig=/etc/kubernetes/{service}.conf\n{rest}\n");
        assert_eq!(files[&format!("/run/corten/args/{service}")], expected);
    }
}

#[test]
fn network_settings_reach_their_services() {
    let patch = "cluster:
      network:
        podSubnets: ['fd00:1::/56', 10.1.0.0/16]
        serviceSubnets: ['fd00:2::/112', 10.2.0.0/16]
        cni: {encapsulation: vxlan, mtu: 1400, nonMasqueradeCIDRs: [10.0.0.0/8, 'fd00::/8'], networkPolicy: false}
      proxy: {config: {clientConnection: {burst: 9}}, extraArgs: {v: '2'}}
      loadBalancer: {disabled: true}";
    let document = machine_config::Document::read("c", &document().0).unwrap().patch("p", patch).unwrap();
    let config = document.check().unwrap();
    let files = all_files(&config);
    let cni = "=vxlan\n--mtu=1400\n--non-masquerade-cidrs=10.0.0.0/8,fd00::/8\n--network-policy=false\n";
    for (file, part) in [
        ("/run/corten/args/kube-apiserver", "--service-cluster-ip-range=fd00:2::/112,10.2.0.0/16\n"),
        ("/run/corten/args/kube-controller-manager", "--cluster-cidr=fd00:1::/56,10.1.0.0/16\n"),
        ("/run/corten/args/metal-controller-manager", "--no-load-balancer\n"),
        ("/run/corten/args/cluster-dns", "--cluster-ip=fd00:2::a,10.2.0.10\n"),
        ("/run/corten/args/pod-network", cni),
        ("/run/corten/args/device-manager", "10.1.0.0/16\n--config=/etc/kubernetes/device-manager.json\n"),
        ("/etc/kubernetes/device-manager.json", "\"defaultClasses\": true"),
        ("/run/corten/args/kube-proxy", "--config=/etc/kubernetes/kube-proxy.yaml\n--v=2\n"),
        ("/etc/kubernetes/kube-proxy.yaml", "\"clusterCIDR\": \"fd00:1::/56,10.1.0.0/16\""),
        ("/etc/kubernetes/kube-proxy.yaml", "\"kubeconfig\": \"/etc/kubernetes/kube-proxy.conf\""),
        ("/etc/kubernetes/kube-proxy.yaml", "\"burst\": 9"),
        ("/etc/kubernetes/kubelet.yaml", "clusterDNS: [\"fd00:2::a\"]\n"),
    ] {
        assert!(files[file].contains(part), "{file}: {}", files[file]);
    }
    let worker = args::files(&Config { role: Role::Worker, ..config }, &node(), CGROUP_V2);
    assert!(worker.iter().all(|file| !file.path.ends_with("metal-controller-manager")));
}

#[test]
fn a_node_with_an_ipv6_node_ip_listens_in_both_families() {
    let files = args::files(&configuration(), &Node { secondary_ip: "fd00::5".parse().ok(), ..node() }, CGROUP_V2);
    for (file, part) in [
        ("/run/corten/args/kubelet", "--node-ip=10.0.2.15,fd00::5\n"),
        ("/run/corten/args/kube-apiserver", "--bind-address=::\n"),
        ("/etc/kubernetes/kubelet.yaml", "address: \"::\"\n"),
    ] {
        assert!(files.iter().any(|entry| entry.path == file && entry.content.contains(part)), "{file}");
    }
}

#[test]
fn control_plane_services_take_flags_and_files() {
    let text = document()
        .0
        .replace("  apiServer:\n", "  apiServer:\n    authenticationConfig: {jwt: []}\n")
        .replace("  etcd:\n", "  etcd:\n    extraArgs: {election-timeout: '5000'}\n")
        + "  controllerManager: {extraArgs: {leader-elect: 'false'}}\n  scheduler: {config: {parallelism: 4}}\n";
    let files = all_files(&config::check("c", &text).unwrap());
    for (file, part) in [
        ("/run/corten/args/kube-apiserver", "--authentication-config=/etc/kubernetes/authentication.yaml\n"),
        ("/etc/kubernetes/authentication.yaml", "AuthenticationConfiguration"),
        ("/run/corten/args/kube-controller-manager", "-trust-domain=cluster.local\n--leader-elect=false\n"),
        ("/run/corten/args/store", "--peer-client-cert-auth\n--election-timeout=5000\n"),
        ("/run/corten/args/kube-scheduler", "--config=/etc/kubernetes/kube-scheduler.yaml\n"),
        ("/etc/kubernetes/kube-scheduler.yaml", "\"parallelism\": 4"),
    ] {
        assert!(files[file].contains(part), "{file}: {}", files[file]);
    }
}

#[test]
fn the_signer_of_pod_certificates_finds_its_own_ca_during_a_rotation() {
    let config = config::check("c", &document().0).unwrap();
    let old_key = keys(&config).service_account_key.clone();
    let new_key = pki::service_account_key().unwrap().private_pem().to_owned();
    // The CA's key must match the certificate whichever of the two service account keys is the signing key.
    for (signing, accepted) in [(old_key.clone(), new_key.clone()), (new_key, old_key)] {
        let mut keys = keys(&config).clone();
        keys.service_account_key = signing;
        keys.accepted_service_account_keys = vec![accepted];
        let files = credentials::own_files(&config, &keys, &node(), "").unwrap();
        let file = |name: &str| &files.iter().find(|entry| entry.path.ends_with(name)).unwrap().content;
        pki::Ca::from_pem(file("spiffe-ca.crt"), file("spiffe-ca.key")).unwrap();
        assert_eq!(pki::pem_blocks(file("spiffe-ca.crt")).count(), 2);
    }
}

#[test]
fn the_api_server_is_configured_by_files() {
    let text = document().0;
    let files = all_files(&config::check("c", &text).unwrap());
    let args = |files: &BTreeMap<String, String>| files["/run/corten/args/kube-apiserver"].clone();
    for line in [
        "--audit-log-path=/var/log/services/audit.log",
        "--audit-policy-file=/etc/kubernetes/audit-policy.yaml",
        "--admission-control-config-file=/etc/kubernetes/admission.yaml",
        "--encryption-provider-config=/etc/kubernetes/encryption.yaml",
    ] {
        assert!(args(&files).lines().any(|l| l == line), "{line} in {}", args(&files));
    }
    let encryption: serde_json::Value = serde_json::from_str(&files["/etc/kubernetes/encryption.yaml"]).unwrap();
    assert_eq!(
        (&encryption["kind"], &encryption["apiVersion"]),
        (&json!("EncryptionConfiguration"), &json!("apiserver.config.k8s.io/v1"))
    );
    assert_eq!(encryption["resources"][0]["resources"], json!(["secrets"]));

    // Cut out the section `apiServer`, which the configuration of an older cluster does not have.
    let (start, rest) = text.split_once("  apiServer:\n").unwrap();
    let end = &rest[rest.find("  network:\n").unwrap()..];
    let older = all_files(&config::check("c", &format!("{start}{end}")).unwrap());
    assert!(!args(&older).contains("encryption") && !args(&older).contains("admission-control"), "{}", args(&older));
    assert!(args(&older).contains("--audit-log-path="));

    let own = "  apiServer: {auditPolicy: {rules: [{level: None}]}, extraArgs: {audit-log-maxsize: \"10\"}}\n";
    let changed = all_files(&config::check("c", &format!("{start}{own}{end}")).unwrap());
    assert!(args(&changed).ends_with("\n--audit-log-maxsize=10\n"), "{}", args(&changed));
    assert_eq!(args(&changed).matches("--audit-log-maxsize").count(), 1);
    let policy: serde_json::Value = serde_json::from_str(&changed["/etc/kubernetes/audit-policy.yaml"]).unwrap();
    assert_eq!(policy, json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "None"}]}));
}

#[test]
fn a_restart_keeps_the_configuration_of_this_boot_and_a_bad_one_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let paths = Machine::new(dir.path().to_owned()).paths;
    assert!(config::load(&paths).unwrap().is_none());
    let (text, _) = document();
    files::replace(
        &paths.stored_config(),
        text.replace("type: controlplane", "type: king").as_bytes(),
        WriteOptions::PRIVATE,
    )
    .unwrap();
    let wrong = config::load(&paths).unwrap_err().to_string();
    assert!(wrong.contains("config.yaml:3: machine.type: \"king\" is not a machine type"), "{wrong}");
    // The configuration that was kept for this boot takes precedence over the invalid stored one.
    config::store_for_this_boot(&paths, &ValidConfig::parse("c", &text).unwrap()).unwrap();
    assert_eq!(config::load(&paths).unwrap().unwrap().document.text(), text);
    // A CA key from another cluster's configuration is rejected.
    let other = document().0;
    let key = |t: &str| t.lines().find(|l| l.trim().starts_with("key: ")).unwrap().to_owned();
    let mixed = config::check("c", &text.replacen(&key(&text), &key(&other), 1)).unwrap_err().to_string();
    assert_eq!(mixed, "c:7: machine.ca: the key does not belong to the certificate \"corten\"");
}

/// Serves a fake of PID 1's control socket on a background thread.
fn fake_init(socket: &Path) {
    std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
    let listener = UnixListener::bind(socket).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut bytes = Vec::new();
            let request = loop {
                if let Some((request, _)) = init_api::decode_request(&bytes).unwrap() {
                    break request;
                }
                let mut chunk = [0; 1024];
                let n = stream.read(&mut chunk).unwrap();
                bytes.extend_from_slice(&chunk[..n]);
            };
            let reply = match request {
                Request::ServiceList => Reply::Services(vec![Service {
                    name: "store".into(),
                    state: State::Running { pid: 7, since_ms: 900 },
                    restarts: 1,
                    last_exit: "exit code 1".into(),
                }]),
                Request::ServiceRestart(name) if name == "store" => Reply::Done,
                Request::MountData => Reply::Done,
                Request::BootReport => Reply::Boot(vec![]),
                other => Reply::Rejected(format!("not {other:?}")),
            };
            stream.write_all(&init_api::encode_reply(&reply)).unwrap();
        }
    });
}

/// A control-plane machine in a temporary directory, which serves its API on a loopback port.
pub(crate) struct Served {
    pub(crate) address: SocketAddr,
    dir: tempfile::TempDir,
    pub(crate) machine: Arc<Machine>,
    ca: Ca,
    _stop: ShutdownTrigger,
}

pub(crate) async fn serve() -> Served {
    daemon::tls::install_provider();
    let dir = tempfile::tempdir().unwrap();
    let machine = Arc::new(Machine::new(dir.path().to_owned()));
    fake_init(&machine.paths.at(init_api::SOCKET));
    let (text, ca) = document();
    let checked = ValidConfig::parse("c", &text).unwrap();
    config::store(&machine.paths, &checked).unwrap();
    let running = services::start(&machine, checked.config.clone(), node(), None).await.unwrap();
    let publisher = config::Publisher::new(&machine, checked.config.clone());
    let running = watch::channel(Arc::new(running)).1;
    let applier = Applier::new(machine.clone(), checked, publisher, running);
    let tls = api::tls::configured(applier.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, shutdown) = Shutdown::pair();
    let api = Api::joined(machine.clone(), applier);
    tokio::spawn(api::serve(listener, tls, api, shutdown));
    Served { address, dir, machine, ca, _stop: stop }
}

impl Served {
    async fn connect(&self, identity: Option<Issued>) -> MachineServiceClient<Channel> {
        let at = |name: &str| self.dir.path().join(name);
        let identity = identity.map(|issued| {
            std::fs::write(at("client.crt"), issued.cert_pem).unwrap();
            std::fs::write(at("client.key"), issued.key_pem).unwrap();
            (at("client.crt"), at("client.key"))
        });
        let identity = identity.as_ref().map(|(c, k)| (c.as_path(), k.as_path()));
        let mut tls = (*daemon::tls::client_config(&self.machine.paths.at(MACHINE_CA), identity).unwrap()).clone();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let connector = TlsConnector::from(Arc::new(tls));
        let address = self.address;
        let connect = tower::service_fn(move |_| {
            let connector = connector.clone();
            async move {
                let stream = TcpStream::connect(address).await?;
                let name = ServerName::try_from("127.0.0.1").unwrap();
                Ok::<_, std::io::Error>(TokioIo::new(connector.connect(name, stream).await?))
            }
        });
        MachineServiceClient::new(Endpoint::from_static("http://machine").connect_with_connector_lazy(connect))
    }

    /// Issues a client certificate for the user "someone" in `group`.
    fn client(&self, group: &str) -> Issued {
        self.ca
            .issue(IssueRequest {
                common_name: "someone".into(),
                organizations: vec![group.into()],
                valid_for_days: 1,
                ..IssueRequest::default()
            })
            .unwrap()
    }
}

#[tokio::test]
async fn only_administrators_of_this_cluster_may_call() {
    let served = serve().await;
    let mut nobody = served.connect(None).await;
    assert_eq!(nobody.version(VersionRequest {}).await.unwrap().into_inner().mode(), Mode::ControlPlane);
    assert_eq!(nobody.service_list(ServiceListRequest {}).await.unwrap_err().code(), Code::Unauthenticated);
    assert_eq!(nobody.summary(SummaryRequest {}).await.unwrap_err().code(), Code::Unauthenticated);
    assert_eq!(nobody.kubeconfig(KubeconfigRequest::default()).await.unwrap_err().code(), Code::Unauthenticated);
    let mut reader = served.connect(Some(served.client("os:reader"))).await;
    reader.service_list(ServiceListRequest {}).await.unwrap();
    assert_eq!(
        reader.get_config(GetConfigRequest {}).await.unwrap_err().message(),
        "\"someone\" is not in the group os:admin"
    );
    let foreign_certificate = Ca::generate("other").unwrap().issue(IssueRequest {
        common_name: "admin".into(),
        organizations: vec!["os:admin".into()],
        valid_for_days: 1,
        ..IssueRequest::default()
    });
    let mut foreign_admin = served.connect(Some(foreign_certificate.unwrap())).await;
    let refused = foreign_admin.version(VersionRequest {}).await.unwrap_err();
    let text = daemon::chain(&refused);
    assert!(text.contains("UnknownCA") || text.contains("DecryptError"), "{text}");
}

#[tokio::test]
async fn admin_can_inspect_and_modify_machine() {
    let served = serve().await;
    let mut admin = served.connect(Some(served.client("os:admin"))).await;
    let services = admin.service_list(ServiceListRequest {}).await.unwrap().into_inner().services;
    assert_eq!((services[0].name.as_str(), services[0].state.as_str(), services[0].pid), ("store", "Running", 7));
    admin.service_restart(ServiceRequest { name: "store".into() }).await.unwrap();
    let refused = admin.service_restart(ServiceRequest { name: "x".into() }).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::FailedPrecondition, "not ServiceRestart(\"x\")"));
    let request = KubeconfigRequest { user: "jane".into(), groups: Vec::new(), ttl_seconds: 60 };
    let kubeconfig = String::from_utf8(admin.kubeconfig(request).await.unwrap().into_inner().kubeconfig).unwrap();
    assert!(kubeconfig.contains("server: \"https://10.0.2.15:6443\""));
    assert!(!admin.processes(ProcessesRequest {}).await.unwrap().into_inner().processes.is_empty());
    // The fake PID 1 reports no stages, so the first is machined's own.
    assert_eq!(admin.boot_report(BootReportRequest {}).await.unwrap().into_inner().stages[0].name, "pki");
}

#[tokio::test]
async fn revocation_ends_open_streams_and_spares_a_machine_of_the_same_name() {
    let served = serve().await;
    // Both certificates have the name "someone". One belongs to a user, and the other to a machine.
    let mut reader = served.connect(Some(served.client(machine_api::READER))).await;
    let mut worker = served.connect(Some(served.client(machine_api::MACHINE))).await;
    let mut stream = reader.revocations(RevocationsRequest {}).await.unwrap().into_inner();
    assert_eq!(stream.message().await.unwrap(), Some(RevocationsResponse::default()));
    crate::identity::revocations::add(&served.machine, ["someone".to_owned()]).await.unwrap();
    for refused in [stream.message().await.unwrap_err(), reader.memory(MemoryRequest {}).await.unwrap_err()] {
        assert_eq!(refused.message(), "the credentials of \"someone\" are revoked");
    }
    let mut stream = worker.revocations(RevocationsRequest {}).await.unwrap().into_inner();
    assert_eq!(stream.message().await.unwrap().unwrap().users, ["someone"]);
}

#[tokio::test]
async fn a_control_plane_without_data_waits_for_one_bootstrap() {
    let served = serve().await;
    let mut admin = served.connect(Some(served.client("os:admin"))).await;
    let running = services::start(&served.machine, Arc::new(configuration()), node(), None).await.unwrap();
    // Without store data, a control plane starts only the services of a worker.
    assert_eq!(crate::subsystems::membership::first_target(&served.machine, &running).await, Target::Worker);
    let waits = admin.store_members(StoreRequest {}).await.unwrap_err();
    assert!(waits.message().contains("cortenctl bootstrap -n 10.0.2.15"), "{waits}");
    // This directory marks the machine as having store data.
    std::fs::create_dir_all(served.machine.paths.at("/var/lib/store/member")).unwrap();
    assert_eq!(crate::subsystems::membership::first_target(&served.machine, &running).await, Target::ControlPlane);
    let refused = admin.bootstrap(BootstrapRequest {}).await.unwrap_err();
    assert_eq!(refused.message(), "this machine is already a member of a cluster");
}

#[tokio::test]
async fn other_machines_detect_a_bootstrap_in_progress() {
    use crate::subsystems::membership::{plan::MembershipError, probe::HostKind, probe::check_no_cluster_at};
    let served = serve().await;
    let paths = &served.machine.paths;
    let host = served.address.to_string();
    // Before a bootstrap, a machine with the address `own` checks that no other machine is founding the cluster.
    let check = |own| check_no_cluster_at(paths, &host, HostKind::Endpoint, own);
    let other = IpAddr::from([10, 0, 2, 16]);
    assert_eq!(check(other).await, Ok(()));
    let _bootstrapping = served.machine.membership.bootstrapping.write().await;
    assert_eq!(check(other).await, Err(MembershipError::OtherFounder("10.0.2.15".into())));
    assert_eq!(check(node().ip).await, Ok(()), "the endpoint leads to the machine itself");
}

#[tokio::test]
async fn a_busy_machine_is_not_taken_for_an_absent_one() {
    use crate::subsystems::membership::{plan::MembershipError, probe::HostKind, probe::check_no_cluster_at};
    let served = serve().await;
    let _bootstrapping = served.machine.membership.bootstrapping.write().await;
    let check =
        async |host: &str, kind| check_no_cluster_at(&served.machine.paths, host, kind, [10, 0, 2, 16].into()).await;
    let listen = async || {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        (listener.local_addr().unwrap().to_string(), listener)
    };
    // The kernel completes TCP connections to `silent`, but nothing ever answers on them.
    let (silent, _never_accepts) = listen().await;
    let (slow, listener) = listen().await;
    let address = served.address;
    tokio::spawn(async move {
        // This relay acts as a busy machine: it answers only after the probe's connect timeout has passed.
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = tokio::net::TcpStream::connect(address).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let (slow_endpoint, silent_machine, silent_endpoint) = tokio::join!(
        check(&slow, HostKind::Endpoint),
        check(&silent, HostKind::Machine),
        check(&silent, HostKind::Endpoint),
    );
    assert_eq!(slow_endpoint, Err(MembershipError::OtherFounder("10.0.2.15".into())));
    assert_eq!(silent_machine, Err(MembershipError::Busy(silent)));
    assert_eq!(silent_endpoint, Ok(()), "it may be a load balancer without backends");
}

#[tokio::test]
async fn only_administrators_are_admitted_while_revocations_may_be_missing() {
    let served = serve().await;
    served.machine.revocation_sync.send_replace(crate::machine::RevocationSync::Stale);
    let mut operator = served.connect(Some(served.client(machine_api::OPERATOR))).await;
    let refused = operator.service_list(ServiceListRequest {}).await.unwrap_err();
    assert!(refused.message().contains("only administrators"), "{refused}");
    let mut admin = served.connect(Some(served.client(machine_api::ADMIN))).await;
    let mut stream = admin.revocations(RevocationsRequest {}).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().unwrap().is_stale);
    served.machine.revocation_sync.send_replace(crate::machine::RevocationSync::Current);
    operator.service_list(ServiceListRequest {}).await.unwrap();
}

#[tokio::test]
async fn a_fingerprint_admits_one_certificate() {
    use rustls_pki_types::{CertificateDer, pem::PemObject as _};
    let served = serve().await;
    let own = CertificateDer::from_pem_file(served.machine.paths.at(credentials::MACHINE_CRT)).unwrap();
    let address = served.address.to_string();
    machine_client::open(&address, pki::pinned_client(&pki::pin(&own))).await.unwrap();
    for wrong in [pki::pin(b"another"), String::new()] {
        let refused = machine_client::open(&address, pki::pinned_client(&wrong)).await.unwrap_err();
        assert!(daemon::chain(&refused).contains("another fingerprint"), "{refused:?}");
    }
}

#[tokio::test]
async fn admin_can_follow_logs_and_stage_a_configuration() {
    let served = serve().await;
    let mut admin = served.connect(Some(served.client("os:admin"))).await;
    let log = served.machine.paths.at("/var/log/services/store.log");
    std::fs::create_dir_all(log.parent().unwrap()).unwrap();
    std::fs::write(&log, "one\ntwo\n").unwrap();
    let request = LogsRequest { service: "store".into(), follow: true, tail_lines: 1 };
    let mut stream = admin.logs(request).await.unwrap().into_inner();
    assert_eq!(stream.message().await.unwrap().unwrap().bytes, b"two\n");
    std::fs::OpenOptions::new().append(true).open(&log).unwrap().write_all(b"three\n").unwrap();
    assert_eq!(stream.message().await.unwrap().unwrap().bytes, b"three\n");
    for (name, code) in [("../../etc/shadow", Code::InvalidArgument), ("nope", Code::NotFound)] {
        let request = LogsRequest { service: name.into(), ..LogsRequest::default() };
        assert_eq!(admin.logs(request).await.unwrap_err().code(), code, "{name}");
    }
    let before = admin.get_config(GetConfigRequest {}).await.unwrap().into_inner();
    let staged =
        |text: &str| ApplyConfigRequest { config: text.into(), mode: ApplyMode::Staged.into(), ..Default::default() };
    let bad = admin.apply_config(staged("version: v1\n")).await.unwrap_err();
    assert!(bad.message().contains("config:1: machine: is required"), "{}", bad.message());
    let foreign = admin.apply_config(staged(&document().0)).await.unwrap_err();
    assert!(foreign.message().contains("belongs to another cluster"), "{}", foreign.message());
    assert_eq!(admin.get_config(GetConfigRequest {}).await.unwrap().into_inner(), before);
    let stored = format!("{}---\nmachine: {{certSANs: []}}\n", before.running);
    // The second YAML document in `stored` is a patch. Staging changes only the stored configuration.
    assert_eq!(admin.apply_config(staged(&stored)).await.unwrap().into_inner().changes, ["machine.certSANs: changed"]);
    assert_eq!(
        admin.get_config(GetConfigRequest {}).await.unwrap().into_inner(),
        GetConfigResponse { stored, ..before }
    );
}

#[test]
fn worker_certificates_carry_own_name_and_addresses() {
    let config = configuration();
    let csr = pki::csr(&KeyPair::generate().unwrap(), "system:admin").unwrap();
    let mut csrs: HashMap<String, String> = credentials::node_requests("", &[], &[])
        .into_iter()
        .map(|(identity, _)| (identity.name.to_owned(), csr.clone()))
        .collect();
    let own: IpAddr = "10.0.2.16".parse().unwrap();
    let granted = api::join::sign(&config, keys(&config), "w1", &[own], &csrs).unwrap();
    for (name, user, group, authority) in [
        ("machine", "w1", "os:machine", "corten"),
        ("kubelet", "system:node:w1", "system:nodes", "kubernetes"),
        ("kubelet-serving", "system:node:w1", "", "kubernetes"),
        ("pod-network", "system:pod-network:w1", "system:pod-network", "kubernetes"),
    ] {
        let info = CertInfo::from_pem(&granted[name]).unwrap();
        let found = (info.common_name.as_str(), info.organizations.join(","), info.issuer_common_name.as_str());
        assert_eq!(found, (user, group.to_owned(), authority), "{name}");
        let has_only_own_names = info.dns_names.is_empty() || (info.dns_names == ["w1"] && info.ips == [own]);
        assert!(has_only_own_names, "{name}: {:?} {:?}", info.dns_names, info.ips);
    }
    // An older worker may request fewer certificates, but the certificate `machine` is required.
    csrs.remove("pod-network");
    let older = api::join::sign(&config, keys(&config), "w1", &[own], &csrs).unwrap();
    assert!(older.len() == csrs.len() && !older.contains_key("pod-network"), "{:?}", older.keys());
    csrs.remove("machine");
    let refused = api::join::sign(&config, keys(&config), "w1", &[own], &csrs).unwrap_err();
    assert_eq!(refused.message(), "missing certificate signing request for machine");
}

#[tokio::test]
async fn machine_certificate_authorizes_no_other_rpc() {
    let served = serve().await;
    let mut worker = served.connect(Some(served.client(machine_api::MACHINE))).await;
    let refused = worker.service_list(ServiceListRequest {}).await.unwrap_err();
    assert_eq!(refused.message(), "\"someone\" is not in the group os:admin or os:operator or os:reader");
    assert_eq!(worker.token_create(TokenCreateRequest::default()).await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(worker.get_config(GetConfigRequest {}).await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(worker.end_trial(EndTrialRequest::default()).await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(worker.kubeconfig(KubeconfigRequest::default()).await.unwrap_err().code(), Code::PermissionDenied);
    let refusals = [
        worker.image_list(ImageListRequest {}).await.unwrap_err(),
        worker.image_pull(ImageRequest::default()).await.unwrap_err(),
        worker.image_remove(ImageRequest::default()).await.unwrap_err(),
        worker.mounts(MountsRequest::default()).await.unwrap_err(),
        worker.memory(MemoryRequest {}).await.unwrap_err(),
        worker.netstat(NetstatRequest::default()).await.unwrap_err(),
        worker.events(EventsRequest::default()).await.unwrap_err(),
        worker.packet_capture(PacketCaptureRequest::default()).await.unwrap_err(),
    ];
    assert_eq!(refusals.map(|status| status.code()), [Code::PermissionDenied; 8]);
}

#[tokio::test]
async fn a_worker_that_cannot_join_serves_only_administrators() {
    use tonic::Request as Call;
    let dir = tempfile::tempdir().unwrap();
    let unjoined = UnjoinedApplier::new(Some(ValidConfig::parse("c", &document().0).unwrap()), "w1".into());
    let api = Api::joining(Arc::new(Machine::new(dir.path().to_owned())), unjoined);
    let mut api = MachineServiceClient::new(Guard::new(api));
    for refused in [
        api.apply_config(Call::new(ApplyConfigRequest::default())).await.err(),
        api.get_config(Call::new(GetConfigRequest {})).await.err(),
        api.reset(Call::new(ResetRequest::default())).await.err(),
        api.reboot(Call::new(RebootRequest {})).await.err(),
        api.logs(Call::new(LogsRequest::default())).await.err(),
        api.summary(Call::new(SummaryRequest {})).await.err(),
        api.disks(Call::new(DisksRequest {})).await.err(),
        api.links(Call::new(LinksRequest {})).await.err(),
        api.devices(Call::new(DevicesRequest {})).await.err(),
    ] {
        assert_eq!(refused.map(|status| status.code()), Some(Code::Unauthenticated));
    }
}

#[tokio::test]
async fn maintenance_mode_serves_only_setup_calls_and_accepts_one_configuration() {
    daemon::tls::install_provider();
    let dir = tempfile::tempdir().unwrap();
    let machine = Arc::new(Machine::new(dir.path().to_owned()));
    fake_init(&machine.paths.at(init_api::SOCKET));
    // Applying a configuration runs kube-apiserver to check the encryption settings, so a stub must exist.
    std::fs::create_dir_all(machine.paths.at("/usr/bin")).unwrap();
    std::os::unix::fs::symlink("/bin/true", machine.paths.at("/usr/bin/kube-apiserver")).unwrap();
    machine.phase.send_replace(crate::machine::Phase::Maintenance(String::new()));
    let (api, mut applied) = Api::maintenance(machine.clone(), config::ConfigError::None);
    let mut api = MachineServiceClient::new(Guard::new(api));
    let refused = api.service_list(tonic::Request::new(ServiceListRequest {})).await.unwrap_err();
    assert!(refused.message().contains("maintenance mode (no machine configuration yet)"), "{}", refused.message());
    assert_eq!(
        api.version(tonic::Request::new(VersionRequest {})).await.unwrap().into_inner().reason,
        "no machine configuration yet"
    );
    let devices = api.devices(DevicesRequest {}).await.unwrap().into_inner();
    assert!(devices.devices == b"[]" && devices.unmanaged.contains("in a cluster"), "{devices:?}");
    let (text, _) = document();
    api.apply_config(tonic::Request::new(ApplyConfigRequest { config: text.into_bytes(), ..Default::default() }))
        .await
        .unwrap();
    assert_eq!(applied.recv().await.unwrap().config.cluster.name, "demo");
    let stored = || std::fs::read_to_string(machine.paths.stored_config()).unwrap();
    let first = stored();
    let other = ApplyConfigRequest { config: document().0.into_bytes(), ..Default::default() };
    api.apply_config(tonic::Request::new(other)).await.unwrap_err();
    assert_eq!(stored(), first, "a valid configuration on the disk is never replaced without authentication");
    machine.phase.send_replace(crate::machine::Phase::Booting);
    let late = api.disks(tonic::Request::new(DisksRequest {})).await.unwrap_err();
    assert_eq!(late.message(), "the machine is not in maintenance mode");
}

#[tokio::test]
async fn a_request_that_outlasts_maintenance_mode_is_refused() {
    use tower::Service as _;
    let dir = tempfile::tempdir().unwrap();
    let machine = Arc::new(Machine::new(dir.path().to_owned()));
    machine.phase.send_replace(crate::machine::Phase::Maintenance(String::new()));
    let mut guard = Guard::new(Api::maintenance(machine.clone(), config::ConfigError::None).0);
    let (finish, finished) = tokio::sync::oneshot::channel::<()>();
    // Five zero bytes are an empty gRPC message. The client then keeps the request open until `finish` is dropped.
    let body = http_body_util::BodyExt::with_trailers("\0".repeat(5), async {
        let _ = finished.await;
        None
    });
    let request =
        |rpc: &str, body| http::Request::post(format!("/corten.machine.v1.MachineService/{rpc}")).body(body).unwrap();
    let mut admitted = guard.call(request("Links", tonic::body::Body::new(body)));
    let unknown = guard.call(request("Shell", tonic::body::Body::empty()));
    assert!(futures_util::poll!(&mut admitted).is_pending());
    machine.phase.send_replace(crate::machine::Phase::Booting);
    drop(finish);
    for (call, code) in [(admitted, Code::FailedPrecondition), (unknown, Code::Unimplemented)] {
        assert_eq!(tonic::Status::from_header_map(call.await.unwrap().headers()).unwrap().code(), code);
    }
}

/// Runs outside tools in a directory. `cargo verify` installs them.
#[expect(clippy::disallowed_methods, reason = "a test may block")]
pub(crate) fn shell(directory: &std::path::Path, script: &str) {
    let mut shell = std::process::Command::new("sh");
    let output = shell.args(["-c", script]).env("PATH", "/usr/sbin:/usr/bin").current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
}
