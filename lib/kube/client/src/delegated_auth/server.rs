//! The HTTPS port of the scheduler and the controller manager. Anyone may read `/healthz`, `/livez` and `/readyz`. Only
//! users that the API server authorizes may read `/statusz`, `/flagz`, `/metrics` and `/metrics/*`.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use daemon::accept::Connection;
use daemon::http::{HttpResponse, connection, metrics_response, response};
use daemon::secure_serving::{ClientCertificate, SecureServing};
use daemon::socket::PreAuthLimits;
use daemon::tls::{self, ServerOptions, TlsError};
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use tokio::net::TcpListener;

use super::{Attributes, CacheTtls, DelegatedAuth, User, bearer_token};
use crate::metrics::HealthChecks;
use crate::requests::Client;
use crate::zpages;

/// How long authentication and authorization results are cached. This is upstream's default.
const TTL: Duration = Duration::from_secs(10);
/// The pages that require authorization.
const PAGES: [&str; 5] = ["/flagz", "/statusz", "/metrics", "/metrics/slis", "/metrics/resources"];

/// The state that a component shows on its port.
pub trait Component: Send + Sync + 'static {
    /// Renders the metrics in Prometheus's text format.
    fn metrics(&self) -> String;

    /// Renders `/metrics/resources`, if the component has that page.
    fn resource_metrics(&self) -> impl Future<Output = Option<String>> + Send {
        std::future::ready(None)
    }

    /// Returns the name of the component's own readiness check and whether it passes.
    fn readiness(&self) -> Option<(&'static str, bool)> {
        None
    }
}

/// The flags of the port; upstream's `SecureServingOptions`.
pub struct Options<'a> {
    /// The component's name, for a self-signed certificate.
    pub name: &'a str,
    pub address: SocketAddr,
    /// Files with certificate and key; without them the certificate is self-signed.
    pub key_pair: Option<(&'a Path, &'a Path)>,
    pub client_ca_file: Option<&'a Path>,
    pub tls: &'a ServerOptions,
}

/// A failure to open the port.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("--bind-address {address}: {source}")]
    Address { address: SocketAddr, source: std::io::Error },
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// A bound HTTPS port that is not being served yet.
pub struct Server {
    listener: TcpListener,
    /// The `1` is the number of CA bundles against which a client certificate is checked.
    tls: SecureServing<1>,
}

impl Server {
    /// Loads the certificates and opens the port.
    ///
    /// # Errors
    /// The address is in use, or a certificate or key is unusable.
    pub async fn bind(options: Options<'_>) -> Result<Self, BindError> {
        let address = options.address;
        let certificate = match options.key_pair {
            Some((certificate, key)) => tls::key_pair(certificate, key)?,
            None if address.ip().is_unspecified() => tls::self_signed(options.name, Ipv4Addr::LOCALHOST.into())?,
            None => tls::self_signed(options.name, address.ip())?,
        };
        let tls = SecureServing::new(certificate, [options.client_ca_file], options.tls)?;
        let listener = TcpListener::bind(address).await.map_err(|source| BindError::Address { address, source })?;
        Ok(Self { listener, tls })
    }

    /// Serves requests until `shutdown`.
    pub async fn run(self, client: Client, component: Arc<impl Component>, shutdown: Shutdown) {
        let auth = DelegatedAuth::new(client, CacheTtls { authenticated: TTL, authorized: TTL, unauthorized: TTL });
        let handler = Arc::new(Handler { auth, component, checks: HealthChecks::default() });
        self.tls
            .accept(self.listener, shutdown, move |stream, _, [peer]| Arc::clone(&handler).serve(stream, peer))
            .await;
    }
}

struct Handler<C> {
    auth: DelegatedAuth,
    component: Arc<C>,
    checks: HealthChecks,
}

impl<C: Component> Handler<C> {
    async fn serve(self: Arc<Self>, stream: Connection, certificate: ClientCertificate) {
        let pre_auth_limits = stream.get_ref().0.pre_auth_limits();
        let handler = connection::Handler::new(move |request| {
            pre_auth_limits.count_request();
            Arc::clone(&self).handle(request.into_parts().0, certificate.clone(), pre_auth_limits.clone())
        });
        // A client that disconnects early is not an error.
        let _ = connection::serve(Box::new(stream), handler).await;
    }

    async fn handle(
        self: Arc<Self>,
        request: Parts,
        certificate: ClientCertificate,
        pre_auth_limits: PreAuthLimits,
    ) -> HttpResponse {
        let path = request.uri.path();
        if matches!(path, "/healthz" | "/livez" | "/readyz") {
            return self.health(path.trim_start_matches('/'));
        }
        let Some(path) = PAGES.into_iter().find(|page| *page == path) else { return not_found() };
        let Some(user) = self.auth.authenticate(&certificate, bearer_token(&request.headers)).await else {
            return text(StatusCode::UNAUTHORIZED, "Unauthorized\n");
        };
        // The client has authenticated, so the limits for unauthenticated connections no longer apply.
        pre_auth_limits.lift();
        self.page(&user, path, &request.headers).await
    }

    fn health(&self, endpoint: &str) -> HttpResponse {
        // As upstream, every endpoint has a check named "ping" that always passes.
        let has_passed = true;
        self.checks.record("ping", endpoint, has_passed);
        if endpoint == "readyz"
            && let Some((check, is_ready)) = self.component.readiness()
        {
            self.checks.record(check, endpoint, is_ready);
            if !is_ready {
                let report = format!("[-]{check} failed: reason withheld\nreadyz check failed\n");
                return text(StatusCode::INTERNAL_SERVER_ERROR, report);
            }
        }
        text(StatusCode::OK, "ok")
    }

    async fn page(&self, user: &User, path: &'static str, headers: &HeaderMap) -> HttpResponse {
        match self.auth.authorize(user, Attributes::NonResource { verb: "get", path }).await {
            Ok(true) if path == "/flagz" => zpages::flagz(headers),
            Ok(true) if path == "/statusz" => zpages::statusz(headers, &["/healthz", "/livez", "/metrics", "/readyz"]),
            Ok(true) => {
                let page = match path {
                    "/metrics/slis" => Some(self.checks.page()),
                    "/metrics/resources" => self.component.resource_metrics().await,
                    _ => Some(self.component.metrics()),
                };
                page.map_or_else(not_found, |page| metrics_response(headers, page))
            }
            Ok(false) => {
                text(StatusCode::FORBIDDEN, format!("forbidden: User {:?} cannot get path {path:?}\n", user.name))
            }
            Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        }
    }
}

fn not_found() -> HttpResponse {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

fn text(status: StatusCode, body: impl Into<String>) -> HttpResponse {
    response(status, "text/plain; charset=utf-8", body.into())
}
