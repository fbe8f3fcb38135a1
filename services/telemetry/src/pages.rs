//! The metrics endpoints of the services on this machine, and the HTTP clients that fetch them.
//!
//! A "page" is the response of one such endpoint, in Prometheus's text format.

use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use daemon::{Failure, Reloading, web};
use http::header::ACCEPT;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Body as _;
use serde_json::Value;
use telemetry_api::job;

const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_PAGE_BYTES: usize = 256 << 20;

/// A service whose metrics can be fetched over loopback.
#[derive(Debug, PartialEq, Eq)]
pub struct Component {
    /// The value of the Prometheus label `job`.
    pub job: &'static str,
    /// The name of the service in `node_services::SERVICES`.
    pub service: &'static str,
    /// The scheme, address and port of its URLs.
    origin: &'static str,
    pub paths: &'static [&'static str],
    /// True if the service also runs on workers, but serves no metrics there.
    is_control_plane_only: bool,
}

const fn component(job: &'static str, service: &'static str, origin: &'static str) -> Component {
    Component { job, service, origin, paths: &["/metrics"], is_control_plane_only: false }
}

/// The paths of a Kubernetes component that also serves service level indicators (SLIs).
const WITH_SLIS: &[&str] = &["/metrics", "/metrics/slis"];

pub const KUBELET: Component = Component {
    paths: &["/metrics", "/metrics/cadvisor", "/metrics/probes", "/metrics/slis"],
    ..component(job::KUBELET, "kubelet", "https://127.0.0.1:10250")
};

/// The components that listen on the network and authorize scrapers themselves.
pub const PUBLIC: &[Component] = &[
    KUBELET,
    Component { paths: WITH_SLIS, ..component(job::API_SERVER, "kube-apiserver", "https://127.0.0.1:6443") },
    Component {
        paths: &["/metrics/kube-state"],
        ..component(job::KUBE_STATE, "kube-apiserver", "https://127.0.0.1:6443")
    },
];

/// The components that listen only on loopback. Outside scrapers reach them through the port of `telemetry`, at
/// `/metrics/JOB`.
pub const PRIVATE: &[Component] = &[
    component(job::MACHINED, "machined", "http://127.0.0.1:10262"),
    component(job::STORE, "store", "http://127.0.0.1:2381"),
    Component {
        paths: WITH_SLIS,
        ..component(job::CONTROLLER_MANAGER, "kube-controller-manager", "https://127.0.0.1:10257")
    },
    Component { paths: WITH_SLIS, ..component(job::SCHEDULER, "kube-scheduler", "https://127.0.0.1:10259") },
    component(job::PROXY, "kube-proxy", "http://127.0.0.1:10249"),
    component(job::DNS, "cluster-dns", "http://127.0.0.1:9153"),
    component(job::GATEWAY, "gateway", "http://127.0.0.1:61001"),
    component(job::DEVICE_MANAGER, "device-manager", "http://127.0.0.1:9400"),
    Component {
        is_control_plane_only: true,
        ..component(job::LOCAL_STORAGE, "local-storage", "http://127.0.0.1:10276")
    },
    Component {
        is_control_plane_only: true,
        ..component(job::METAL_CONTROLLER_MANAGER, "metal-controller-manager", "http://127.0.0.1:10277")
    },
];

impl Component {
    /// Returns true if the service is enabled on this machine. machined itself always runs, and it writes an arguments
    /// file only for the services that are enabled.
    fn is_enabled(&self) -> bool {
        let spec = node_services::SERVICES.iter().find(|spec| spec.name == self.service);
        self.job == job::MACHINED || spec.is_some_and(|spec| Path::new(&spec.args_file()).exists())
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Exchange(#[from] web::Error),
    #[error("the server answered {0}")]
    Status(StatusCode),
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error("the metrics response is not UTF-8")]
    Encoding,
}

/// Fetches the pages of components. A worker uses the node's identity. A control plane also has the identity in
/// `--controller-kubeconfig`, and uses that for all components but the kubelet.
pub struct Pages {
    node: Reloading<web::Client>,
    control_plane: Option<Reloading<web::Client>>,
}

impl Pages {
    pub fn new(kubeconfig: &Path, controller_kubeconfig: Option<&Path>) -> Result<Self, Failure> {
        Ok(Pages {
            node: loopback_client(kubeconfig)?,
            control_plane: controller_kubeconfig.map(loopback_client).transpose()?,
        })
    }

    /// Returns true if the component should be serving its pages on this machine. Only such components are scraped.
    pub fn is_expected(&self, component: &Component) -> bool {
        let is_worker = self.control_plane.is_none();
        if is_worker && component.is_control_plane_only {
            return false;
        }
        component.is_enabled()
    }

    pub async fn read(&self, component: &Component, path: &str) -> Result<String, FetchError> {
        // The kubelet's pages are always read with the node's identity.
        let client = match &self.control_plane {
            Some(client) if component.job != job::KUBELET => client,
            _ => &self.node,
        };
        fetch(&client.current(), &format!("{}{path}", component.origin), MAX_PAGE_BYTES, TIMEOUT).await
    }
}

/// Creates a client that presents the kubeconfig's certificate. It does not verify servers: they are on loopback, some
/// have self-signed certificates, and a client certificate reveals no secret.
fn loopback_client(kubeconfig: &Path) -> Result<Reloading<web::Client>, Failure> {
    let path = kubeconfig.to_owned();
    Reloading::new(&[kubeconfig], move || {
        let mut tls = pki::unverified_client();
        pki::present(&mut tls, identity(&path)?);
        Ok::<_, Failure>(web::Client::direct(tls))
    })
}

/// Reads the client certificate of a kubeconfig that machined has written.
pub fn identity(kubeconfig: &Path) -> Result<rustls::sign::CertifiedKey, Failure> {
    let text = std::fs::read_to_string(kubeconfig).map_err(daemon::fs::with_path(kubeconfig))?;
    let config: Value = apimachinery::config_file::parse_lenient(&text)?;
    let pem = |field: &str| BASE64_STANDARD.decode(config["users"][0]["user"][field].as_str().unwrap_or_default());
    let identity = pki::certified_key(&pem("client-certificate-data")?, &pem("client-key-data")?);
    Ok(identity.map_err(|error| format!("{}: {error}", kubeconfig.display()))?)
}

/// Fetches a page of at most `limit` bytes. Redirects are not followed, because a pod could otherwise make the node
/// fetch any address.
pub async fn fetch(client: &web::Client, url: &str, limit: usize, timeout: Duration) -> Result<String, FetchError> {
    let exchange = async {
        let request = Request::get(url).header(ACCEPT, "text/plain;version=0.0.4,*/*;q=0.1").body(web::body(""))?;
        let response = client.send(request).await?;
        if response.status() != StatusCode::OK {
            return Err(FetchError::Status(response.status()));
        }
        let mut body = Limited::new(response.into_body(), limit);
        // Allocate once, so that a large page is not copied several times as the buffer grows. A Content-Length that
        // is too high does no harm, because memory that is never written to is not resident.
        let mut page = Vec::with_capacity(body.size_hint().exact().unwrap_or(0) as usize);
        while let Some(frame) = body.frame().await {
            let cause = |error: Failure| {
                if error.is::<LengthLimitError>() { web::Error::TooLarge(limit) } else { web::Error::Truncated }
            };
            if let Some(data) = frame.map_err(cause)?.data_ref() {
                page.extend_from_slice(data);
            }
        }
        String::from_utf8(page).map_err(|_| FetchError::Encoding)
    };
    tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(FetchError::Timeout(timeout)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_are_scraped_on_the_ports_that_machined_gives_them() {
        use telemetry_api::metrics_port::{LOCAL_STORAGE, METAL_CONTROLLER_MANAGER};
        let controllers = PRIVATE.iter().filter(|component| component.is_control_plane_only);
        let origins: Vec<_> = controllers.map(|component| component.origin).collect();
        assert_eq!(origins, [LOCAL_STORAGE, METAL_CONTROLLER_MANAGER].map(|port| format!("http://127.0.0.1:{port}")));
    }

    #[test]
    fn every_component_is_a_service() {
        for component in PUBLIC.iter().chain(PRIVATE) {
            assert!(node_services::SERVICES.iter().any(|spec| spec.name == component.service), "{component:?}");
        }
    }
}
