//! Supplies an image from a peer while its registry is down.
//!
//! containerd's error cannot tell an outage from a refusal, because it reports only one host's failure. So this module
//! asks the same hosts itself, without credentials.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cri_api::v1::PullImageRequest;
use daemon::{Failure, task, web};
use futures_util::future::join_all;
use http::{Request, StatusCode, header};
use machine_api::v1::{PeerReadRequest, PeerResolveRequest, PeerResolveResponse};
use machine_config::{Config, Registries};
use tokio::time::timeout;

use super::download::download;
use super::{grants, trackers};
use crate::images::archive::Archive;
use crate::images::content::{self, blob_path};
use crate::images::name::Reference;
use crate::images::plan::{Image, plan};
use crate::images::pull::Pulled;
use crate::images::store::Store;
use crate::images::{self, ImportError, catalog, shipped};
use crate::machine::Machine;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for all attempts to download an image.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(1800);
/// A registry answers 404 if the client does not accept the type of the manifest.
const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
const DIFFERENT_IMAGES: &str = "the nodes have different images under this name";

/// The state of a registry or a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probed {
    /// It is unreachable, or answers with a server error.
    Down,
    NotFound,
    /// Any other outcome, including a failed TLS handshake. The host may have refused the pull.
    Up,
}

/// Returns true if no host can have refused the pull.
pub(super) async fn is_down(machine: &Machine, config: &Config, reference: &Reference) -> bool {
    let urls = manifest_urls(&config.machine.settings.registries, reference);
    let probes = urls.iter().map(|(host, url)| async move {
        let probed = timeout(PROBE_TIMEOUT, probe(machine, config, host, url)).await;
        probed.map_or(Probed::Down, |probed| probed.unwrap_or(Probed::Up))
    });
    is_outage(&join_all(probes).await)
}

/// Judges the hosts, in the order of their attempts. A mirror before the last host need not have every image.
fn is_outage(hosts: &[Probed]) -> bool {
    hosts.last() == Some(&Probed::Down) && !hosts.contains(&Probed::Up)
}

/// Lists the hosts at which containerd resolves the reference, each with the URL of the manifest.
fn manifest_urls(registries: &Registries, reference: &Reference) -> Vec<(String, String)> {
    let (registry, path) = reference.repository.split_once('/').unwrap_or_default();
    let version = reference.digest.as_deref().or(reference.tag.as_deref()).unwrap_or("latest");
    let mirror = registries.mirrors.get(registry).or_else(|| registries.mirrors.get(Registries::ANY));
    let mut urls = Vec::new();
    if let Some(mirror) = mirror {
        for endpoint in &mirror.endpoints {
            let base = endpoint.url.trim_end_matches('/');
            let root = if mirror.override_path || base.ends_with("/v2") { "" } else { "/v2" };
            urls.push((endpoint.host.clone(), format!("{base}{root}/{path}/manifests/{version}?ns={registry}")));
        }
    }
    if mirror.is_none_or(|mirror| !mirror.skip_fallback) {
        let host = Registries::host_of(registry);
        urls.push((host.to_owned(), format!("https://{host}/v2/{path}/manifests/{version}")));
    }
    urls
}

async fn probe(machine: &Machine, config: &Config, host: &str, url: &str) -> Result<Probed, Failure> {
    let client = web::Client::new(images::registry_tls(&machine.paths, config, host)?);
    let request = Request::head(url).header(header::ACCEPT, MANIFEST_TYPES).body(web::body(""))?;
    Ok(match client.send(request).await {
        Ok(response) if response.status().is_server_error() => Probed::Down,
        Ok(response) if response.status() == StatusCode::NOT_FOUND => Probed::NotFound,
        Err(web::Error::Exchange(error)) if !is_tls_error(&error) => Probed::Down,
        _ => Probed::Up,
    })
}

fn is_tls_error(error: &(dyn Error + 'static)) -> bool {
    // `io::Error::source` skips the error that it wraps.
    match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().is_some_and(|inner| is_tls_error(inner)),
        None => error.is::<rustls::Error>() || error.source().is_some_and(is_tls_error),
    }
}

/// Imports the image from a node, if some node has pulled it anonymously or with the credentials of an attempt. Also
/// returns the grant that matched.
pub(super) async fn import(
    machine: &Machine,
    reference: &Reference,
    attempts: &[PullImageRequest],
) -> Result<(Pulled, String), Failure> {
    let name = reference.pulled_name();
    // The anonymous grant comes first, so that a public image does not count as one that needs the pod's Secret.
    let mut grants = vec![grants::derive(&reference.repository, None).await];
    for attempt in attempts {
        grants.push(grants::derive(&reference.repository, attempt.auth.as_ref()).await);
    }
    let request = &PeerResolveRequest { image: name.clone(), grants, architecture: arch::NATIVE.oci.to_owned() };
    let resolved = trackers::call(machine, |mut client| async move { client.peer_resolve(request.clone()).await });
    let PeerResolveResponse { digest, grant, holders } =
        resolved.await.map_err(|status| status.message().to_owned())?;
    let attempt = match request.grants.iter().position(|own| *own == grant).ok_or("the tracker's answer is invalid")? {
        0 => attempts.len().saturating_sub(1),
        position => position - 1,
    };
    let own = machine.peers.inventory.borrow().images.get(&name).map(|image| image.digest.clone());
    if own.iter().chain(&reference.digest).any(|known| *known != digest) {
        return Err(DIFFERENT_IMAGES.into());
    }
    if own.is_none() {
        let request = PeerReadRequest { repository: reference.repository.clone(), digest, is_image: true };
        let verify = |file| verify(file, name.clone(), request.digest.clone());
        let (archive, image) = download(machine, holders, &request, IMAGE_TIMEOUT, verify).await?;
        store(machine, &name, &archive, &image).await?;
        tracing::info!("fetched {name} from another node, since its registry is down");
    }
    let id = Store::connect(&machine.paths.containerd()).find(&name).await?.unwrap_or_default().id;
    Ok((Pulled { attempt, id }, grant))
}

/// Finds the image with this digest in a peer's archive, and gives it `name` alone. Every blob is hashed here, because
/// containerd does not check those that it has already, whereas the import reads the manifests from the archive.
async fn verify(file: Arc<File>, name: String, digest: String) -> Result<(Archive, Image), ImportError> {
    let work = move || {
        let mut archive = Archive::index_untrusted(file)?;
        let image = plan(&mut archive, &name)?.images.into_iter().find(|image| image.target.digest == digest);
        let mut image = image.ok_or_else(|| ImportError::Format(format!("it lacks {digest}")))?;
        image.references = vec![Reference::parse(&name)?];
        // Manifests may name a blob any number of times.
        let mut seen = BTreeSet::new();
        image.content.blobs.retain(|blob| seen.insert(blob.digest.clone()));
        for blob in &image.content.blobs {
            content::verify(&mut archive.open(&blob_path(&blob.digest))?, &blob.digest)?;
        }
        Ok((archive, image))
    };
    task::blocking(work).await.map_err(explain_missing_layer)
}

/// containerd does not download a layer that it has already unpacked, even if the new image has it in another
/// compression. So an honest holder can lack a blob, and must not be avoided for that.
fn explain_missing_layer(error: ImportError) -> ImportError {
    let ImportError::Missing(path) = error else { return error };
    let text = format!("the node with the image lacks {path}, probably a layer that it had from another image");
    ImportError::Transfer(Box::new(tonic::Status::not_found(text)))
}

/// Stores the image like a pulled one: it is not added to the catalog, and the kubelet may garbage-collect it.
async fn store(machine: &Machine, name: &str, archive: &Archive, image: &Image) -> Result<(), Failure> {
    let shipped = shipped::names(machine).await?;
    // The name may have been imported or pulled during the download.
    let _guard = machine.images.changes.lock().await;
    let is_reserved = image.records().keys().any(|name| shipped.contains(name) || catalog::is_kept(machine, name));
    let mut store = Store::connect(&machine.paths.containerd());
    let present = store.find(name).await?.map(|found| found.id);
    if needs_storing(&image.root.config, present.as_deref(), is_reserved)? {
        let pinned = BTreeSet::new();
        store.import(archive, image, &pinned).await?;
        store.wait_until_found(image, false).await?;
    }
    Ok(())
}

/// Decides about a peer's image with this `id`, given the ID of the image that has its name on this node. A peer's
/// image never replaces another, nor takes a name that is reserved for an imported or a shipped one.
fn needs_storing(id: &str, present: Option<&str>, is_reserved: bool) -> Result<bool, &'static str> {
    match present {
        Some(present) if present == id => Ok(false),
        Some(_) => Err(DIFFERENT_IMAGES),
        None if is_reserved => Err("the name belongs to an imported image"),
        None => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use machine_config::{Document, Mirror, MirrorEndpoint};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::Probed::{Down, NotFound, Up};
    use super::*;

    #[test]
    fn a_host_that_may_have_refused_rules_an_outage_out() {
        for (hosts, expected) in [
            (&[Down][..], true),
            (&[NotFound, Down], true),
            (&[Up], false),
            (&[NotFound], false),
            (&[Up, Down], false),
            (&[Down, Up], false),
        ] {
            assert_eq!(is_outage(hosts), expected, "{hosts:?}");
        }
    }

    #[test]
    fn the_probes_go_where_containerd_goes() {
        let mirror = |url: &str, override_path, skip_fallback| {
            let endpoints = vec![MirrorEndpoint { url: url.into(), host: "m".into() }];
            Mirror { endpoints, override_path, skip_fallback, dial_timeout: Duration::ZERO }
        };
        let mirrors =
            [("*".into(), mirror("http://m/", false, false)), ("a.io".into(), mirror("http://m/a", true, true))];
        let registries = Registries { mirrors: mirrors.into(), ..Registries::default() };
        let urls = |image| {
            let urls = manifest_urls(&registries, &Reference::parse(image).unwrap());
            Vec::from_iter(urls.into_iter().map(|(_, url)| url))
        };
        let hub = "https://registry-1.docker.io/v2/library/web/manifests/latest";
        assert_eq!(urls("web"), ["http://m/v2/library/web/manifests/latest?ns=docker.io", hub]);
        assert_eq!(urls("a.io/web:1@sha256:0"), ["http://m/a/web/manifests/sha256:0?ns=a.io"]);
    }

    #[tokio::test]
    async fn only_silence_and_server_errors_count_as_down() {
        daemon::tls::install_provider();
        let config = Document::read("c", &crate::tests::document().0).unwrap().check().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let machine = Machine::new(directory.path().to_owned());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let cases =
            [("http", 401, Up), ("http", 429, Up), ("http", 404, NotFound), ("http", 503, Down), ("https", 503, Up)];
        for (scheme, status, expected) in cases {
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
                stream.write_all(format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n").as_bytes()).await.unwrap();
            };
            let url = format!("{scheme}://{host}/");
            let (probed, ()) = tokio::join!(probe(&machine, &config, &host, &url), server);
            assert_eq!(probed.unwrap(), expected, "{scheme} {status}");
        }
        drop(listener);
        assert_eq!(probe(&machine, &config, &host, &format!("https://{host}/")).await.unwrap(), Down);
    }

    #[test]
    fn an_image_from_a_peer_takes_only_a_free_name() {
        for (present, is_reserved, expected) in [
            (None, false, Some(true)),
            (None, true, None),
            (Some("other"), false, None),
            (Some("other"), true, None),
            (Some("id"), true, Some(false)),
        ] {
            assert_eq!(needs_storing("id", present, is_reserved).ok(), expected, "{present:?} {is_reserved}");
        }
    }

    #[test]
    fn a_missing_layer_is_not_the_fault_of_its_holder() {
        let error = explain_missing_layer(ImportError::Missing("blobs/sha256/0f".to_owned()));
        assert!(matches!(&error, ImportError::Transfer(status) if status.code() == tonic::Code::NotFound), "{error}");
        assert!(matches!(explain_missing_layer(ImportError::Format(String::new())), ImportError::Format(_)));
    }
}
