//! The chain every request passes, in upstream's order: panic guard, request info, deadline, authentication, audit,
//! impersonation, priority and fairness, authorization, then the endpoint.

use super::long_running::Bearer;
use super::{linger, resumption, routes, streamed_list};
use crate::admission::{processor_share, quota};
use crate::aggregator::{Forward, Server};
use crate::audit::{Record, RequestMetadata};
use crate::authn::{Caller, Peer, front_proxy};
use crate::authz::{Decision, impersonate};
use crate::context::Call;
use crate::flowcontrol::large_lists::Permit;
use crate::flowcontrol::{self, Classification, Seat, Work};
use crate::metrics::{AuthenticationResult, Labels, Waits};
use crate::request_info::{Attributes, RequestInfo};
use crate::state::Shared;
use crate::transport::body::{Body, Request, Response};
use crate::transport::query::Query;
use crate::transport::{negotiate, respond};
use crate::user::UserInfo;
use crate::{authn, authz, bootstrap, config, endpoints, metrics, storage, telemetry};
use api_resources::errors::ApiError;
use api_resources::warnings::{self, Deprecation};
use futures_util::FutureExt;
use http::{HeaderMap, HeaderValue};
use hyper::body::Body as _;
use parking_lot::Mutex;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Time that requests wait for the RBAC bootstrap policy after startup.
const RBAC_BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);
const AUDIT_ID: &str = "audit-id";

fn is_long_running(a: &Attributes) -> bool {
    a.verb == "watch"
        || matches!(a.subresource.as_str(), "log" | "exec" | "attach" | "portforward" | "proxy")
        || telemetry::is_long_running(a)
}

/// Request state that outlives a failed or timed-out handler.
#[derive(Default)]
struct RequestState {
    record: Option<Arc<Record>>,
    class: Option<Arc<Classification>>,
    deprecated: Option<&'static Deprecation>,
    warnings: Arc<Mutex<Vec<String>>>,
    waits: Arc<Waits>,
    /// The token of a long-running request, which must not outlast it.
    bearer: Option<Bearer>,
    /// The request was throttled, timed out or panicked.
    terminated: bool,
}

/// Handles one request, turning errors and panics into responses.
pub async fn handle(state: Shared, peer: Peer, request: Request) -> Response {
    let shared = state.clone();
    let metrics = &shared.metrics;
    let started = Instant::now();
    let method = request.method().clone();
    let path = request.uri().path().to_string();
    let query = Query::parse(request.uri().query());
    let info = RequestInfo::resolve(&method, &path, &query);
    let accept = request.headers().get(http::header::ACCEPT).cloned();
    let pretty = negotiate::is_pretty(&query, request.headers());
    let labels = Labels::of(&state.storage.registry(), &info.attributes, is_apply(request.headers()));
    metrics.in_flight(&labels).fetch_add(1, Ordering::Relaxed);
    let id = audit_id(request.headers());
    let mut request_state = RequestState::default();
    let handling = chain(state, peer, request, query, info, &id, &mut request_state);
    let guarded = AssertUnwindSafe(handling).catch_unwind().await;
    let mut response = match guarded {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => {
            if let Some(record) = &request_state.record {
                record.set_error(&error);
            }
            respond::error(accept.as_ref(), pretty, &error)
        }
        Err(_) => {
            tracing::error!(%method, path, "a handler panicked");
            if let Some(record) = &request_state.record {
                record.panicked();
            }
            request_state.terminated = true;
            respond::error(accept.as_ref(), pretty, &ApiError::internal("this request caused the server to panic"))
        }
    };
    let code = response.status().as_u16();
    let size = response.body().size_hint().exact();
    metrics.in_flight(&labels).fetch_sub(1, Ordering::Relaxed);
    metrics.record(&labels, code, started.elapsed(), request_state.waits.total(), size);
    if request_state.terminated {
        metrics.record_termination(labels.clone(), code);
    }
    if let Some(bearer) = request_state.bearer.filter(|_| code < 300) {
        response.extensions_mut().insert(bearer);
    }
    if size.is_none() && labels.is_list() {
        response = response.map(|body| metrics::measure_size(metrics.clone(), labels.clone(), code, body));
    }
    if let Some(record) = request_state.record {
        record.response_started(code, labels.is_watch());
    }
    tracing::debug!(%method, path, status = code, "request");
    if let Some(class) = request_state.class {
        class.add_headers(response.headers_mut());
    }
    respond::add_warnings(response.headers_mut(), &respond::limit_warnings(&request_state.warnings.lock()));
    if let Some(deprecation) = request_state.deprecated {
        respond::add_warnings(response.headers_mut(), &[deprecation.text]);
    }
    if let Ok(id) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(AUDIT_ID, id);
    }
    response
}

/// Returns the request's Audit-ID header, or a new ID.
fn audit_id(headers: &HeaderMap) -> String {
    let given = headers.get(AUDIT_ID).and_then(|id| id.to_str().ok()).filter(|id| !id.is_empty());
    given.map_or_else(|| uuid::Uuid::new_v4().to_string(), str::to_string)
}

/// Returns the `timeout` parameter capped at `limit`, or `None` for long-running requests.
fn request_timeout(attributes: &Attributes, query: &Query, limit: Duration) -> Result<Option<Duration>, ApiError> {
    if is_long_running(attributes) {
        return Ok(None);
    }
    let requested = match query.get("timeout") {
        "" => return Ok(Some(limit)),
        // A negative timeout is treated as unset.
        text => config::duration(text.strip_prefix('-').unwrap_or(text)).map_err(|reason| {
            ApiError::bad_request(format!("invalid timeout specified in the request URL - {reason}"))
        })?,
    };
    let none = requested.is_zero() || query.get("timeout").starts_with('-');
    Ok(Some(if none { limit } else { requested.min(limit) }))
}

fn is_apply(headers: &HeaderMap) -> bool {
    headers.get(http::header::CONTENT_TYPE).is_some_and(|v| v.as_bytes().starts_with(b"application/apply-patch"))
}

async fn chain(
    state: Shared,
    peer: Peer,
    mut request: Request,
    query: Query,
    info: RequestInfo,
    id: &str,
    request_state: &mut RequestState,
) -> Result<Response, ApiError> {
    let path = request.uri().path().to_string();
    let authenticated = match request_timeout(&info.attributes, &query, state.config.request_timeout) {
        Ok(limit) => authenticate(&state, &peer, request.headers(), &path).await.map(|caller| (limit, caller)),
        Err(error) => Err(error),
    };
    let user = authenticated.as_ref().ok().map(|(_, caller)| &caller.user);
    request_state.record = begin_audit(&state, &peer, id, &request, &info.attributes, user);
    let (limit, Caller { user, token }) = authenticated?;
    request_state.bearer = token.filter(|_| limit.is_none()).map(|token| Bearer(token.into()));
    front_proxy::clear(request.headers_mut(), &state.config.front_proxy);
    let mut call = Call {
        peer: peer.address,
        user,
        info,
        method: request.method().clone(),
        path,
        query,
        headers: request.headers().clone(),
        now: apimachinery::time::now_rfc3339(),
        audit: request_state.record.clone(),
        warnings: request_state.warnings.clone(),
        charges: Arc::default(),
        waits: request_state.waits.clone(),
        large_list: Permit::default(),
        state,
    };
    let needs_authorization = impersonate(&mut call).await?;
    // These wait before they take a seat, which others need.
    linger::wait(&call).await;
    resumption::wait(&call).await;
    let write = processor_share::Write::delay(&call).await;
    let Ok(seat) = acquire_seat(&mut call, &mut request_state.class).await else {
        request_state.terminated = true;
        return Ok(too_many_requests(request_state.class.as_ref()));
    };
    let a = call.attributes();
    if call.state.aggregator.falls_back(&a.group, &a.version) {
        return Box::pin(ask_nodes(&call, &peer, &request, limit)).await;
    }
    if needs_authorization {
        authorize(&call, a, &peer, &request)?;
    }
    if let Some(server) = call.state.aggregator.route(a) {
        // A watch has no time limit, so a server that hangs could keep all seats.
        let _seat = seat.filter(|_| limit.is_some());
        return Box::pin(forward(&call, &server, request, id, limit)).await;
    }
    request_state.deprecated = warnings::deprecation(&a.group, &a.version, &a.resource);
    let warning = load_definitions(&call).await?;
    call.warnings.lock().extend(warning);
    let Some(limit) = limit else { return Box::pin(endpoints::dispatch(call, request)).await };
    if call.attributes().path.is_some() {
        return Box::pin(routes::serve(&call)).await;
    }
    let response = dispatch(call, request, limit, write).await;
    request_state.terminated = response.is_none();
    let keep_seat =
        |body: Body| if body.size_hint().exact().is_some() { body } else { streamed_list::holding(seat, body) };
    Ok(response.ok_or_else(timed_out)??.map(keep_seat))
}

/// Runs the endpoint, and refunds the quota of a refused write. Returns `None` after `limit`.
async fn dispatch(
    call: Call,
    request: Request,
    limit: Duration,
    write: Option<processor_share::Write>,
) -> Option<Result<Response, ApiError>> {
    let state = call.state.clone();
    let charges = call.charges.clone();
    let endpoint = |call| endpoints::dispatch(call, request);
    let result = match write {
        Some(write) => tokio::time::timeout(limit, Box::pin(write.run(call, endpoint))).await.ok()?,
        None => tokio::time::timeout(limit, endpoint(call)).await.ok()?,
    };
    let refused = result.as_ref().is_err_and(|error| error.code() < 500);
    let charges = std::mem::take(&mut *charges.lock());
    if refused && !charges.is_empty() {
        Box::pin(quota::refund(&state, charges)).await;
    }
    Some(result)
}

/// Brings the registry up to date if the request may concern custom resources. Returns their deprecation warning.
async fn load_definitions(call: &Call) -> Result<Option<String>, ApiError> {
    let a = call.attributes();
    let definitions = &call.state.definitions;
    match &a.path {
        Some(path) => Box::pin(definitions.prepare_path(path)).await.map(|()| None),
        // The group of a definition has a dot.
        None if !a.group.contains('.') || call.state.resource(&a.group, &a.version, &a.resource).is_some() => Ok(None),
        None => Box::pin(definitions.prepare(a)).await,
    }
}

fn timed_out() -> ApiError {
    ApiError::timeout("request did not complete within the allotted timeout", 0)
}

/// Authorizes and answers a request for one of the groups of [`telemetry`].
async fn ask_nodes(call: &Call, peer: &Peer, request: &Request, limit: Option<Duration>) -> Result<Response, ApiError> {
    for right in telemetry::rights(call.attributes(), &call.query) {
        authorize(call, &right, peer, request)?;
    }
    let limit = limit.unwrap_or(call.state.config.request_timeout);
    tokio::time::timeout(limit, telemetry::serve(call)).await.unwrap_or_else(|_| Err(timed_out()))
}

/// Hands a request to an aggregated server, which has until `limit` to begin its response.
async fn forward(
    call: &Call,
    server: &Server,
    request: Request,
    audit_id: &str,
    limit: Option<Duration>,
) -> Result<Response, ApiError> {
    let closing = limit.is_none().then(|| call.state.closing.clone());
    let storage = &call.state.storage;
    let user = &call.user;
    let attributes = call.attributes();
    let forward = Forward { storage, user, attributes, client: call.peer.ip(), audit_id, closing };
    let response = tokio::time::timeout(limit.unwrap_or(Duration::MAX), forward.to(server, request)).await;
    response.unwrap_or_else(|_| Err(timed_out()))
}

/// Waits for flow control to admit the request. Long-running requests are exempt, except for watch initialization.
async fn acquire_seat(
    call: &mut Call,
    class: &mut Option<Arc<Classification>>,
) -> Result<Option<Seat>, flowcontrol::queues::RejectReason> {
    let a = call.attributes();
    if is_long_running(a) && a.verb != "watch" {
        return Ok(None);
    }
    let (work, begun) = (work(call), Instant::now());
    let admitted = call.state.limiter.acquire(&call.user, a, work, class).await;
    call.waits.add(begun);
    let (seat, permit) = admitted?;
    call.large_list = permit;
    Ok(Some(seat))
}

/// Describes the request for the work estimator.
fn work(call: &Call) -> Work {
    let a = call.attributes();
    let query = &call.query;
    let has_initial_events = || match query.has("sendInitialEvents") {
        true => query.flag("sendInitialEvents"),
        false => matches!(query.get("resourceVersion"), "" | "0"),
    };
    let begins_with_list = a.verb == "list" || (a.verb == "watch" && has_initial_events());
    let writes = matches!(a.verb.as_str(), "create" | "update" | "patch" | "delete");
    let registry = call.state.storage.registry();
    let Some(res) = (begins_with_list || writes).then(|| registry.lookup(&a.group, &a.version, &a.resource)).flatten()
    else {
        return Work::Plain;
    };
    if writes {
        let batched_from = endpoints::watch::batched_from();
        return Work::Write(call.state.watchers.interested(&res.gvr, &a.namespace, &a.name, batched_from));
    }
    let Some(stats) = call.state.storage.stats(res) else { return Work::Plain };
    let version = query.get("resourceVersion");
    let limit = query.get("limit").parse().unwrap_or(0);
    let exact = query.get("resourceVersionMatch") == "Exact"
        || !query.get("continue").is_empty()
        || (limit > 0 && !matches!(version, "" | "0") && query.get("resourceVersionMatch").is_empty());
    let cached = storage::is_cached(res) && (a.verb == "watch" || !exact);
    Work::List {
        stats,
        // These get everything. client-go's informers send a limit with version 0.
        limit: if a.verb == "watch" || (cached && version == "0") { 0 } else { limit },
        single: !a.name.is_empty() || endpoints::network_view::is_by_host(call),
        selective: !query.get("labelSelector").is_empty() || !query.get("fieldSelector").is_empty(),
        cached,
    }
}

/// Returns upstream's 429, which is plain text rather than a Status.
fn too_many_requests(class: Option<&Arc<Classification>>) -> Response {
    let mut response = respond::text(429, "Too many requests, please try again later.\n");
    let after = class.map_or(1, |class| class.record_rejection());
    response.headers_mut().insert(http::header::RETRY_AFTER, HeaderValue::from(after));
    response
}

async fn authenticate(state: &Shared, peer: &Peer, headers: &HeaderMap, path: &str) -> Result<Caller, ApiError> {
    if let Some(expires_at) = peer.expires_at {
        state.metrics.record_certificate(expires_at - pki::now());
    }
    // Health checks must not wait for the store.
    if let Some(node) = peer.node.as_ref().filter(|_| !routes::is_public(path)) {
        node.check(&state.storage)
            .await
            .inspect_err(|_| state.metrics.record_authentication(AuthenticationResult::Error))?;
    }
    let (attempt, result) = match authn::authenticate(&state.authenticator(), peer, headers).await {
        Ok(Some(caller)) => (AuthenticationResult::Success, Ok(caller)),
        Ok(None) if state.authenticators.allows_anonymous(path, routes::is_public(path)) => {
            (AuthenticationResult::Success, Ok(UserInfo::anonymous().into()))
        }
        Ok(None) => (AuthenticationResult::Failure, Err(ApiError::unauthorized())),
        Err(reason) => {
            tracing::debug!(peer = %peer.address, why = %reason, "rejected a credential");
            (AuthenticationResult::Error, Err(ApiError::unauthorized()))
        }
    };
    state.metrics.record_authentication(attempt);
    if let Ok(caller) = &result {
        state.metrics.record_user(&caller.user.name);
    }
    result
}

/// Starts an audit record if the policy selects the request.
fn begin_audit(
    state: &Shared,
    peer: &Peer,
    id: &str,
    request: &Request,
    attributes: &Attributes,
    user: Option<&UserInfo>,
) -> Option<Arc<Record>> {
    let auditor = state.audit.as_ref()?;
    let requested = RequestMetadata {
        id,
        attributes,
        uri: request.uri().path_and_query().map(ToString::to_string).unwrap_or_default(),
        source: peer.address.ip().to_canonical(),
        headers: request.headers(),
    };
    auditor.begin(&requested, user)
}

/// Authorizes and applies the impersonation headers. Returns whether the request needs authorization, which is false
/// only for health probes that arrive before the RBAC bootstrap policy is loaded.
async fn impersonate(call: &mut Call) -> Result<bool, ApiError> {
    let other = impersonate::requested(&call.headers)?;
    let authorizer = &call.state.authorizer;
    // Superusers need no rules.
    if !authorizer.is_ready() && (other.is_some() || !call.user.in_group("system:masters")) {
        if other.is_none() && bootstrap::HEALTH.contains(&call.path.as_str()) {
            return Ok(false);
        }
        if tokio::time::timeout(RBAC_BOOTSTRAP_TIMEOUT, authorizer.ready()).await.is_err() {
            return Err(ApiError::unavailable("the default access rules are not in place yet"));
        }
    }
    let Some(other) = other else { return Ok(true) };
    let decide = |needed: &Attributes| authorizer.authorize(&call.user, needed);
    let (user, constraint) = impersonate::authorize(&call.user, other, call.attributes(), &decide)?;
    call.user = user;
    if let Some(record) = &call.audit {
        record.set_impersonated_user(&call.user, constraint.as_deref());
    }
    Ok(true)
}

fn authorize(call: &Call, attributes: &Attributes, peer: &Peer, request: &Request) -> Result<(), ApiError> {
    let decision = call.state.authorizer.authorize(&call.user, attributes);
    if let Some(record) = &call.audit {
        match &decision {
            Decision::Allow(reason) => record.set_decision("allow", reason),
            Decision::Deny(reason) => record.set_decision("forbid", reason),
        }
    }
    if let Decision::Deny(reason) = decision {
        return Err(authz::forbidden(&call.user, attributes, &reason));
    }
    if attributes.path.is_none() {
        // An administrator may have opened resources to anonymous clients.
        peer.pre_auth_limits.lift();
    }
    // A WebSocket handshake is a GET, but running a command must require more than read access.
    let upgrade = request.headers().contains_key(http::header::UPGRADE);
    if upgrade
        && attributes.verb == "get"
        && matches!(attributes.subresource.as_str(), "exec" | "attach" | "portforward")
    {
        let create = Attributes { verb: "create".into(), ..attributes.clone() };
        if let Decision::Deny(reason) = call.state.authorizer.authorize(&call.user, &create) {
            return Err(authz::forbidden(&call.user, &create, &reason));
        }
    }
    Ok(())
}
