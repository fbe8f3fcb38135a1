//! The aggregation layer with a sample extension API server, reached by endpoints and by an ExternalName.

pub mod server;

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use apimachinery::meta;
use apimachinery::tree::{items, str_at};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::Method;
use hyper_util::rt::TokioIo;
use pki::{Ca, IssueRequest, Usage};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use self::server::{FLUNDER, Health, METRICS, Sample, WARDLE};
use super::session::{Reply, Server, Session};
use super::shell;
use crate::support::stack::{Component, Stack};

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const FLUNDERS: &str = "/apis/wardle.example.com/v1/namespaces/default/flunders";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
/// Upstream checks availability every 30 seconds and refreshes discovery every minute.
const TIMEOUT: Duration = Duration::from_secs(100);

struct Scene {
    stack: Stack,
    api: Server,
    admin: Session,
    sample: Sample,
    /// The sample's CA bundle in base64.
    ca: String,
}

pub async fn run(stack: Stack) -> Result<()> {
    let mut scene = Scene::start(stack).await?;
    scene.by_endpoints().await.context("endpoints")?;
    scene.restart().await.context("restart")?;
    scene.by_external_name().await.context("ExternalName")?;
    scene.identity().await.context("identity")?;
    scene.streams().await.context("streams")?;
    scene.documents().await.context("documents")?;
    shell::run(&scene.stack, include_str!("session.txt"), None)?;
    scene.flapping().await.context("flapping")?;
    scene.outage().await.context("outage")?;
    scene.removal().await.context("removal")
}

/// Finds an address of this machine that is allowed in an EndpointSlice.
fn own_address() -> Result<IpAddr> {
    let mut addresses = nix::ifaddrs::getifaddrs()?.filter_map(|one| Some(one.address?.as_sockaddr_in()?.ip()));
    Ok(addresses.find(|ip| !ip.is_loopback() && !ip.is_link_local()).context("only loopback addresses")?.into())
}

fn wardle(discovery: &Value) -> &Value {
    let found = items(discovery, &["items"]).iter().find(|group| meta::name(group) == "wardle.example.com");
    found.map_or(&Value::Null, |group| &group["versions"][0])
}

impl Scene {
    /// Restarts the API server with a front proxy certificate made as on a machine.
    async fn start(mut stack: Stack) -> Result<Self> {
        let front = Ca::derive("front-proxy-ca", pki::KeyPair::generate()?.private_pem())?;
        let ca = Ca::generate("sample")?;
        let request = IssueRequest { common_name: "front".into(), valid_for_days: 2, ..IssueRequest::default() };
        let dns_names = vec!["wardle.default.svc".into(), "metrics.default.svc".into()];
        let serving = ca.issue(IssueRequest { dns_names, usage: Usage::Server, ..request.clone() })?;
        let client = front.issue(request)?;
        stack.write("front-ca.crt", front.cert_pem())?;
        stack.write("front.pem", &(client.cert_pem + &client.key_pem))?;
        stack.write("sample.pem", &(serving.cert_pem + &serving.key_pem))?;
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        let sample = Sample::on(listener, &stack.path("sample.pem"), &stack.path("front-ca.crt"))?;
        let [front_ca, identity] = ["front-ca.crt", "front.pem"].map(|name| stack.path(name).display().to_string());
        stack.stop_api()?;
        stack.api_arguments().extend([
            format!("--requestheader-client-ca-file={front_ca}"),
            format!("--proxy-client-cert-file={identity}"),
            format!("--proxy-client-key-file={identity}"),
            "--requestheader-username-headers=X-Remote-User".into(),
            "--authorization-mode=RBAC".into(),
            "--enable-aggregator-routing=true".into(),
        ]);
        stack.run_api().await?;
        let api = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
        Ok(Self { admin: api.open().await?, api, stack, sample, ca: BASE64_STANDARD.encode(ca.cert_pem()) })
    }

    /// Reads a path until the reply fits. Neither discovery nor OpenAPI can be watched.
    async fn until(&mut self, path: &str, accept: &str, fits: impl Fn(&Reply) -> bool) -> Result<Value> {
        let start = Instant::now();
        loop {
            let reply = self.admin.request_with(Method::GET, path, &[("accept", accept)], Bytes::new()).await?;
            if fits(&reply) {
                return Ok(reply.json());
            }
            if start.elapsed() > TIMEOUT {
                let body = String::from_utf8_lossy(&reply.body);
                bail!("{path} stays {} {:.2000}", reply.status, body.rsplit("\"spec\":").next().unwrap_or_default());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn expect_condition(&mut self, name: &str, reason: &str, message: &str) -> Result<()> {
        let fits = |reply: &Reply| {
            let condition = &reply.json()["status"]["conditions"][0];
            let status = if reason == "Passed" { "True" } else { "False" };
            condition["reason"] == reason
                && condition["status"] == status
                && str_at(condition, &["message"]).contains(message)
        };
        self.until(&format!("{API_SERVICES}/{name}"), "*/*", fits).await.map(drop).with_context(|| reason.to_owned())
    }

    async fn patch(&mut self, path: &str, patch: Value) -> Result<()> {
        let reply =
            self.admin.request(Method::PATCH, path, "application/merge-patch+json", patch.to_string().into()).await?;
        ensure!(reply.status == 200, "PATCH {path}: {}", reply.json());
        Ok(())
    }

    async fn delete(&mut self, path: &str) -> Result<()> {
        let reply = self.admin.request_with(Method::DELETE, path, &[], Bytes::new()).await?;
        ensure!(reply.status == 200, "DELETE {path}: {}", reply.json());
        Ok(())
    }

    async fn register(&mut self, name: &str, service: &str, port: u16, priority: u32) -> Result<()> {
        let (version, group) = name.split_once('.').context("no group")?;
        let spec = json!({"group": group, "version": version, "groupPriorityMinimum": priority, "versionPriority": 10,
            "caBundle": self.ca, "service": {"namespace": "default", "name": service, "port": port}});
        self.admin.create(API_SERVICES, &json!({"metadata": {"name": name}, "spec": spec})).await.map(drop)
    }

    async fn expect_unavailable(&mut self) -> Result<()> {
        self.until(FLUNDERS, "*/*", |reply| reply.status == 503 && reply.body == "service unavailable\n").await?;
        self.until("/apis", AGGREGATED, |reply| wardle(&reply.json())["freshness"] == "Stale").await?;
        ensure!(self.admin.get("/apis/wardle.example.com").await?.status == 200, "the group must stay listed");
        Ok(())
    }

    async fn by_external_name(&mut self) -> Result<()> {
        const NAME: &str = "v1.wardle.example.com";
        self.register(NAME, "wardle", self.sample.port, 19_000).await?;
        self.expect_condition(NAME, "ServiceNotFound", r#"service/wardle in "default" is not present"#).await?;
        self.expect_unavailable().await?;
        let spec = json!({"type": "ExternalName", "externalName": "localhost"});
        self.admin.create(SERVICES, &json!({"metadata": {"name": "wardle"}, "spec": spec})).await?;
        self.expect_condition(NAME, "Passed", "all checks passed").await?;

        let path = format!("{API_SERVICES}/{NAME}");
        let stranger = Ca::generate("stranger")?;
        self.patch(&path, json!({"spec": {"caBundle": BASE64_STANDARD.encode(stranger.cert_pem())}})).await?;
        let refused = |reply: &Reply| reply.status == 503;
        self.until(FLUNDERS, "*/*", refused).await.context("a certificate of another CA")?;
        self.patch(&path, json!({"spec": {"caBundle": null, "insecureSkipTLSVerify": true}})).await?;
        self.until(FLUNDERS, "*/*", |reply| reply.status == 200).await.map(drop)
    }

    async fn by_endpoints(&mut self) -> Result<()> {
        const NAME: &str = "v1beta1.metrics.k8s.io";
        const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
        let spec = |port: u16| json!({"ports": [{"name": "https", "port": port}]});
        self.admin.create(SERVICES, &json!({"metadata": {"name": "metrics"}, "spec": spec(80)})).await?;
        self.register(NAME, "metrics", 443, 100).await?;
        self.expect_condition(NAME, "ServicePortError", "is not listening on port 443").await?;
        self.patch(&format!("{SERVICES}/metrics"), json!({"spec": spec(443)})).await?;
        self.expect_condition(NAME, "EndpointsNotFound", "cannot find endpointslices for service/metrics").await?;
        let metadata = json!({"name": "metrics", "labels": {"kubernetes.io/service-name": "metrics"}});
        self.admin.create(SLICES, &json!({"metadata": metadata, "addressType": "IPv4", "endpoints": []})).await?;
        self.expect_condition(NAME, "MissingEndpoints", r#"have no addresses with port name "https""#).await?;
        let mut slice = spec(qemu::ports::free()?);
        slice["endpoints"] = json!([{"addresses": [own_address()?]}]);
        self.patch(&format!("{SLICES}/metrics"), slice).await?;
        self.expect_condition(NAME, "FailedDiscoveryCheck", "connect: connection refused").await?;
        self.patch(&format!("{SLICES}/metrics"), spec(self.sample.port)).await?;
        self.expect_condition(NAME, "Passed", "all checks passed").await?;
        self.until(METRICS, "*/*", |reply| reply.status == 200).await.map(drop)
    }

    /// Moves the metrics to an ExternalName, which upstream supports only without `--enable-aggregator-routing`.
    async fn restart(&mut self) -> Result<()> {
        self.patch(
            &format!("{SERVICES}/metrics"),
            json!({"spec": {"type": "ExternalName", "externalName": "localhost"}}),
        )
        .await?;
        self.patch(
            &format!("{API_SERVICES}/v1beta1.metrics.k8s.io"),
            json!({"spec": {"service": {"port": self.sample.port}}}),
        )
        .await?;
        self.stack.stop_api()?;
        self.stack.api_arguments().pop();
        self.stack.run_api().await?;
        self.admin = self.api.open().await?;
        self.until(METRICS, "*/*", |reply| reply.status == 200).await.map(drop)
    }

    async fn identity(&mut self) -> Result<()> {
        let sent = [
            ("impersonate-user", "jane"),
            ("impersonate-group", "system:masters"),
            ("impersonate-extra-example.org%2fteam", "a"),
            ("authorization", "Bearer forged"),
            ("x-remote-user", "forged"),
            ("x-remote-uid", "forged"),
            ("x-remote-group", "forged"),
            ("x-remote-extra-scopes", "forged"),
            ("x-forwarded-uri", "forged"),
            ("x-forwarded-host", "forged"),
        ];
        let reply = self.admin.request_with(Method::GET, &format!("{FLUNDERS}/headers"), &sent, Bytes::new()).await?;
        let seen = String::from_utf8_lossy(&reply.body);
        for line in [
            "x-remote-user: jane",
            "x-remote-group: system:masters",
            "x-remote-extra-example.org%2fteam: a",
            "audit-id: ",
        ] {
            ensure!(seen.contains(line), "no {line:?} in {seen}");
        }
        ensure!(!seen.contains("forged") && !seen.contains("impersonate"), "{seen}");
        let moved = self.admin.get(&format!("{FLUNDERS}/moved")).await?;
        ensure!(moved.status == 502 && !moved.headers.contains_key("location"), "a redirect: {}", moved.status);
        // Upstream authorizes this path as the subresource `echo`.
        if !self.stack.components.is_dir() {
            let disguised = self.admin.get(&format!("{FLUNDERS}/a%2Fecho")).await?;
            ensure!(disguised.status == 400, "an escaped slash: {}", disguised.status);
        }

        // Extension servers verify the certificate with the same code as upstream's API server.
        let [ca, identity] = ["ca.crt", "front.pem"].map(|name| self.stack.path(name));
        let mut front =
            Session::open(self.api.address, &daemon::tls::client_config(&ca, Some((&identity, &identity)))?).await?;
        let reply = front.request_with(Method::GET, FLUNDERS, &[("x-remote-user", "jim")], Bytes::new()).await?;
        ensure!(reply.status == 403 && str_at(&reply.json(), &["message"]).contains("jim"), "{}", reply.json());
        Ok(())
    }

    async fn streams(&mut self) -> Result<()> {
        let mut watcher = self.api.open().await?;
        let mut upgrader = self.api.open().await?;
        let mut events = watcher.watch(&format!("{FLUNDERS}?watch=true")).await?;
        let flunder = json!({"apiVersion": "wardle.example.com/v1", "kind": "Flunder", "metadata": {"name": "first"}});
        self.admin.create(FLUNDERS, &flunder).await?;
        let event = tokio::time::timeout(TIMEOUT, events.next()).await??;
        ensure!(event["object"] == flunder, "{event}");

        let headers = [("connection", "Upgrade"), ("upgrade", "echo")];
        let response = upgrader.send(Method::GET, &format!("{FLUNDERS}/a/echo"), &headers, Bytes::new()).await?;
        ensure!(response.status() == 101, "an upgrade: {}", response.status());
        let mut stream = TokioIo::new(hyper::upgrade::on(response).await?);
        let mut echo = [0; 4];
        stream.write_all(b"ping").await?;
        tokio::time::timeout(TIMEOUT, stream.read_exact(&mut echo)).await??;
        ensure!(&echo == b"ping", "{echo:?}");
        Ok(())
    }

    async fn documents(&mut self) -> Result<()> {
        let all = self.until("/apis", AGGREGATED, |reply| wardle(&reply.json())["freshness"] == "Current").await?;
        let flunders = &wardle(&all)["resources"][0];
        ensure!(
            flunders["resource"] == "flunders" && flunders["subresources"][0]["subresource"] == "echo",
            "{flunders}"
        );
        let legacy = self.admin.get("/apis").await?.json();
        let names: Vec<&str> = items(&legacy, &["groups"]).iter().map(|group| str_at(group, &["name"])).collect();
        ensure!(names[1..3] == ["wardle.example.com", "apps"] && names.ends_with(&["metrics.k8s.io"]), "{names:?}");
        self.until("/openapi/v2", "application/json", |reply| reply.json()["definitions"][FLUNDER].is_object()).await?;
        self.until("/openapi/v3", "application/json", |reply| reply.json()["paths"][&WARDLE[1..]].is_object()).await?;
        let health = self.admin.get("/livez/poststarthook/apiservice-registration-controller").await?;
        ensure!(health.body == "ok", "{:?}", health.body);
        Ok(())
    }

    /// A server that comes and goes fails only its own requests, and is used again in the end.
    async fn flapping(&mut self) -> Result<()> {
        for health in [Health::Down, Health::Up].repeat(10) {
            self.sample.set(health);
            for (path, allowed) in [(FLUNDERS, &[200, 503][..]), ("/apis", &[200]), (SERVICES, &[200])] {
                let status = self.admin.get(path).await?.status;
                ensure!(allowed.contains(&status), "{path} while the server is {health:?}: {status}");
            }
        }
        self.until(FLUNDERS, "*/*", |reply| reply.status == 200).await.map(drop)
    }

    /// While the server hangs or is down, the rest of the API works and only the deletion of namespaces waits.
    async fn outage(&mut self) -> Result<()> {
        const NAME: &str = "v1.wardle.example.com";
        const DOOMED: &str = "/api/v1/namespaces/doomed";
        self.sample.set(Health::Hanging);
        let mut waiting = self.api.open().await?;
        let stuck = tokio::spawn(async move { waiting.get(FLUNDERS).await });
        for path in ["/apis", "/openapi/v2", "/openapi/v3", "/readyz", SERVICES] {
            let reply = tokio::time::timeout(Duration::from_secs(20), self.admin.get(path)).await.context(path)??;
            ensure!(reply.status == 200 && !stuck.is_finished(), "{path}: {}", reply.status);
        }
        self.sample.set(Health::Down);
        let reply = stuck.await??;
        ensure!(reply.status == 503, "a request that was under way: {}", reply.status);
        self.expect_condition(NAME, "FailedDiscoveryCheck", "failing or missing response from https://localhost:")
            .await?;
        self.expect_unavailable().await?;
        let outage =
            format!(r#"aggregator_unavailable_apiservice_total{{name="{NAME}",reason="FailedDiscoveryCheck"}}"#);
        self.until("/metrics", "*/*", |reply| String::from_utf8_lossy(&reply.body).contains(&outage)).await?;

        self.stack.start_component(Component::ControllerManager)?;
        self.admin.create("/api/v1/namespaces", &json!({"metadata": {"name": "doomed"}})).await?;
        let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "1"});
        let orphan = json!({"metadata": {"name": "orphan", "ownerReferences": [owner]}});
        self.admin.create(&format!("{DOOMED}/configmaps"), &orphan).await?;
        self.until(&format!("{DOOMED}/configmaps/orphan"), "*/*", |reply| reply.status == 404).await?;
        self.admin.create(&format!("{DOOMED}/configmaps"), &json!({"metadata": {"name": "content"}})).await?;
        self.delete(DOOMED).await?;
        let blames = |reply: &Reply| {
            let condition =
                meta::condition(&reply.json(), "NamespaceDeletionDiscoveryFailure").cloned().unwrap_or_default();
            str_at(&condition, &["message"])
                .contains("wardle.example.com/v1: stale GroupVersion discovery: wardle.example.com/v1")
        };
        self.until(DOOMED, "*/*", blames).await?;
        self.until(&format!("{DOOMED}/configmaps/content"), "*/*", |reply| reply.status == 404).await?;
        self.sample.set(Health::Up);
        self.expect_condition(NAME, "Passed", "all checks passed").await?;
        self.until(DOOMED, "*/*", |reply| reply.status == 404).await.map(drop)
    }

    /// The APIService hides a CustomResourceDefinition of its group version, which serves once that is deleted.
    async fn removal(&mut self) -> Result<()> {
        const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        let own = format!("{API_SERVICES}/v1.wardle.example.com");
        let version =
            json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let spec = json!({"group": "wardle.example.com", "scope": "Namespaced", "versions": [version],
            "names": {"plural": "flunders", "kind": "Flunder"}});
        self.admin
            .create(DEFINITIONS, &json!({"metadata": {"name": "flunders.wardle.example.com"}, "spec": spec}))
            .await?;
        let definition = format!("{DEFINITIONS}/flunders.wardle.example.com");
        self.until(&definition, "*/*", |reply| meta::is_condition_true(&reply.json(), "Established")).await?;
        ensure!(self.admin.get(FLUNDERS).await?.json()["items"][0].is_object(), "the APIService must win");
        self.delete(&own).await?;
        self.until(FLUNDERS, "*/*", |reply| reply.json()["items"] == json!([])).await?;
        let local = self.until(&own, "*/*", |reply| meta::is_condition_true(&reply.json(), "Available")).await?;
        let want = json!({"group": "wardle.example.com", "version": "v1", "groupPriorityMinimum": 1000, "versionPriority": 100});
        ensure!(local["spec"] == want, "{local}");
        self.delete(&definition).await?;
        self.until(&own, "*/*", |reply| reply.status == 404).await?;
        self.until("/apis", AGGREGATED, |reply| wardle(&reply.json()).is_null()).await?;
        self.until("/openapi/v2", "application/json", |reply| reply.json()["definitions"][FLUNDER].is_null())
            .await
            .map(drop)
    }
}
