//! Checks one aggregated server, records the verdict in its APIService and fetches its discovery and OpenAPI documents.

use super::availability::{self, Verdict};
use super::controller::api_services;
use super::{Aggregator, Server, proxy};
use crate::storage::{Preconditions, Storage, Stored};
use crate::transport::body;
use crate::user::UserInfo;
use crate::webhook::{self, service};
use api_resources::discovery::Remote;
use api_resources::errors::ApiError;
use api_resources::openapi::aggregated::{self, ExcerptError};
use api_resources::openapi::group_version;
use bytes::Bytes;
use daemon::backoff::Backoff;
use http::header::{ACCEPT, ETAG, IF_NONE_MATCH};
use http::{HeaderValue, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::sleep;

/// Upstream's interval of checks. No event announces that a server hangs or that its documents have changed.
const INTERVAL: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// Delay of a check that a failed request or another API server's verdict calls for. It limits their rate.
const DOUBT_DELAY: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Further probes after a failed one, since each goes to a random endpoint and one that answers is enough.
const MORE_PROBES: usize = 4;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_DOCUMENT: usize = 16 << 20;

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("Get {0:?}: {1}")]
    Exchange(String, webhook::Error),
    #[error("bad status from {0}: {1}")]
    Status(String, u16),
    #[error(transparent)]
    Excerpt(#[from] ExcerptError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

pub(super) struct Monitor {
    pub(super) aggregator: Arc<Aggregator>,
    pub(super) storage: Storage,
    pub(super) server: Arc<Server>,
}

/// Writes the condition `Available`, unless the APIService has it already or is gone.
pub(super) async fn record(storage: &Storage, name: &str, uid: &str, verdict: &Verdict) -> Result<(), ApiError> {
    let preconditions = Preconditions { uid: Some(uid.to_owned()), resource_version: None };
    let change = |mut object: Value| {
        verdict.write_to(&mut object, &apimachinery::time::now_rfc3339());
        Ok(object)
    };
    match storage.guaranteed_update(api_services(storage)?, "", name, &preconditions, change).await {
        Err(error) if !matches!(error.code(), 404 | 409) => Err(error),
        _ => Ok(()),
    }
}

impl Monitor {
    pub(super) async fn run(self) {
        let passed = Notify::new();
        tokio::join!(self.follow_availability(&passed), self.follow_openapi(&passed));
    }

    fn name(&self) -> String {
        group_version(&self.server.group, &self.server.version)
    }

    async fn follow_availability(&self, passed: &Notify) {
        let mut backoff = RETRY;
        loop {
            let outcome = self.check().await.inspect_err(|error| {
                tracing::warn!(%error, name = self.server.name, "failed to check an APIService");
            });
            let delay = if outcome.is_ok() && self.server.is_available() {
                passed.notify_one();
                backoff.reset();
                INTERVAL
            } else {
                backoff.next_delay()
            };
            tokio::select! {
                () = sleep(delay) => {}
                () = async { self.server.doubted.notified().await; sleep(DOUBT_DELAY).await } => {}
                Ok(()) = async { self.service_changed(&outcome?).await } => backoff.reset(),
            }
        }
    }

    /// Judges the server, and returns the Service and EndpointSlices that the verdict rests on.
    async fn check(&self) -> Result<Vec<Arc<Stored>>, ApiError> {
        let server = &self.server;
        let stored = service::objects(&self.storage, &server.service).await?;
        let objects: Vec<Value> = stored.iter().map(|stored| stored.object()).collect();
        let probed = match availability::check_service(&server.service, &objects) {
            Ok(host) => self.probe(host).await,
            Err(verdict) => Err(verdict),
        };
        let (verdict, discovery) = match probed {
            Ok(list) => (Verdict::passed(), Remote::parse(&list, &server.group, &server.version)),
            Err(verdict) => (verdict, Remote::Stale),
        };
        // Whoever sees the condition must find requests and discovery in line with it.
        let before = std::mem::replace(&mut *server.verdict.lock(), verdict.clone());
        if std::mem::replace(&mut server.documents.lock().discovery, discovery.clone()) != discovery {
            self.aggregator.publish();
        }
        if before.is_available && !verdict.is_available {
            *server.outages.lock().entry(verdict.reason.clone()).or_default() += 1;
        }
        if !before.agrees_with(&verdict) {
            tracing::info!(name = server.name, reason = verdict.reason, why = verdict.message, "APIService changed");
        }
        record(&self.storage, &server.name, &server.uid, &verdict).await?;
        Ok(stored)
    }

    async fn service_changed(&self, known: &[Arc<Stored>]) -> Result<(), ApiError> {
        let subscribe =
            |group, plural| self.storage.require(group, plural).map(|res| self.storage.cache(res).subscribe());
        let mut services = subscribe("", "services")?;
        let mut slices = subscribe("discovery.k8s.io", "endpointslices")?;
        loop {
            let current = service::objects(&self.storage, &self.server.service).await?;
            if current.iter().map(|one| one.revision).ne(known.iter().map(|one| one.revision)) {
                return Ok(());
            }
            let changed =
                tokio::select! { changed = services.changed() => changed, changed = slices.changed() => changed };
            changed.map_err(ApiError::internal)?;
        }
    }

    /// Reads the APIResourceList of the group version. `host` only names the server in messages.
    async fn probe(&self, host: &str) -> Result<Bytes, Verdict> {
        let path = format!("/{}", self.name());
        let port = self.server.service.port;
        let origin =
            if host.contains(':') { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") };
        let attempt = || Box::pin(self.get(&origin, &path, None, PROBE_TIMEOUT));
        let response = match attempt().await {
            Ok(response) => Ok(response),
            Err(_) => {
                futures_util::future::select_ok((0..MORE_PROBES).map(|_| attempt())).await.map(|(first, _)| first)
            }
        };
        response.map(Response::into_body).map_err(|error| Verdict::failed_discovery(&format!("{origin}{path}"), &error))
    }

    /// Fetches the OpenAPI documents after each check that has passed. While that fails, the last ones stay published.
    async fn follow_openapi(&self, passed: &Notify) {
        let mut etag = None;
        loop {
            passed.notified().await;
            let (v2, v3) = tokio::join!(self.update_v2(&mut etag), self.update_v3());
            for error in [v2, v3].into_iter().filter_map(Result::err) {
                tracing::warn!(%error, name = self.server.name, "failed to fetch the OpenAPI of an aggregated server");
            }
        }
    }

    async fn update_v2(&self, etag: &mut Option<HeaderValue>) -> Result<(), FetchError> {
        let (document, tag) = match self.get("", "/openapi/v2", etag.as_ref(), DOWNLOAD_TIMEOUT).await {
            Err(FetchError::Status(_, 304)) => return Ok(()),
            Err(FetchError::Status(_, 404)) => (None, None),
            response => {
                let (mut head, text) = response?.into_parts();
                let name = self.name();
                let excerpt = tokio::task::spawn_blocking(move || aggregated::excerpt(&text, &name)).await??;
                (Some(excerpt), head.headers.remove(ETAG))
            }
        };
        *etag = tag;
        let hash = document.as_ref().map(|document| document.hash.clone());
        let before = std::mem::replace(&mut self.server.documents.lock().openapi.v2, document);
        if before.map(|document| document.hash) != hash {
            self.aggregator.publish();
        }
        Ok(())
    }

    async fn update_v3(&self) -> Result<(), FetchError> {
        let index: Value = match self.get("", "/openapi/v3", None, DOWNLOAD_TIMEOUT).await {
            Err(FetchError::Status(_, 404)) => Value::Null,
            response => serde_json::from_slice(response?.body()).map_err(|_| ExcerptError::Syntax)?,
        };
        let name = self.name();
        // Only the query is the server's to choose, since clients follow this address with their credentials.
        let address = index["paths"][&name]["serverRelativeURL"]
            .as_str()
            .map(|address| format!("/openapi/v3/{name}{}", address.find('?').map_or("", |query| &address[query..])));
        if std::mem::replace(&mut self.server.documents.lock().openapi.v3, address.clone()) != address {
            self.aggregator.publish();
        }
        Ok(())
    }

    /// Reads a document as the aggregator itself. Any status but a success is an error.
    async fn get(
        &self,
        origin: &str,
        path: &str,
        etag: Option<&HeaderValue>,
        timeout: Duration,
    ) -> Result<Response<Bytes>, FetchError> {
        let exchange = async {
            let request = http::Request::get(path).header(ACCEPT, "application/json").body(body::full(Bytes::new()));
            let mut request = request.map_err(|error| webhook::Error::Url(error.to_string()))?;
            request.headers_mut().extend(etag.map(|etag| (IF_NONE_MATCH, etag.clone())));
            // Upstream's two identities. Any authenticated user may read the OpenAPI documents.
            let (name, groups) = if path.starts_with("/openapi/") {
                ("system:aggregator", Vec::new())
            } else {
                ("system:kube-aggregator", vec!["system:masters".into()])
            };
            let user = UserInfo { name: name.into(), groups, ..UserInfo::default() };
            proxy::identify(request.headers_mut(), &user)
                .map_err(|error| webhook::Error::Transport(error.to_string()))?;
            let (head, body) = self.server.client()?.send(&self.storage, request).await?.into_parts();
            let body = Limited::new(body, MAX_DOCUMENT).collect().await;
            Ok(Response::from_parts(
                head,
                body.map_err(|error| webhook::Error::Transport(error.to_string()))?.to_bytes(),
            ))
        };
        let url = || format!("{origin}{path}");
        let response = tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(webhook::Error::Deadline));
        let response = response.map_err(|error| FetchError::Exchange(url(), error))?;
        let status: StatusCode = response.status();
        if status.is_success() { Ok(response) } else { Err(FetchError::Status(url(), status.as_u16())) }
    }
}
