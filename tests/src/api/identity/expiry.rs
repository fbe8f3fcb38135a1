//! Expiry or revocation of a credential closes its HTTP and WebSocket watches and its idle connections.
//!
//! `cargo api identity --thorough` also waits out the minute for which a terminating pod's token stays valid.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use http::{Method, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, timeout_at};

use super::super::session::{Events, Session};
use super::Client;
use crate::runner::options;
use crate::support::stack::Stack;

const DEFAULT: &str = "/api/v1/namespaces/default";
const WATCH: &str = "/api/v1/namespaces/default/configmaps?watch=1";
/// Timeout for all of them to be closed.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Certificate lifetime, long enough to connect on a slow machine.
const CERT_LIFETIME: Duration = Duration::from_secs(6);
const SECRET: &str = "bootstrap-token-endend";
const BOOTSTRAP: &str = "endend.0123456789abcdef";

pub async fn run(stack: &Stack, admin: &mut Client) -> Result<()> {
    if stack.components.is_dir() {
        // Upstream's server refuses the next request, and lets a watch go on for up to an hour.
        return Ok(());
    }
    tokio::try_join!(certificate(stack), tokens(stack, admin))?;
    Ok(())
}

async fn certificate(stack: &Stack) -> Result<()> {
    let end = Instant::now() + CERT_LIFETIME;
    let tls = stack.tls_expiring("root", &["system:masters"], CERT_LIFETIME)?;
    let open = || Session::open(stack.api_address(), &tls);
    let mut resting = open().await?;
    let mut watching = open().await?;
    ensure!(resting.get(DEFAULT).await?.status == 200, "a certificate that is still good");
    let events = watching.watch(WATCH).await?;
    timeout_at(end + PROPAGATION_TIMEOUT, wait_for_end(events)).await.context("a watch outlives its certificate")?;
    ensure!(resting.get(DEFAULT).await.is_err(), "a connection outlives its certificate");
    // The session could be resumed without the certificate.
    let again = open().await?.get(DEFAULT).await?.status;
    ensure!(again == 401, "an expired certificate on a new connection: {again}");
    Ok(())
}

/// The token of a pod stuck in Terminating stays valid for a minute. Runs only with `--thorough`.
pub async fn terminating(admin: &mut Client, anonymous: &mut Client) -> Result<()> {
    if !options().thorough {
        return Ok(());
    }
    admin.0.create(&format!("{DEFAULT}/serviceaccounts"), &json!({"metadata": {"name": "hangs"}})).await?;
    let spec = json!({"serviceAccountName": "hangs", "containers": [{"name": "c", "image": "i"}]});
    let pod = json!({"metadata": {"name": "hangs", "finalizers": ["example.com/held"]}, "spec": spec});
    admin.0.create(&format!("{DEFAULT}/pods"), &pod).await?;
    let bound = json!({"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "hangs"}});
    let token = super::accounts::token_of(admin, "hangs", &bound).await?;
    admin.delete(&format!("{DEFAULT}/pods/hangs")).await?;
    let deleted = Instant::now();
    let bearer = format!("Bearer {token}");
    while anonymous.self_review(&[("authorization", &bearer)]).await?.status == 201 {
        ensure!(deleted.elapsed() < Duration::from_secs(75), "the token of a terminating pod is still valid");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    ensure!(
        deleted.elapsed() > Duration::from_secs(55),
        "the token ended {:?} after the pod's deletion",
        deleted.elapsed()
    );
    Ok(())
}

async fn wait_for_end(mut events: Events) {
    while events.next().await.is_ok() {}
}

/// Deletes each kind of object that a token can be bound to.
async fn tokens(stack: &Stack, admin: &mut Client) -> Result<()> {
    let group = "rbac.authorization.k8s.io";
    let subject = |name: &str| json!({"apiGroup": group, "kind": "Group", "name": name});
    let binding = json!({"metadata": {"name": "expiry"}, "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "view"},
        "subjects": [subject("system:serviceaccounts:default"), subject("system:bootstrappers")]});
    admin.0.create("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding).await?;
    let plain = json!({"metadata": {"name": "ends"}});
    let pod = json!({"metadata": {"name": "ends"}, "spec": {"serviceAccountName": "stays", "containers": [{"name": "c", "image": "i"}]}});
    let data =
        json!({"token-id": "endend", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"});
    let secret = json!({"metadata": {"name": SECRET}, "type": "bootstrap.kubernetes.io/token", "stringData": data});
    let secrets = "/api/v1/namespaces/kube-system/secrets";
    admin.0.create(secrets, &secret).await?;
    admin.0.create(&format!("{DEFAULT}/serviceaccounts"), &json!({"metadata": {"name": "stays"}})).await?;
    let mut all = vec![(format!("{secrets}/{SECRET}"), BOOTSTRAP.to_owned())];
    for (kind, path, object) in [
        ("ServiceAccount", format!("{DEFAULT}/serviceaccounts"), &plain),
        ("Pod", format!("{DEFAULT}/pods"), &pod),
        ("Secret", format!("{DEFAULT}/secrets"), &plain),
        ("Node", "/api/v1/nodes".to_owned(), &plain),
    ] {
        admin.0.create(&path, object).await?;
        let (account, spec) = match kind {
            "ServiceAccount" => ("ends", json!({})),
            _ => ("stays", json!({"boundObjectRef": {"kind": kind, "apiVersion": "v1", "name": "ends"}})),
        };
        all.push((format!("{path}/ends"), super::accounts::token_of(admin, account, &spec).await?));
    }
    let mut open = Vec::new();
    for (path, token) in &all {
        open.push((path, watch(stack, token).await.with_context(|| path.clone())?));
        open.push((path, socket(stack, token).await.with_context(|| path.clone())?));
    }
    for (path, _) in &all {
        admin.delete(path).await?;
    }
    let deadline = Instant::now() + PROPAGATION_TIMEOUT;
    try_join_all(open.into_iter().map(async |(path, stream)| {
        timeout_at(deadline, stream)
            .await
            .with_context(|| format!("a watch outlives {path}, to which its token is bound"))
    }))
    .await?;
    Ok(())
}

type OpenWatch = futures_util::future::BoxFuture<'static, ()>;

/// Opens a watch; the returned future resolves when it ends.
async fn watch(stack: &Stack, token: &str) -> Result<OpenWatch> {
    let (session, response) = start_watch(stack, token, &[], 200).await?;
    Ok(Box::pin(async move {
        wait_for_end(Events::of(response.into_body())).await;
        drop(session);
    }))
}

/// Opens a watch on an upgraded connection, as used by exec and port-forward.
async fn socket(stack: &Stack, token: &str) -> Result<OpenWatch> {
    let headers = [
        ("connection", "Upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];
    let (_, response) = start_watch(stack, token, &headers, 101).await?;
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await?);
    Ok(Box::pin(async move {
        let mut bytes = [0; 4096];
        while matches!(stream.read(&mut bytes).await, Ok(read) if read > 0) {}
    }))
}

/// Starts a watch as soon as the role binding has taken effect.
async fn start_watch(
    stack: &Stack,
    token: &str,
    headers: &[(&str, &str)],
    status: u16,
) -> Result<(Session, Response<Incoming>)> {
    let bearer = format!("Bearer {token}");
    let headers = [&[("authorization", bearer.as_str())], headers].concat();
    let deadline = Instant::now() + PROPAGATION_TIMEOUT;
    loop {
        let mut session = Session::open(stack.api_address(), &stack.tls_anonymous()?).await?;
        let response = session.send(Method::GET, WATCH, &headers, Bytes::new()).await?;
        if response.status() == status {
            return Ok((session, response));
        }
        ensure!(response.status() == 403 && Instant::now() < deadline, "a watch: {}, not {status}", response.status());
    }
}
