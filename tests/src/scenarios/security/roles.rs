//! People's credentials: every role against every call of the machine API, then renewal, expiry and revocation.
//! Scenario `pair` replays join tokens.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use qemu::kubectl::output;
use qemu::wait::Deadline;
use qemu::{Node, Size, up};
use tonic::{Code, Status};

use crate::context::Context;

const TIMEOUT: Duration = Duration::from_secs(60);
const PROTO: &str = include_str!("../../../../lib/machine/machine-api/proto/machine.proto");

/// The expectation, written apart from machined's table. Only administrators may make a call that is not named here.
const ANYONE: &str = "Version Join";
const MACHINE: &str = "Revocations ImageCatalog ImageExport PeerAnnounce PeerTurn PeerLocate PeerResolve PeerVerify \
                       PeerRead";
const EVERY_ROLE: &str = "Machines CredentialsRenew StoreMembers StoreStatus";
const BACKUP: &str = "StoreSnapshot StoreBackups StoreFetch";
const READER: &str = "Summary ServiceList Logs Dmesg Events BootReport Time Disks Links Mounts Memory Netstat Bgp \
                      Devices Layers Processes ImageList Revocations Health UpgradeStatus ConfigStatus \
                      VolumeRecords Volumes VolumeBackups ClusterLogs Alerts ClusterAlerts Fleet SignInLink Boots";
const OPERATOR: &str = "ServiceStart ServiceStop ServiceRestart Reboot Shutdown ImagePull StoreDefragment \
                        StoreAlarms StoreMoveLeader";
/// Calls that a running machine refuses to everyone.
const NOBODY: &str = "Install InstallTarget Unlock";

/// The files of a certificate and its key.
type Identity = (PathBuf, PathBuf);

/// Runs on a separate cluster, since a revocation cannot be undone.
pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2eroles", Size { control_planes: 1, workers: 1 }, steps)
}

fn steps(context: &Context) -> Result<()> {
    up::boot(&context.cluster, &context.artifacts, Instant::now())?;
    let worker = context.cluster.nodes.last().context("a second machine")?;
    let person = |role| Person::create(context, &format!("our-{role}"), &["--roles", role]);
    let admin = person("admin")?;
    let operator = person("operator")?;
    let reader = person("reader")?;
    let backup = person("backup")?;
    let pki = context.cluster.folder.join(format!("{}.var/lib/corten/pki", worker.name));
    let everything = rpcs().collect::<Vec<_>>().join(" ");
    println!("  every role against {} calls", rpcs().count());
    for (who, identity, allowed) in [
        ("nobody", None, vec![ANYONE]),
        ("a worker", Some((pki.join("machine.crt"), pki.join("machine.key"))), vec![ANYONE, MACHINE]),
        ("backup", Some(backup.identity()?), vec![ANYONE, EVERY_ROLE, BACKUP]),
        ("reader", Some(reader.identity()?), vec![ANYONE, EVERY_ROLE, READER]),
        ("operator", Some(operator.identity()?), vec![ANYONE, EVERY_ROLE, READER, OPERATOR]),
        ("admin", Some(admin.identity()?), vec![everything.as_str()]),
    ] {
        expect_calls(context, identity.as_ref(), &allowed).with_context(|| format!("as {who}"))?;
    }
    println!("  commands of each role");
    commands(context, &operator, &reader, &backup)?;
    println!("  a kubeconfig for one person");
    kubeconfig(context)?;
    println!("  renewed, expired and foreign certificates");
    renewal(context, &reader)?;
    strangers(context)?;
    println!("  revocation on an open connection");
    revocation(context, worker, &reader)?;
    println!("  revocation without API server and store, while a machine is off");
    revocation_in_an_outage(context, worker, &operator, &backup)
}

struct Person<'a> {
    context: &'a Context,
    name: String,
    file: PathBuf,
}

impl<'a> Person<'a> {
    fn create(context: &'a Context, name: &str, options: &[&str]) -> Result<Self> {
        let file = context.cluster.folder.join(format!("{name}.yaml"));
        context.cortenctl(&[&["credentials", "create", name, &file.display().to_string()], options].concat())?;
        Ok(Self { context, name: name.to_owned(), file })
    }

    /// Prepares cortenctl; the words are separated by single spaces.
    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(self.context.artifacts.cortenctl());
        command.arg("--config").arg(&self.file).args(words.split(' ')).current_dir(&self.context.cluster.folder);
        command
    }

    fn run(&self, words: &str) -> Result<String> {
        output(&mut self.command(words)).with_context(|| format!("as {}", self.name))
    }

    fn refused(&self, words: &str, reason: &str) -> Result<()> {
        match self.run(words) {
            Ok(said) => bail!("{} may run {words}: {said}", self.name),
            Err(error) => ensure!(format!("{error:#}").contains(reason), "instead of {reason:?}: {error:#}"),
        }
        Ok(())
    }

    /// Waits for a machine to answer, which must be with a refusal from the first call on.
    fn never_admitted(&self, node: &Node) -> Result<()> {
        let mut last = String::new();
        let refusal = || match self.run(&format!("-n {} memory", node.machine_endpoint())) {
            Ok(said) => bail!("{} admits {}, who is revoked: {said}", node.name, self.name),
            Err(error) => {
                last = format!("{error:#}");
                Ok(last.contains("are revoked").then_some(()))
            }
        };
        Deadline::after(TIMEOUT).until("a refusal", refusal).with_context(|| format!("last seen: {last}"))
    }

    fn pem(&self, field: &str) -> Result<String> {
        let text = fs::read_to_string(&self.file)?;
        let value = text.lines().find_map(|line| line.trim().strip_prefix(field)?.strip_prefix(": "));
        Ok(String::from_utf8(STANDARD.decode(value.with_context(|| format!("{} has no {field}", self.name))?)?)?)
    }

    /// Unpacks the certificate and the key, and the CA for [`call`].
    fn identity(&self) -> Result<Identity> {
        fs::write(authority(self.context), self.pem("ca")?)?;
        write_identity(&self.file, &self.pem("crt")?, &self.pem("key")?)
    }
}

fn authority(context: &Context) -> PathBuf {
    context.cluster.folder.join("machine-ca.crt")
}

fn write_identity(stem: &Path, certificate: &str, key: &str) -> Result<Identity> {
    let files = (stem.with_extension("crt"), stem.with_extension("key"));
    fs::write(&files.0, certificate)?;
    fs::write(&files.1, key)?;
    Ok(files)
}

fn rpcs() -> impl Iterator<Item = &'static str> {
    PROTO.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next())
}

fn expect_calls(context: &Context, identity: Option<&Identity>, allowed: &[&str]) -> Result<()> {
    let names = |list: &str, rpc: &str| list.split(' ').any(|name| name == rpc);
    let mut wrong = Vec::new();
    for (rpc, status) in call(context, identity)? {
        let is_right = match status.code() {
            code if names(NOBODY, rpc) => code == Code::FailedPrecondition,
            Code::Unauthenticated | Code::PermissionDenied => !allowed.iter().any(|list| names(list, rpc)),
            Code::Unimplemented => false,
            _ => allowed.iter().any(|list| names(list, rpc)),
        };
        wrong.extend((!is_right).then(|| format!("{rpc}: {:?} {}", status.code(), status.message())));
    }
    ensure!(wrong.is_empty(), "against the expectation in roles.rs:\n{}", wrong.join("\n"));
    Ok(())
}

/// Makes every call to the control plane with a message that cannot be decoded, so that an admitted one does nothing.
fn call(context: &Context, identity: Option<&Identity>) -> Result<Vec<(&'static str, Status)>> {
    // One byte: a field with the number 0, which protobuf forbids.
    const UNDECODABLE: Bytes = Bytes::from_static(&[0, 0, 0, 0, 1, 0]);
    let identity = identity.map(|(certificate, key)| (certificate.as_path(), key.as_path()));
    let mut tls = (*daemon::tls::client_config(&authority(context), identity)?).clone();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(tls));
    let calls = async {
        let mut answers = Vec::new();
        for rpc in rpcs() {
            let tcp = tokio::net::TcpStream::connect(context.node().machine_endpoint()).await?;
            tcp.set_nodelay(true)?;
            let stream = TokioIo::new(connector.connect("127.0.0.1".try_into()?, tcp).await?);
            let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(connection);
            let request = http::Request::post(format!("http://machine/corten.machine.v1.MachineService/{rpc}"));
            let request = request.header("content-type", "application/grpc").body(Full::new(UNDECODABLE))?;
            let (head, body) = sender.send_request(request).await.context(rpc)?.into_parts();
            let status = match Status::from_header_map(&head.headers) {
                None => body.collect().await.context(rpc)?.trailers().and_then(Status::from_header_map),
                early => early,
            };
            answers.push((rpc, status.with_context(|| format!("{rpc} has no status"))?));
        }
        anyhow::Ok(answers)
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, calls).await })?
}

fn commands(context: &Context, operator: &Person, reader: &Person, backup: &Person) -> Result<()> {
    let control_plane = context.node().machine_endpoint();
    for words in ["version", "services", "logs machined", "events", "top", "images list", "store members"] {
        reader.run(words)?;
    }
    // The worker's address is valid only on the cluster's own network.
    let mut discovery = reader.command(&format!("-e {} memory", context.node().address));
    let listed = linux::netns::run_in(&context.cluster.folder.join("segment.ns"), || output(&mut discovery))??;
    ensure!(listed.lines().count() == 3, "a reader does not find both machines: {listed}");
    reader.refused(&format!("-n {control_plane} logs audit"), "may read the audit log")?;
    for words in ["logs --all-namespaces", "logs kernel --merge"] {
        reader.refused(words, "only the group os:admin may read")?;
    }
    context.eventually("a reader's search", || reader.run("logs machined --since 1h --tail 1").map(drop))?;
    context.eventually("a reader's alerts", || reader.run("alerts").map(drop))?;
    operator.run("support -o operator.tar.gz")?;
    let bundle = flate2::read::GzDecoder::new(fs::File::open(context.cluster.folder.join("operator.tar.gz"))?);
    let files = tar::Archive::new(bundle).entries()?.count();
    ensure!(files == 1, "an operator's support bundle has {files} files, not only the list of errors");
    backup.run("store snapshot roles.snapshot")?;
    operator.run(&format!("-n {control_plane} services restart cluster-dns"))?;
    Deadline::after(TIMEOUT).until("the operator's name in machined's log", || {
        let log = context.cortenctl(&["-n", &control_plane, "logs", "machined"])?;
        // The first time was with a message that could not be decoded.
        Ok((log.matches("ServiceRestart called by \"our-operator\" (os:operator)").count() == 2).then_some(()))
    })
}

fn kubeconfig(context: &Context) -> Result<()> {
    let file = context.cluster.folder.join("jane.kubeconfig").display().to_string();
    context.cortenctl(&["kubeconfig", &file, "--user", "jane", "--group", "dev", "--group", "ops", "--ttl", "1h"])?;
    let server = format!("https://127.0.0.1:{}", context.node().kubernetes_port);
    let jane = |words: &[&str]| context.kubectl_args(&[&["--kubeconfig", &file, "--server", &server], words].concat());
    let who = jane(&["auth", "whoami"])?;
    ensure!(["jane", "dev", "ops"].iter().all(|name| who.contains(name)) && !who.contains("masters"), "{who}");
    ensure!(jane(&["get", "secrets"]).is_err(), "a user without a binding reads Secrets");
    Ok(())
}

fn renewal(context: &Context, reader: &Person) -> Result<()> {
    let old = pki::CertInfo::from_pem(&reader.pem("crt")?)?;
    reader.run("credentials renew")?;
    let new = pki::CertInfo::from_pem(&reader.pem("crt")?)?;
    ensure!((&new.common_name, &new.organizations) == (&old.common_name, &old.organizations), "{new:?}");
    ensure!(new.public_key_info != old.public_key_info, "the key is the old one");
    ensure!(new.not_after - new.not_before <= old.not_after - old.not_before, "{new:?} lives longer than {old:?}");
    reader.run("services")?;
    let guest = Person::create(context, "guest", &["--roles", "reader", "--no-renewal", "--ttl", "2m"])?;
    guest.refused("credentials renew", "cannot be renewed")?;
    // Backdating makes two minutes less than a third of its life.
    guest.refused("kubeconfig -", "your certificate expires in")
}

fn strangers(context: &Context) -> Result<()> {
    let expired = Person::create(context, "expired", &["--roles", "admin", "--ttl", "1s"])?;
    let ended = || Ok(expired.refused("version", "your certificate has expired").ok());
    Deadline::after(TIMEOUT).until("the end of a certificate", ended)?;
    expired.refused("credentials renew", "does not accept this client certificate")?;
    let foreign = pki::Ca::generate("corten")?.issue(pki::IssueRequest {
        common_name: "admin".to_owned(),
        organizations: vec![machine_api::ADMIN.to_owned()],
        valid_for_days: 1,
        ..pki::IssueRequest::default()
    })?;
    let foreign = write_identity(&context.cluster.folder.join("foreign"), &foreign.cert_pem, &foreign.key_pem)?;
    ensure!(call(context, Some(&foreign)).is_err(), "the administrator of another cluster gets answers");
    Ok(())
}

/// Tells only the control plane, while the reader follows a log on the worker.
fn revocation(context: &Context, worker: &Node, reader: &Person) -> Result<()> {
    let mut logs = reader.command(&format!("-n {} logs machined --follow --tail 1", worker.machine_endpoint()));
    let mut logs = logs.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut first = String::new();
    BufReader::new(logs.stdout.as_mut().context("the output of logs")?).read_line(&mut first)?;
    ensure!(!first.is_empty(), "the reader cannot follow a log");
    context.cortenctl(&["-n", &context.node().machine_endpoint(), "credentials", "revoke", &reader.name])?;
    Deadline::after(TIMEOUT).until("the end of the revoked reader's stream", || Ok(logs.try_wait()?))?;
    let said = String::from_utf8(logs.wait_with_output()?.stderr)?;
    ensure!(said.contains("are revoked"), "the stream ended with: {said}");
    expect_calls(context, Some(&reader.identity()?), &[ANYONE]).context("as a revoked reader")?;
    let listed = context.cortenctl(&["credentials", "revoked"])?;
    ensure!(listed.matches(&reader.name).count() == 2, "not both machines list the reader: {listed}");
    ensure!(context.cortenctl(&["credentials", "revoke", "admin"]).is_err(), "the administrator revoked itself");
    Ok(())
}

fn revocation_in_an_outage(context: &Context, worker: &Node, operator: &Person, backup: &Person) -> Result<()> {
    let driver = context.driver();
    let cluster = &context.cluster;
    for service in ["kube-apiserver", "store"] {
        context.cortenctl(&["-n", &context.node().machine_endpoint(), "services", "stop", service])?;
    }
    driver.power_off(cluster, worker)?;
    context.cortenctl(&["-n", &context.node().machine_endpoint(), "credentials", "revoke", &operator.name])?;
    operator.never_admitted(context.node())?;
    driver.power_on(cluster, worker, &context.artifacts)?;
    operator.never_admitted(worker)?;
    // Now the worker has only its own disk.
    driver.power_off(cluster, context.node())?;
    driver.power_off(cluster, worker)?;
    driver.power_on(cluster, worker, &context.artifacts)?;
    operator.never_admitted(worker)?;
    backup.refused(&format!("-n {} store status", worker.machine_endpoint()), "admits only administrators")?;
    context.cortenctl_on(worker, &["memory"]).map(drop)
}
