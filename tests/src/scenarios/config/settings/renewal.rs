//! A year and a half passes on the clocks of three control planes and a worker, under a steady flow of requests.
//!
//! This host's clock stands still, so kubectl and cortenctl are of no use after the first renewal. The scenario's own
//! clients judge certificates by the machines' time.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use machine_api::v1::{
    ApplyConfigRequest, ConfigPatch, HealthRequest, HealthStatus, KubeconfigRequest, ServiceListRequest,
    ServiceRequest, TimeRequest, TokenCreateRequest,
};
use qemu::{Hardware, Node, Size, up};
use rustls_pki_types::UnixTime;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::time_provider::TimeProvider;

use super::clock::HOST;
use super::ntp;
use crate::api::session::Session;
use crate::context::{Context, condition};
use crate::scenarios::config::apply::contains;

const DAY: u64 = 24 * 3600;
const DAYS: u64 = 550;
/// Half a year before the authorities end.
const LATE_DAYS: u64 = 3470;
const STEP_DAYS: usize = 10;
/// The age at which the Kubernetes client fetches a new kubeconfig.
const CLIENT_DAYS: u64 = 200;
const LIMIT: Duration = Duration::from_secs(120);
const PACE: Duration = Duration::from_millis(200);
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// The machines' time, as seconds ahead of this host's.
#[derive(Debug, Default)]
struct Clock(Arc<AtomicU64>);

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + self.0.load(Ordering::SeqCst))))
    }
}

struct Trial<'a> {
    context: &'a Context,
    clock: Arc<Clock>,
    /// Two ports with the same time. A machine asks at once when its server changes, and else every 32 seconds.
    time_ports: [u16; 2],
    administrator: ClientConfig,
}

/// Runs on separate machines.
pub fn run(context: &Context) -> Result<()> {
    on_machines(context, Size { control_planes: 3, workers: 1 }, async |trial| trial.run().await)
}

/// Nearly ten years pass at once. The Node warns of the authorities' end, and a new token brings the worker back.
pub fn after_expiry(context: &Context) -> Result<()> {
    on_machines(context, Size { control_planes: 1, workers: 1 }, async |trial| trial.after_expiry().await)
}

fn on_machines(context: &Context, size: Size, trial: impl AsyncFnOnce(&Trial<'_>) -> Result<()>) -> Result<()> {
    context.on_machines("e2erenewal", size, &Hardware::default(), |context| {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        let runtime = Runtime::new()?;
        let clock = Arc::new(Clock::default());
        let serve = || -> Result<u16> {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
            let port = socket.local_addr()?.port();
            runtime.spawn(ntp::serve_ahead(socket, clock.0.clone()));
            Ok(port)
        };
        let time_ports = [serve()?, serve()?];
        let administrator = administrator(context, &clock)?;
        runtime.block_on(trial(&Trial { context, clock, time_ports, administrator }))
    })
}

impl Trial<'_> {
    async fn run(&self) -> Result<()> {
        let before = self.processes().await?;
        let user = watch::Sender::new(self.user().await?);
        let is_over = AtomicBool::new(false);
        let ageing = async {
            for day in (0..=DAYS).step_by(STEP_DAYS).skip(1) {
                self.advance_to(day).await.with_context(|| format!("day {day}"))?;
                if day.is_multiple_of(CLIENT_DAYS) {
                    user.send_replace(self.user().await?);
                }
            }
            is_over.store(true, Ordering::SeqCst);
            Ok(())
        };
        let ((), requests) = tokio::try_join!(ageing, self.load(user.subscribe(), &is_over))?;
        println!("  none of {requests} requests failed");
        let tls = user.borrow().clone();
        self.expect_working_cluster(&tls).await?;
        let after = self.processes().await?;
        ensure!(before == after, "services were restarted:\n{before:?}\n{after:?}");
        for node in &self.context.cluster.nodes {
            let renewals = self.context.console_of(node).matches("certificates renewed").count();
            ensure!(renewals == 2, "{} renewed its certificates {renewals} times", node.name);
        }
        self.member_returns().await
    }

    /// Makes the members open new connections, which need their renewed peer certificates.
    async fn member_returns(&self) -> Result<()> {
        let mut machine = self.machine(self.context.node()).await?;
        machine.service_restart(ServiceRequest { name: "store".to_owned() }).await?;
        until("three healthy members", async || {
            let checks = machine.health(HealthRequest {}).await?.into_inner().checks;
            ensure!(checks.iter().any(|check| check.reason.contains("3 of 3 voters are healthy")), "{checks:?}");
            Ok(())
        })
        .await
    }

    async fn after_expiry(&self) -> Result<()> {
        let [control_plane, worker] = &self.context.cluster.nodes[..] else { bail!("not two nodes") };
        let node = async |name| get(&mut self.api(&self.user().await?).await?, &format!("/api/v1/nodes/{name}")).await;
        let uid = node(&worker.name).await?["metadata"]["uid"].take();
        self.advance_to(0).await?;
        self.clock.0.store(LATE_DAYS * DAY, Ordering::SeqCst);
        until("a warning on the Node", async || {
            let node = node(&control_plane.name).await?;
            let found = condition(&node, "CertificatesExpiring").context("no such condition")?;
            ensure!(found["status"] == "True" && found["reason"] == "AuthorityExpiring", "{found}");
            Ok(())
        })
        .await?;
        until("the worker's advice", async || contains(&self.context.console_of(worker), "needs a token again"))
            .await?;

        let request = TokenCreateRequest { ttl_seconds: 3600, description: String::new() };
        let token = self.machine(control_plane).await?.token_create(request).await?.into_inner().token;
        // As `cortenctl --insecure` does it.
        let mut insecure = pki::unverified_client();
        insecure.client_auth_cert_resolver = self.administrator.client_auth_cert_resolver.clone();
        let mut machine = machine_client::open(&worker.machine_endpoint(), insecure).await?;
        machine.apply_config(patch(&json!({"machine": {"token": token}}))).await?;
        until("the worker's return", async || {
            let node = node(&worker.name).await?;
            let ready = condition(&node, "Ready").context("no such condition")?;
            let heartbeat: jiff::Timestamp = ready["lastHeartbeatTime"].as_str().unwrap_or_default().parse()?;
            let is_recent = heartbeat.as_second() - pki::now() > i64::try_from((LATE_DAYS - 1) * DAY)?;
            ensure!(ready["status"] == "True" && is_recent && node["metadata"]["uid"] == uid, "{ready}");
            Ok(())
        })
        .await
    }

    /// Steps the worker first: what the control plane issues is valid only from its own time on.
    async fn advance_to(&self, day: u64) -> Result<()> {
        self.clock.0.store(day * DAY, Ordering::SeqCst);
        let port = self.time_ports[usize::try_from(day)? / STEP_DAYS % 2];
        let time = json!({"disabled": false, "servers": [format!("{HOST}:{port}")], "allowLargeSteps": true});
        let time = json!({"machine": {"time": time}});
        for node in self.context.cluster.nodes.iter().rev() {
            let mut machine = self.machine(node).await?;
            machine.apply_config(patch(&time)).await?;
            until(&format!("the clock of {}", node.name), async || {
                let shown = machine.time(TimeRequest {}).await?.into_inner();
                let ahead = shown.time.parse::<jiff::Timestamp>()?.as_second() - pki::now();
                ensure!(ahead.unsigned_abs().abs_diff(day * DAY) < 60, "{shown:?}");
                Ok(())
            })
            .await?;
            if day.is_multiple_of(50) {
                let checks = machine.health(HealthRequest {}).await?.into_inner().checks;
                let check = checks.iter().find(|check| check.name == "certificates").context("no such check")?;
                println!("  day {day}, {}: {}", node.name, check.reason);
                ensure!(check.status() == HealthStatus::Ok, "{check:?}");
            }
        }
        Ok(())
    }

    /// Writes to the store and calls kubelets through the API server, on new connections and without retries. It leaves
    /// out the other control planes, whose clocks are ten days ahead of this one's for a moment.
    async fn load(&self, user: watch::Receiver<Arc<ClientConfig>>, is_over: &AtomicBool) -> Result<usize> {
        let mut requests = 0;
        let mut pace = tokio::time::interval(PACE);
        while !is_over.load(Ordering::SeqCst) {
            pace.tick().await;
            let tls = user.borrow().clone();
            let round = async {
                let mut api = self.api(&tls).await?;
                api.create(CONFIG_MAPS, &json!({"metadata": {"generateName": "load-"}})).await?;
                for node in [self.context.node()].into_iter().chain(self.context.cluster.nodes.last()) {
                    get(&mut api, &format!("/api/v1/nodes/{}/proxy/healthz", node.name)).await?;
                }
                anyhow::Ok(api.requests())
            };
            let day = || format!("a request on day {}", self.clock.0.load(Ordering::SeqCst) / DAY);
            requests += tokio::time::timeout(LIMIT, round).await.with_context(day)?.with_context(day)?;
        }
        Ok(requests)
    }

    /// Checks that kubelets report with the new time, and that controllers act.
    async fn expect_working_cluster(&self, tls: &Arc<ClientConfig>) -> Result<()> {
        let now = pki::now() + i64::try_from(DAYS * DAY)?;
        for Node { name, .. } in &self.context.cluster.nodes {
            until(&format!("Node {name}"), async || {
                let mut api = self.api(tls).await?;
                let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
                let lease = get(&mut api, &format!("{leases}/{name}")).await?;
                let renewed: jiff::Timestamp = lease["spec"]["renewTime"].as_str().unwrap_or_default().parse()?;
                ensure!(renewed.as_second() >= now, "its Lease was renewed at {renewed}");
                let node = get(&mut api, &format!("/api/v1/nodes/{name}")).await?;
                let has = |kind, status: &str| condition(&node, kind).is_some_and(|found| found["status"] == status);
                ensure!(has("Ready", "True") && has("CertificatesExpiring", "False"), "{}", node["status"]);
                Ok(())
            })
            .await?;
        }
        let namespace = json!({"metadata": {"name": "later"}}).to_string();
        self.api(tls).await?.request(Method::POST, "/api/v1/namespaces", "application/json", namespace.into()).await?;
        until("a controller", async || {
            get(&mut self.api(tls).await?, "/api/v1/namespaces/later/serviceaccounts/default").await.map(drop)
        })
        .await
    }

    async fn processes(&self) -> Result<Vec<(String, u32)>> {
        let mut all = Vec::new();
        for node in &self.context.cluster.nodes {
            let services = self.machine(node).await?.service_list(ServiceListRequest {}).await?.into_inner().services;
            all.extend(services.into_iter().map(|service| (service.name, service.pid)));
        }
        Ok(all)
    }

    async fn machine(&self, node: &Node) -> Result<machine_client::Client> {
        Ok(machine_client::open_as(&node.machine_endpoint(), Some(&node.name), self.administrator.clone()).await?)
    }

    async fn api(&self, tls: &Arc<ClientConfig>) -> Result<Session> {
        Session::open(SocketAddr::from((Ipv4Addr::LOCALHOST, self.context.node().kubernetes_port)), tls).await
    }

    /// Fetches a new kubeconfig.
    async fn user(&self) -> Result<Arc<ClientConfig>> {
        let mut machine = self.machine(self.context.node()).await?;
        let user = "admin".to_owned();
        let groups = vec!["system:masters".to_owned()];
        let request = KubeconfigRequest { user, groups, ttl_seconds: 365 * DAY };
        let text = String::from_utf8(machine.kubeconfig(request).await?.into_inner().kubeconfig)?;
        let config: Value = apimachinery::config_file::parse_lenient(&text).map_err(Error::msg)?;
        let ca = &config["clusters"][0]["cluster"]["certificate-authority-data"];
        let user = &config["users"][0]["user"];
        let pems = [pem(ca)?, pem(&user["client-certificate-data"])?, pem(&user["client-key-data"])?];
        client(&pems, &self.clock).map(Arc::new)
    }
}

fn patch(patch: &Value) -> ApplyConfigRequest {
    let patches = vec![ConfigPatch { name: "patch".to_owned(), text: patch.to_string() }];
    ApplyConfigRequest { patches, ..ApplyConfigRequest::default() }
}

/// Makes a client of the machine API whose certificate outlasts the scenario.
fn administrator(context: &Context, clock: &Arc<Clock>) -> Result<ClientConfig> {
    let config: Value = serde_json::from_slice(&std::fs::read(context.cluster.machine_config(context.node()))?)?;
    let ca = &config["machine"]["ca"];
    let key = pki::KeyPair::generate()?;
    let ca = pki::Ca::from_pem(&pem(&ca["crt"])?, &pem(&ca["key"])?)?;
    let common_name = "admin".to_owned();
    let organizations = vec![machine_api::ADMIN.to_owned()];
    let csr = pki::csr_for(&key, &pki::IssueRequest { common_name, organizations, ..Default::default() })?;
    let uses = pki::Uses { digital_signature: true, client_auth: true, ..Default::default() };
    let certificate =
        ca.grant(&pki::Requested::from_pem(&csr)?, uses, pki::now() + i64::try_from((LATE_DAYS + 1) * DAY)?)?;
    client(&[ca.cert_pem().to_owned(), certificate, key.private_pem().to_owned()], clock)
}

/// Makes a TLS client from a CA, a certificate and its key.
fn client(pems: &[String; 3], clock: &Arc<Clock>) -> Result<ClientConfig> {
    let folder = tempfile::tempdir()?;
    let files = ["ca", "crt", "key"].map(|name| folder.path().join(name));
    files.iter().zip(pems).try_for_each(|(file, pem)| std::fs::write(file, pem))?;
    let mut tls = Arc::unwrap_or_clone(daemon::tls::client_config(&files[0], Some((&files[1], &files[2])))?);
    tls.time_provider = clock.clone();
    // Only a full handshake verifies the server's certificate.
    tls.resumption = tokio_rustls::rustls::client::Resumption::disabled();
    Ok(tls)
}

fn pem(field: &Value) -> Result<String> {
    Ok(String::from_utf8(STANDARD.decode(field.as_str().context("a field with PEM is missing")?)?)?)
}

async fn get(api: &mut Session, path: &str) -> Result<Value> {
    let reply = api.get(path).await?;
    ensure!(reply.status == 200, "GET {path}: {}: {}", reply.status, String::from_utf8_lossy(&reply.body));
    Ok(reply.json())
}

async fn until(what: &str, mut check: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    let start = Instant::now();
    let mut pace = tokio::time::interval(PACE);
    loop {
        pace.tick().await;
        match check().await {
            Err(_) if start.elapsed() < LIMIT => {}
            outcome => return outcome.with_context(|| format!("waiting for {what}")),
        }
    }
}
