//! Copies of a node's keys work as long as its machine holds the name, and no longer.

use std::fs;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use machine_api::v1::RevocationsRequest;
use qemu::Node;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tokio_rustls::rustls::ClientConfig;

use super::{LIMIT, authority};
use crate::api::session::Session;
use crate::context::Context;
use crate::scenarios::cluster::joining;
use crate::scenarios::config::apply::contains;

/// The keys of all clients of a node.
pub struct Keys {
    machine: ClientConfig,
    services: Vec<(&'static str, Arc<ClientConfig>)>,
}

impl Keys {
    /// Copies them from a running node in namespaces.
    pub fn of(context: &Context, node: &Node) -> Result<Self> {
        let pid = fs::read_to_string(context.cluster.folder.join(format!("{}.pid", node.name)))?;
        let read = |path: &str| fs::read(format!("/proc/{}/root/{path}", pid.trim())).with_context(|| path.to_owned());
        let mut services = Vec::new();
        for name in std::iter::once("kubelet").chain(node_services::node_clients().map(|client| client.name())) {
            let config = String::from_utf8(read(&format!("etc/kubernetes/{name}.conf"))?)?;
            let value =
                |field: &str| config.lines().find_map(|line| line.trim().strip_prefix(field)?.strip_prefix(": "));
            let pem = |field: &str| STANDARD.decode(value(field).unwrap_or_default());
            services.push((name, Arc::new(client(&pem("client-certificate-data")?, &pem("client-key-data")?)?)));
        }
        let machine = client(&read("run/corten/pki/machine.crt")?, &read("run/corten/pki/machine.key")?)?;
        Ok(Self { machine, services })
    }

    pub fn expect_revoked(&self, context: &Context) -> Result<()> {
        self.expect(context, 401, Some(tonic::Code::Unauthenticated))
    }

    fn expect_valid(&self, context: &Context) -> Result<()> {
        self.expect(context, 200, None)
    }

    fn expect(&self, context: &Context, status: u16, refusal: Option<tonic::Code>) -> Result<()> {
        let runtime = Runtime::new()?;
        let look = async || {
            for (name, tls) in &self.services {
                let found = session(context, tls).await?.get("/api").await?.status;
                ensure!(found == status, "{name} gets {found}");
            }
            let found = self.machine_api(context.node()).await?.revocations(RevocationsRequest {}).await.err();
            ensure!(found.as_ref().map(tonic::Status::code) == refusal, "the machine gets {found:?}");
            Ok(())
        };
        context.within(LIMIT, &format!("{status} for a node's keys"), || runtime.block_on(look())).map(drop)
    }

    pub async fn machine_api(&self, node: &Node) -> Result<machine_client::Client> {
        Ok(machine_client::open(&node.machine_endpoint(), self.machine.clone()).await?)
    }
}

fn client(certificate: &[u8], key: &[u8]) -> Result<ClientConfig> {
    daemon::tls::install_provider();
    let mut tls = pki::unverified_client();
    pki::present(&mut tls, pki::certified_key(certificate, key)?);
    Ok(tls)
}

async fn session(context: &Context, tls: &Arc<ClientConfig>) -> Result<Session> {
    Session::open(([127, 0, 0, 1], context.node().kubernetes_port).into(), tls).await
}

pub(super) fn run(context: &Context) -> Result<()> {
    let Context { cluster, artifacts } = context;
    let worker = cluster.nodes.last().context("a worker")?;
    let node = |verb: &str| context.kubectl(&format!("{verb} node {}", worker.name)).map(drop);
    let snapshot = cluster.folder.join("early.snapshot").display().to_string();
    context.cortenctl_on(context.node(), &["store", "snapshot", &snapshot])?;
    let first = Keys::of(context, worker)?;
    let earlier =
        Keys { services: vec![("an earlier kubelet", without_unit(context, worker)?)], machine: first.machine.clone() };
    let issued = pki::now();

    println!("  a machine whose Node was deleted returns");
    node("delete")?;
    context.within(LIMIT, "the Node again", || node("get"))?;
    context.within(LIMIT, "a renewal", || joining::renew(context, worker))?;
    first.expect_valid(context)?;
    earlier.expect_valid(context)?;

    println!("  a successor revokes it");
    context.driver().power_off(cluster, worker)?;
    // If the machine is quick, its Lease has no owner yet.
    context.kubectl(&format!("delete lease -n kube-system machine-{} --ignore-not-found", worker.name))?;
    node("delete")?;
    fs::remove_dir_all(cluster.folder.join(format!("{}.var", worker.name)))?;
    context.within(LIMIT, "a later second", || (pki::now() > issued).then_some(()).context("the same"))?;
    context.driver().power_on(cluster, worker, artifacts)?;
    context.within(LIMIT, "the successor's Node", || node("get"))?;
    first.expect_revoked(context)?;
    earlier.expect_revoked(context)?;

    println!("  a snapshot from before the successor admits it, and does not undo the revocation");
    context.cortenctl_on(context.node(), &["store", "restore", &snapshot])?;
    Keys::of(context, worker)?.expect_valid(context)?;
    first.expect_revoked(context)?;
    earlier.expect_revoked(context)?;
    context.within(LIMIT, "a renewal", || joining::renew(context, worker))?;
    first.expect_revoked(context)
}

/// Issues a kubelet's certificate as earlier versions did.
fn without_unit(context: &Context, node: &Node) -> Result<Arc<ClientConfig>> {
    let issued = authority(context, "/cluster/ca")?.issue(pki::IssueRequest {
        common_name: format!("system:node:{}", node.name),
        organizations: vec!["system:nodes".to_owned()],
        valid_for_days: 365,
        ..pki::IssueRequest::default()
    })?;
    client(issued.cert_pem.as_bytes(), issued.key_pem.as_bytes()).map(Arc::new)
}

/// Removes the running worker.
pub(super) fn by_name(context: &Context) -> Result<()> {
    println!("  a removal ends open streams");
    let worker = context.cluster.nodes.last().context("a worker")?;
    let keys = Keys::of(context, worker)?;
    Runtime::new()?.block_on(async {
        let of_worker = keys.machine_api(worker).await?.revocations(RevocationsRequest {}).await;
        ensure!(of_worker.is_err(), "a worker serves machines");
        let mut session = session(context, &keys.services[0].1).await?;
        let mut watch = session.watch("/api/v1/services?watch=true").await?;
        let mut stream = keys.machine_api(context.node()).await?.revocations(RevocationsRequest {}).await?;
        context.cortenctl(&["remove-worker", &worker.name])?;
        let ended = async {
            while watch.next().await.is_ok() {}
            while let Ok(Some(_)) = stream.get_mut().message().await {}
        };
        timeout(LIMIT, ended).await.context("a stream is still open")
    })?;
    keys.expect_revoked(context)?;
    let renewal = joining::renew(context, worker);
    ensure!(renewal.as_ref().is_err_and(|error| error.to_string().contains("was removed")), "{renewal:?}");
    // Even a Node that leads to the old kubelet does not make the API server believe it.
    let status = json!({"addresses": [{"type": "InternalIP", "address": worker.address}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}});
    context.apply(
        &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": worker.name}, "status": status}).to_string(),
    )?;
    let proxied = || {
        contains(
            &context.kubectl_fails(&format!("get --raw /api/v1/nodes/{}/proxy/healthz", worker.name))?,
            "revocation",
        )
    };
    context.within(LIMIT, "a refused kubelet", proxied).map(drop)
}
