//! A small S3 server in memory, and a relay that breaks connections.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::routing::{any, get};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// The number of keys in a page of a listing. It is small, so that the tests get listings with several pages.
const PAGE: usize = 3;

type Objects = Arc<Mutex<BTreeMap<String, Bytes>>>;

/// Starts the server and returns its address. It corrupts every pack and manifest whose key contains the word `rotten`.
pub(super) async fn serve() -> String {
    let (listener, address) = listen().await;
    let routes = axum::Router::new().route("/backups/", get(list)).route("/backups/{*key}", any(object));
    let routes = routes.layer(DefaultBodyLimit::disable()).with_state(Objects::default());
    tokio::spawn(async { axum::serve(listener, routes).await });
    address
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Serves S3's ListObjectsV2. The continuation token is the first key of the next page, or empty on the last page.
async fn list(State(objects): State<Objects>, Query(query): Query<BTreeMap<String, String>>) -> String {
    let objects = objects.lock().unwrap();
    let first = query.get("continuation-token").cloned().unwrap_or_default();
    let mut found = objects.range(first..).filter(|(key, _)| key.starts_with(&query["prefix"]));
    let escape = |key: &str| key.replace('&', "&amp;").replace('<', "&lt;");
    let entry = |(key, bytes): (&String, &Bytes)| {
        format!("<Contents><Key>{}</Key><Size>{}</Size></Contents>", escape(key), bytes.len())
    };
    let page: String = found.by_ref().take(PAGE).map(entry).collect();
    let next = escape(found.next().map_or("", |(key, _)| key));
    format!("<ListBucketResult>{page}<NextContinuationToken>{next}</NextContinuationToken></ListBucketResult>")
}

/// Serves GET and PUT for one object, and treats any other method as DELETE.
async fn object(
    State(objects): State<Objects>,
    Path(key): Path<String>,
    method: Method,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Bytes, StatusCode> {
    let mut objects = objects.lock().unwrap();
    match method {
        Method::GET => return objects.get(&key).cloned().ok_or(StatusCode::NOT_FOUND),
        Method::PUT if headers["content-md5"] != STANDARD.encode(Md5::digest(&body)) => {
            return Err(StatusCode::BAD_REQUEST);
        }
        // A key with `.from.` names a backup's origin object, which holds the claim's template. That object is not
        // corrupted, so that a backup without packs gets as far as uploading its manifest.
        Method::PUT if key.contains("rotten") && !key.contains(".from.") => {
            objects.insert(key, vec![0; body.len()].into())
        }
        Method::PUT => objects.insert(key, body),
        _ => objects.remove(&key),
    };
    Ok(Bytes::new())
}

/// A TCP proxy between the client and a server, which can simulate an outage.
#[derive(Default)]
pub(super) struct Relay {
    /// The bytes that may pass to the server before the outage.
    until_outage: AtomicI64,
    /// The number of connections that the outage has yet to break. Data passes freely if this is zero or negative.
    to_break: AtomicI64,
}

impl Relay {
    /// Returns the relay and its address.
    pub(super) async fn to(server: String) -> (Arc<Relay>, String) {
        let (listener, address) = listen().await;
        let relay = Arc::new(Relay::default());
        let shared = relay.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(shared.clone().forward(client, TcpStream::connect(&server).await.unwrap()));
            }
        });
        (relay, address)
    }

    /// Starts an outage after `after_bytes` more bytes. The outage ends once it has broken `connections` connections.
    pub(super) fn fail(&self, after_bytes: i64, connections: i64) {
        self.until_outage.store(after_bytes, Ordering::SeqCst);
        self.to_break.store(connections, Ordering::SeqCst);
    }

    async fn forward(self: Arc<Self>, mut client: TcpStream, mut server: TcpStream) -> std::io::Result<()> {
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
        let to_server_loop = async {
            let mut buffer = vec![0; 16 << 10];
            loop {
                let bytes = from_client.read(&mut buffer).await?;
                // `fetch_sub` returns the previous value, so this is true if fewer than `bytes` were still allowed.
                let is_outage = self.until_outage.fetch_sub(bytes as i64, Ordering::SeqCst) < bytes as i64;
                // Close the connection if the client has closed its end, or if the outage still has connections to
                // break.
                if bytes == 0 || (is_outage && self.to_break.fetch_sub(1, Ordering::SeqCst) > 0) {
                    return Ok(());
                }
                to_server.write_all(&buffer[..bytes]).await?;
            }
        };
        tokio::select! {
            done = to_server_loop => done,
            done = tokio::io::copy(&mut from_server, &mut to_client) => done.map(drop),
        }
    }
}
