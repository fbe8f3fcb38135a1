//! The network between one process and the API server. This is where the faults of requests are injected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use client::transport::{Body, Transport};
use client::{Client, Error};
use daemon::{Failure, task};
use futures_util::future::BoxFuture;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::handler::ApiRequest;
use super::{ApiError, Server, watch};

/// The minimum duration of a request. The simulated clock advances only while all tasks wait. If requests took no time,
/// a busy loop of requests would stop the clock, and no timeout could end the loop.
const MIN_LATENCY: Duration = Duration::from_millis(1);

/// A handle to the connection of one process. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Link {
    pub(super) server: Arc<Server>,
    is_connected: Arc<AtomicBool>,
    disruption: Arc<Notify>,
}

impl Link {
    pub fn to(server: &Arc<Server>) -> Self {
        Link { server: Arc::clone(server), is_connected: Arc::new(AtomicBool::new(true)), disruption: Arc::default() }
    }

    pub fn client(&self) -> Client {
        Client::with_transport(Arc::new(self.clone()))
    }

    /// While the link is disconnected, new requests fail, and neither replies nor watch events arrive.
    pub fn set_connected(&self, is_connected: bool) {
        self.is_connected.store(is_connected, Ordering::Relaxed);
    }

    pub(super) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    /// Waits until the fault injector decides, during a write, that the process on this link should fail.
    pub async fn disrupted(&self) {
        self.disruption.notified().await;
    }

    /// Delivers a request and its reply. Returns `None` if the reply is lost.
    async fn exchange(self, request: ApiRequest) -> Option<Response<Body>> {
        // Background requests are those for Leases and Events. Like reads, they can be delayed or fail with status 500,
        // but suffer no other faults.
        let is_background = request.key.is_background();
        let faults = if request.method == Method::GET || is_background {
            self.server.injector.lock().for_background_request()
        } else {
            self.server.injector.lock().for_write()
        };
        if !is_background {
            self.server.requests.fetch_add(1, Ordering::Relaxed);
        }
        if faults.disrupts_sender {
            self.disruption.notify_one();
        }
        sleep(MIN_LATENCY + faults.request_latency).await;
        // A new resource version makes the write conflict, as if another client had been faster.
        if faults.conflicts {
            self.server.write(|objects| objects.touch(&request.key));
        }
        let result = if faults.fails {
            Err(ApiError::new(500, "InternalError", "an injected failure"))
        } else if request.parameter("watch") == "true" {
            watch::start(self.clone(), request)
        } else {
            self.server.write(|objects| request.handle(objects)).map(|object| json_body(&object))
        };
        sleep(faults.reply_latency).await;
        if faults.loses_reply || !self.is_connected() {
            return None;
        }
        let response = match result {
            Ok(body) => Response::builder().body(body),
            Err(error) => Response::builder().status(error.code).body(json_body(&error.to_status())),
        };
        Some(response.expect("the status code is valid"))
    }
}

impl Transport for Link {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'static, Result<Response<Body>, Error>> {
        let link = self.clone();
        Box::pin(async move {
            if !link.is_connected() {
                sleep(MIN_LATENCY).await;
                return Err(connection_error("the network is unreachable"));
            }
            // A separate task lets the request take effect even if its sender stops waiting.
            let exchange = tokio::spawn(task::isolated(link.exchange(ApiRequest::parse(&request))));
            exchange.await.ok().flatten().ok_or_else(|| connection_error("the reply was lost"))
        })
    }
}

fn connection_error(reason: &str) -> Error {
    Error::Connection { server: "the simulated API server".to_owned(), reason: reason.to_owned() }
}

fn json_body(object: &Value) -> Body {
    Full::new(Bytes::from(object.to_string())).map_err(Failure::from).boxed_unsync()
}
