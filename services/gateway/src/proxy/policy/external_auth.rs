//! External authentication: sends a subrequest to the server in an Ingress's `auth-url` annotation, whose status
//! decides whether the client's request may proceed. This matches nginx's `auth_request` with ingress-nginx's headers.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daemon::task;
use http::header::{CONTENT_LENGTH, EXPECT, HOST};
use http::request::Parts;
use http::{HeaderMap, StatusCode, Uri};
use ingress_annotations::ExternalAuth;
use parking_lot::Mutex;

use super::lru::LruMap;
use super::variables::{Request, header_value};
use crate::cluster::is_remote;
use crate::model::{AuthServer, Policy, Upstream};
use crate::proxy::backend::{self, Call, ResponseBody};
use crate::proxy::body::{RequestBody, Source};
use crate::proxy::forward::Rejection;
use crate::proxy::headers;
use crate::proxy::state::Client;

/// The timeout for the server's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the response's body, which is read only so that the connection can be reused.
const BODY_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a successful DNS lookup is cached.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(30);
/// How long a failed DNS lookup is cached.
const FAILURE_LIFETIME: Duration = Duration::from_secs(1);
/// The header that marks a subrequest. Some servers use it to recognize ingress-nginx's format.
const SENT_FROM_HEADER: &str = "x-sent-from";
const SENT_FROM_VALUE: &str = "nginx-ingress-controller";

fn failure(text: &'static str) -> Rejection {
    (StatusCode::INTERNAL_SERVER_ERROR, text.into())
}

/// Sends the subrequest, and returns the status and headers of the response. Any status other than 2xx, 401 or 403 is
/// an error.
pub async fn ask(
    client: &Client,
    request: &Request<'_>,
    policy: &Policy,
    auth: &ExternalAuth,
) -> Result<(StatusCode, HeaderMap), Rejection> {
    let server = policy.auth_server.as_ref().ok_or(failure("the route has no valid authentication server"))?;
    // If the request is itself a subrequest, sending another one would loop forever.
    if request.header(SENT_FROM_HEADER) == SENT_FROM_VALUE {
        return Err(failure("the authentication server is itself behind auth-url"));
    }
    let mut head = subrequest(request, policy, auth, server)?;
    // The head counts twice against the connection's memory: as a header map, and encoded for sending.
    let _charge = client.account.charge(2 * headers::head_size(&head));
    let exchange = async {
        let upstream = match &server.upstream {
            Some(upstream) => Arc::clone(upstream),
            None => client.shared.policies.resolver.resolve(server.host.to_str().ok()?, auth.port).await?,
        };
        let mut upload = RequestBody::new(Source::Whole(Bytes::new()), Rc::default());
        let transport = &server.transport;
        // Informational (1xx) responses are dropped. The timeout below takes the place of a deadline.
        let call = Call { head: &mut head, upload: &mut upload, transport, inform: &drop, deadline: &mut None };
        let (answer, body) = backend::send(&client.pool, &upstream, None, call).await.ok()?.into_parts();
        let _ = tokio::time::timeout(BODY_TIMEOUT, ResponseBody::new(body, upload, None).discard()).await;
        Some((answer.status, answer.headers))
    };
    match tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await {
        Ok(Some((status, headers))) if matches!(status.as_u16(), 200..300 | 401 | 403) => Ok((status, headers)),
        Ok(Some(_)) => Err(failure("the authentication server has answered with an unexpected status")),
        _ => Err(failure("the authentication server does not answer")),
    }
}

/// Builds the subrequest. It has the client's headers, further headers that describe the original request, and no
/// body.
fn subrequest(
    request: &Request<'_>,
    policy: &Policy,
    auth: &ExternalAuth,
    server: &AuthServer,
) -> Result<Parts, Rejection> {
    let (mut head, ()) = http::Request::new(()).into_parts();
    let uri = Uri::try_from(request.render(&auth.target));
    head.uri = uri.map_err(|_| failure("the URL for authentication is not valid"))?;
    head.method = auth.method.clone();
    head.headers = request.head.headers.clone();
    headers::remove_hop_by_hop(&mut head.headers);
    head.headers.remove(CONTENT_LENGTH);
    head.headers.remove(EXPECT);
    head.headers.insert(HOST, server.host.clone());
    let target = request.target();
    let url = format!("{}://{}{target}", request.scheme(), request.header("host"));
    let redirect = auth.request_redirect.as_ref().map(|template| request.render(template));
    for (name, value) in [
        (SENT_FROM_HEADER, SENT_FROM_VALUE),
        ("x-original-url", &url),
        ("x-original-uri", target),
        ("x-forwarded-uri", target),
        ("x-original-method", request.head.method.as_str()),
        ("x-forwarded-method", request.head.method.as_str()),
        ("x-auth-request-redirect", redirect.as_deref().unwrap_or(target)),
    ] {
        head.headers.insert(name, header_value(value.to_owned())?);
    }
    // Add the headers that the Ingress configures. They must not replace the marker that detects loops.
    for (name, template) in policy.referents.auth_headers.iter().filter(|(name, _)| name != SENT_FROM_HEADER) {
        head.headers.insert(name, header_value(request.render(template))?);
        // Each template can expand to the size of a whole head, so limit the total.
        if headers::size(&head.headers) > 4 * headers::MAX_HEAD_BYTES {
            return Err(failure("the headers for authentication are too large"));
        }
    }
    Ok(head)
}

/// The cached addresses of a name, with their expiry time.
type Addresses = Arc<tokio::sync::Mutex<Option<(Instant, Arc<Upstream>)>>>;

/// A DNS cache for names outside the cluster, with at most one lookup in flight per name. It holds up to
/// 1024 pairs of name and port.
#[derive(Default)]
pub struct Resolver(Mutex<LruMap<(String, u16), Addresses, 1024>>);

impl Resolver {
    async fn resolve(&self, host: &str, port: u16) -> Option<Arc<Upstream>> {
        let name = (host.to_owned(), port);
        let entry = Arc::clone(self.0.lock().entry(name.clone()));
        let mut known = entry.lock_owned().await;
        if let Some((until, upstream)) = known.as_ref()
            && Instant::now() < *until
        {
            return Some(Arc::clone(upstream));
        }
        // A DNS lookup cannot be cancelled, so it runs in a task that holds the lock even if the client disconnects.
        let lookup = tokio::spawn(task::isolated(async move {
            let found = tokio::net::lookup_host(name).await.into_iter().flatten();
            // An Ingress must not reach the node itself or a link-local address, such as a cloud's metadata service.
            let mut endpoints: Vec<_> = found.filter(|address| is_remote(address.ip())).collect();
            // Keep only the IP family of the first address. The system's resolver puts reachable addresses first.
            let first_is_ipv4 = endpoints.first().map(|address| address.is_ipv4());
            endpoints.retain(|address| Some(address.is_ipv4()) == first_is_ipv4);
            let until = Instant::now() + if endpoints.is_empty() { FAILURE_LIFETIME } else { ADDRESS_LIFETIME };
            let upstream = Arc::new(Upstream { endpoints, is_http2: false });
            *known = Some((until, Arc::clone(&upstream)));
            upstream
        }));
        lookup.await.ok()
    }
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn a_name_never_leads_to_the_node_itself() {
        let resolver = super::Resolver::default();
        assert_eq!(resolver.resolve("localhost", 80).await.unwrap().endpoints, []);
        assert_eq!(resolver.resolve("192.0.2.1", 80).await.unwrap().endpoints, ["192.0.2.1:80".parse().unwrap()]);
    }
}
