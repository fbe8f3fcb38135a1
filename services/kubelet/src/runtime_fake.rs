//! A CRI server for tests. Each method that a test does not define fails with `Unimplemented`.

use std::path::Path;

use tonic::{Request, Response, Status};

use crate::runtime::Cri;

#[derive(Default)]
pub struct FakeRuntime(axum::Router);

impl FakeRuntime {
    /// Defines a method, such as `RuntimeService/Version`.
    pub fn on<In, Out>(
        self,
        method: &str,
        respond: impl Fn(In) -> Result<Out, Status> + Clone + Send + Sync + 'static,
    ) -> Self
    where
        In: prost::Message + Default + 'static,
        Out: prost::Message + 'static,
    {
        let service = tower::service_fn(move |call: Request<In>| {
            std::future::ready(respond(call.into_inner()).map(Response::new))
        });
        let handler = move |request: axum::extract::Request| async move {
            tonic::server::Grpc::new(tonic_prost::ProstCodec::<Out, In>::default()).unary(service, request).await
        };
        FakeRuntime(self.0.route(&format!("/runtime.v1.{method}"), axum::routing::post(handler)))
    }

    /// Defines a method that never answers.
    pub fn hang(self, method: &str) -> Self {
        FakeRuntime(self.0.route(&format!("/runtime.v1.{method}"), axum::routing::post(std::future::pending::<()>)))
    }

    /// Listens on a socket in `dir`, and returns a client.
    pub fn serve(self, dir: &Path) -> Cri {
        let socket = dir.join("socket");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        tokio::spawn(daemon::task::isolated(cri_api::serve(self.0.into(), listener)));
        Cri::new(cri_api::Runtime::connect(socket), false)
    }
}
