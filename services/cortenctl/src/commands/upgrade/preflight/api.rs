//! A minimal, read-only client of one Kubernetes API server, for `cortenctl check-upgrade`. The crate `client` is not
//! used, because it builds only on Linux.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Error, ensure};
use apimachinery::{config_file, tree};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt as _;
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use machine_api::v1::KubeconfigRequest;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::commands::kubeconfig::for_admin;
use crate::connect::Client;

const TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CREDENTIALS_TTL: Duration = Duration::from_secs(3600);
/// The name to verify. Every API server's certificate has it, so verification also works through a tunnel.
const SERVER_NAME: &str = "kubernetes";
const PAGE_SIZE: u32 = 500;

pub(super) struct Api {
    /// `host:port`.
    pub(super) address: String,
    pub(super) tls: TlsConnector,
}

/// Asks a control plane for an administrator's kubeconfig, and returns it as TLS settings. Nothing is written to disk.
pub(super) async fn credentials(mut machine: Client) -> anyhow::Result<TlsConnector> {
    let user = "cortenctl:check-upgrade".to_owned();
    let request = KubeconfigRequest { user, ttl_seconds: CREDENTIALS_TTL.as_secs(), ..for_admin() };
    let issued = machine.kubeconfig(request).await?.into_inner().kubeconfig;
    let config: Value = config_file::parse_lenient(str::from_utf8(&issued)?).map_err(Error::msg)?;
    let pem = |entry: &Value, field: &str| STANDARD.decode(tree::str_at(entry, &[field]));
    let user = &config["users"][0]["user"];
    let mut tls =
        pki::Roots::from_pem(&pem(&config["clusters"][0]["cluster"], "certificate-authority-data")?)?.client();
    pki::present(&mut tls, pki::certified_key(&pem(user, "client-certificate-data")?, &pem(user, "client-key-data")?)?);
    // Without ALPN the server speaks HTTP/1.1, which is all that this client supports.
    tls.alpn_protocols.clear();
    Ok(Arc::new(tls).into())
}

impl Api {
    pub(super) async fn get(&self, path: &str) -> anyhow::Result<Bytes> {
        let fetch = async {
            let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(&self.address)).await??;
            let stream = self.tls.connect(SERVER_NAME.try_into()?, stream).await?;
            let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            let request = hyper::Request::get(path).header(hyper::header::HOST, &self.address);
            let response = sender.send_request(request.body(String::new())?).await?;
            ensure!(response.status().is_success(), "{}", response.status());
            Ok(response.into_body().collect().await?.to_bytes())
        };
        let fetch_with_timeout = async { tokio::time::timeout(TIMEOUT, fetch).await? };
        fetch_with_timeout.await.with_context(|| format!("https://{}{path}", self.address))
    }

    pub(super) async fn json(&self, path: &str) -> anyhow::Result<Value> {
        serde_json::from_slice(&self.get(path).await?).with_context(|| path.to_owned())
    }

    /// Lists a collection page by page, and calls `visit` for each object.
    pub(super) async fn for_each_object(&self, path: &str, mut visit: impl FnMut(&Value)) -> anyhow::Result<()> {
        let mut token = String::new();
        loop {
            let page = self.json(&format!("{path}?limit={PAGE_SIZE}&continue={token}")).await?;
            for object in tree::items(&page, &["items"]) {
                visit(object);
            }
            // Percent-encode the token for the next URL.
            token = tree::str_at(&page, &["metadata", "continue"]).bytes().map(|byte| format!("%{byte:02X}")).collect();
            if token.is_empty() {
                return Ok(());
            }
        }
    }
}
