//! Dispatches a request by its method and path, after access control has allowed it.

use std::sync::Arc;

use daemon::task::blocking;
use daemon::{Failure, web};
use futures_util::StreamExt as _;
use http::request::Parts;
use http::{Method, StatusCode};
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use jiff::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use telemetry_api::{job, path};
use tsdb::Db;

use super::query_limiter::QueryLimiter;
use super::{Response, error_response, response};
use crate::alerts::Alerts;
use crate::logs::{Logs, QueryError};
use crate::pages::{PRIVATE, Pages};
use crate::scrape::components::Collector;
use crate::usage::UsageMeter;
use crate::victoria_metrics::proxy;

const MAX_QUERY_BYTES: usize = 1 << 20;

pub struct Routes {
    pub node: String,
    pub alerts: Option<Arc<Alerts>>,
    pub logs: Arc<Logs>,
    pub pages: Arc<Pages>,
    pub collectors: Vec<Collector>,
    pub meter: Arc<UsageMeter>,
    pub history: Arc<Db>,
    pub query_limiter: QueryLimiter,
}

impl Routes {
    pub(super) async fn handle(&self, head: Parts, body: Incoming) -> Response {
        let outcome = match (&head.method, head.uri.path()) {
            (&Method::POST, path::USAGE) => self.usage(body).await,
            (&Method::POST, path::SERIES) => self.series(body).await,
            (&Method::POST, path::LOGS) => self.logs(body).await,
            (&Method::GET, path::ALERTS) => {
                json(&self.alerts.as_ref().map(|alerts| alerts.firing()).unwrap_or_default())
            }
            (&Method::GET, "/metrics") => self.page(&head, job::TELEMETRY).await,
            (&Method::GET, path) if path.starts_with("/metrics/") => self.page(&head, &path["/metrics/".len()..]).await,
            (_, path) if proxy::purpose(path).is_some() => {
                proxy::forward(&head, body).await.map_err(|error| error_response(error.status(), error))
            }
            _ => Err(not_found()),
        };
        outcome.unwrap_or_else(|response| *response)
    }

    async fn usage(&self, body: Incoming) -> HandlerResult {
        let query = read_query(body).await?;
        match self.meter.report(&query).await {
            Ok(report) => json(&report),
            Err(error) => Err(error_response(StatusCode::BAD_GATEWAY, format!("the kubelet: {error}"))),
        }
    }

    async fn series(&self, body: Incoming) -> HandlerResult {
        let query = read_query(body).await?;
        let history = Arc::clone(&self.history);
        let permit = self.query_limiter.wait(&query).await;
        let series = blocking(move || {
            // The thread keeps the permit even if the client disconnects.
            let _permit = permit;
            history.query(&query, Timestamp::now().as_millisecond())
        });
        json(&series.await.map_err(|error| error_response(StatusCode::BAD_REQUEST, error))?)
    }

    async fn logs(&self, body: Incoming) -> HandlerResult {
        let lines = self.logs.query(read_query(body).await?).map_err(|error| match error {
            QueryError::Selector(_) => error_response(StatusCode::BAD_REQUEST, error),
            QueryError::TooMany => error_response(StatusCode::TOO_MANY_REQUESTS, error),
        })?;
        let body = web::Body::new(StreamBody::new(lines.map(|lines| Ok(Frame::data(lines)))));
        Ok(response(StatusCode::OK, "application/x-ndjson", body))
    }

    /// Serves `/metrics/NAME`, where the name is a scrape job, optionally followed by `/slis`. The metrics are either
    /// rendered by this process or fetched from a service that listens only on loopback.
    async fn page(&self, head: &Parts, name: &str) -> HandlerResult {
        let page = if let Some(collector) = self.collectors.iter().find(|collector| collector.job == name) {
            collector.render().await
        } else {
            let (job, subpath) = name.split_at(name.find('/').unwrap_or(name.len()));
            let path = format!("/metrics{subpath}");
            // `PRIVATE` lists the services that listen only on loopback. Not all of them run on every machine.
            let component =
                PRIVATE.iter().find(|component| component.job == job && component.paths.contains(&path.as_str()));
            let component = component.ok_or_else(not_found)?;
            if !self.pages.is_expected(component) {
                return Err(not_found());
            }
            let page = self.pages.read(component, &path).await;
            page.map_err(|error| error_response(StatusCode::BAD_GATEWAY, format!("{}: {error}", component.service)))?
        };
        Ok(daemon::http::metrics_response(&head.headers, page).map(|body| body.map_err(Failure::from).boxed_unsync()))
    }
}

/// Both variants are sent to the client. `Err` holds an error response, so that handlers can return early with `?`.
type HandlerResult = Result<Response, Box<Response>>;

fn not_found() -> Box<Response> {
    error_response(StatusCode::NOT_FOUND, "404 page not found")
}

/// Reads the JSON query in a request body.
async fn read_query<T: DeserializeOwned>(body: Incoming) -> Result<T, Box<Response>> {
    let body = Limited::new(body, MAX_QUERY_BYTES)
        .collect()
        .await
        .map_err(|error| error_response(StatusCode::BAD_REQUEST, error))?;
    serde_json::from_slice(&body.to_bytes()).map_err(|error| error_response(StatusCode::BAD_REQUEST, error))
}

fn json(value: &impl Serialize) -> HandlerResult {
    let body = serde_json::to_vec(value).map_err(|error| error_response(StatusCode::INTERNAL_SERVER_ERROR, error))?;
    Ok(response(StatusCode::OK, "application/json", web::body(body)))
}
