//! Serves the API that `telemetry_api` describes, on an HTTPS port and on a Unix socket. Both have the same [`routes`].
//! Only the port has [`access`] control, because only root can use the socket.

mod access;
mod query_limiter;
mod routes;

use std::sync::Arc;

use client::Client;
use daemon::Shutdown;
use daemon::http::connection::{self, Handler};
use daemon::secure_serving::SecureServing;
use daemon::web::{self, Body};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use tokio::net::{TcpListener, UnixStream};

use access::Access;
pub use routes::Routes;

type Response = http::Response<Body>;

/// Serves the HTTPS port until `shutdown`. Each request is authenticated and authorized.
///
/// The `1` in the type of `tls` is the number of client CAs. A connection has one `certificate` result for each CA.
pub async fn serve_port(
    listener: TcpListener,
    tls: SecureServing<1>,
    client: Client,
    routes: Arc<Routes>,
    shutdown: Shutdown,
) {
    let access = Arc::new(Access::new(client, routes.node.clone()));
    tls.accept(listener, shutdown, move |stream, _, [certificate]| {
        let access = Arc::clone(&access);
        let routes = Arc::clone(&routes);
        // The listener limits the resources of a connection until its client has been authorized.
        let pre_auth_limits = stream.get_ref().0.pre_auth_limits();
        serve(stream, move |request| {
            let access = Arc::clone(&access);
            let routes = Arc::clone(&routes);
            let pre_auth_limits = pre_auth_limits.clone();
            let certificate = certificate.clone();
            async move {
                pre_auth_limits.count_request();
                let (head, body) = request.into_parts();
                if let Err(response) = access.check(&head, &certificate).await {
                    return *response;
                }
                // The client is authorized, so the limits on unauthenticated connections no longer apply.
                pre_auth_limits.lift();
                routes.handle(head, body).await
            }
        })
    })
    .await;
}

/// Serves a connection to the socket, which only root can use.
pub async fn serve_socket(stream: UnixStream, routes: Arc<Routes>) {
    serve(stream, move |request| {
        let routes = Arc::clone(&routes);
        let (head, body) = request.into_parts();
        async move { routes.handle(head, body).await }
    })
    .await;
}

async fn serve<F>(stream: impl web::Stream, handle: impl Fn(Request<Incoming>) -> F + Send + 'static)
where
    F: Future<Output = Response> + Send + 'static,
{
    // A client that disconnects early is not an error.
    let _ = connection::serve(Box::new(stream), Handler::new(handle)).await;
}

fn response(status: StatusCode, content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn error_response(status: StatusCode, message: impl std::fmt::Display) -> Box<Response> {
    Box::new(response(status, "text/plain; charset=utf-8", web::body(format!("{message}\n"))))
}
