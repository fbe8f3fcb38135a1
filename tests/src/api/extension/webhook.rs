//! A server that answers admission and conversion reviews as scripted, and records its calls. It speaks HTTP with and
//! without TLS.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use pki::{Ca, IssueRequest, Usage};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::templates::{one_or_many, overlay};

/// The answer at a path. A list of scripts is used in turn, and its last repeats. By default, admission is granted,
/// conversion changes only `apiVersion`, and other requests get 404.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Script {
    /// Merged into the review's response, as in `{allowed: false, status: {message: denied}}`.
    response: Option<Value>,
    /// Merged into the whole review.
    review: Option<Value>,
    /// The JSON patch of a mutating webhook.
    patch: Option<Value>,
    /// JSON patches by the desired version of a conversion. An operation that does not apply is skipped.
    convert: BTreeMap<String, Vec<Value>>,
    /// Replaces the answer; a string is sent verbatim.
    body: Option<Value>,
    code: Option<u16>,
    headers: BTreeMap<String, String>,
    /// A duration to wait before answering.
    delay: Option<String>,
    hang_up: bool,
}

#[derive(Default)]
pub struct State {
    scripts: BTreeMap<String, Vec<Script>>,
    pub calls: Vec<Value>,
}

/// A running server, stopped on drop. Its certificate is valid for the loopback address, `localhost` and the Service
/// `hook` in `default`.
pub struct Webhook {
    pub port: u16,
    /// The CA bundle in base64.
    pub ca: String,
    pub state: Arc<Mutex<State>>,
    _task: JoinSet<()>,
}

impl Webhook {
    pub async fn start() -> Result<Self> {
        Self::on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?)
    }

    pub fn on(listener: TcpListener) -> Result<Self> {
        let ca = Ca::generate("webhook")?;
        let issued = ca.issue(IssueRequest {
            common_name: "webhook".to_owned(),
            dns_names: vec!["localhost".to_owned(), "hook.default.svc".to_owned()],
            ips: vec![Ipv4Addr::LOCALHOST.into()],
            usage: Usage::Server,
            valid_for_days: 2,
            ..IssueRequest::default()
        })?;
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, issued.cert_pem + &issued.key_pem)?;
        let protocols: [&[u8]; 2] = [b"h2", b"http/1.1"];
        let tls =
            daemon::tls::server_config(file.path(), file.path(), None, daemon::tls::ClientAuth::None, &protocols)?;
        let port = listener.local_addr()?.port();
        let state = Arc::default();
        let mut task = JoinSet::new();
        let serving = serve(listener, TlsAcceptor::from(tls), Arc::clone(&state));
        task.spawn(async move {
            // The TLS configuration follows its file.
            let _file = file;
            serving.await;
        });
        Ok(Self { port, ca: BASE64_STANDARD.encode(ca.cert_pem()), state, _task: task })
    }

    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    pub async fn script(&self, path: &str, scripts: Value) -> Result<()> {
        let scripts = serde_json::from_value(one_or_many(scripts).into())?;
        self.state.lock().await.scripts.insert(path.to_owned(), scripts);
        Ok(())
    }
}

async fn serve(listener: TcpListener, tls: TlsAcceptor, state: Arc<Mutex<State>>) {
    let mut connections = JoinSet::new();
    while let Ok((tcp, _)) = listener.accept().await {
        let tls = tls.clone();
        let state = Arc::clone(&state);
        let connection = connections.len();
        connections.spawn(async move {
            let _ = tcp.set_nodelay(true);
            let mut first = [0];
            let is_plain = tcp.peek(&mut first).await.is_ok() && first[0].is_ascii_uppercase();
            let server = auto::Builder::new(TokioExecutor::new());
            let service = service_fn(move |request| handle(request, connection, Arc::clone(&state)));
            // Callers that time out break their connections.
            if is_plain {
                let _ = server.serve_connection(TokioIo::new(tcp), service).await;
            } else if let Ok(stream) = tls.accept(tcp).await {
                let _ = server.serve_connection(TokioIo::new(stream), service).await;
            }
        });
    }
}

async fn handle(
    request: Request<Incoming>,
    connection: usize,
    state: Arc<Mutex<State>>,
) -> Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let bytes = body.collect().await?.to_bytes();
    let review: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    let values = |name| head.headers.get_all(name).iter().flat_map(|value| value.to_str()).collect::<Vec<_>>();
    let headers: BTreeMap<_, _> = head.headers.keys().map(|name| (name.as_str(), values(name).join(", "))).collect();
    let script = {
        let mut state = state.lock().await;
        state.calls.push(json!({
            "path": head.uri.path(), "query": head.uri.query(), "method": head.method.as_str(), "headers": headers,
            "body": review, "bytes": review.is_null().then(|| bytes.escape_ascii().to_string()),
            "version": format!("{:?}", head.version), "authority": head.uri.authority().map(ToString::to_string),
            "connection": connection,
        }));
        match state.scripts.get_mut(head.uri.path()) {
            Some(scripts) if scripts.len() > 1 => scripts.remove(0),
            last => last.and_then(|scripts| scripts.first().cloned()).unwrap_or_default(),
        }
    };
    if let Some(delay) = &script.delay {
        tokio::time::sleep(apimachinery::duration::parse(delay)?).await;
    }
    ensure!(!script.hang_up, "hanging up");
    let (code, body) = match &script.body {
        Some(Value::String(text)) => (200, text.clone()),
        Some(body) => (200, body.to_string()),
        None if review["request"].is_object() => (200, answer(&review, &script).to_string()),
        None => (404, String::new()),
    };
    let mut headers = script.headers;
    headers.entry("content-type".to_owned()).or_insert_with(|| "application/json".to_owned());
    let response = Response::builder().status(script.code.unwrap_or(code));
    Ok(headers.iter().fold(response, |response, (name, value)| response.header(name, value)).body(body.into())?)
}

fn answer(review: &Value, script: &Script) -> Value {
    let request = &review["request"];
    let mut response = json!({"uid": request["uid"]});
    if let Some(desired) = request["desiredAPIVersion"].as_str() {
        let objects = apimachinery::tree::items(request, &["objects"]).iter();
        response["convertedObjects"] = objects.map(|object| convert(object.clone(), desired, script)).collect();
        response["result"] = json!({"status": "Success"});
    } else {
        response["allowed"] = true.into();
    }
    if let Some(patch) = &script.patch {
        response["patchType"] = "JSONPatch".into();
        response["patch"] = BASE64_STANDARD.encode(patch.to_string()).into();
    }
    let response = script.response.iter().fold(response, overlay);
    let review = json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
    script.review.iter().fold(review, overlay)
}

fn convert(mut object: Value, desired: &str, script: &Script) -> Value {
    object["apiVersion"] = desired.into();
    let operations = script.convert.get(desired.rsplit('/').next().unwrap_or_default()).into_iter().flatten();
    operations.fold(object, |object, operation| {
        apimachinery::patch::json(object.clone(), &json!([operation])).unwrap_or(object)
    })
}
