//! Probes the proxy and the registry mirrors for the health check `destinations`. Other destinations are judged by the
//! requests that services make anyway, but containerd does not report its failures, and silently skips a dead mirror.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use daemon::Outcome;
use daemon::destination::Monitor;
use daemon::web::{self, Client, Egress, ProxyUrl};
use futures_util::future::join_all;
use http::{Request, StatusCode, Uri};
use machine_config::{Config, MirrorEndpoint};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::images::registry_tls;
use crate::machine::{Machine, Paths};

/// The delay before the first probe, and after a failed one.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after a success. It is long because every machine of a cluster probes the same servers.
const INTERVAL: Duration = Duration::from_secs(300);
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn run(machine: Arc<Machine>, mut configs: watch::Receiver<Arc<Config>>) {
    loop {
        let config = configs.borrow_and_update().clone();
        let settings = &config.machine.settings;
        let urls = settings.proxy.iter().flat_map(|proxy| [&proxy.http, &proxy.https]).flatten();
        let proxies: BTreeSet<String> = urls.map(|url| format!("http://{}", ProxyUrl(url.clone()))).collect();
        let mut mirrors = Vec::from_iter(settings.registries.mirrors.values().flat_map(|mirror| &mirror.endpoints));
        mirrors.sort_by(|one, other| one.url.cmp(&other.url));
        mirrors.dedup();
        let (paths, config) = (&machine.paths, config.as_ref());
        let probing = async {
            tokio::join!(
                join_all(proxies.iter().map(|url| repeat("the proxy", url, move || proxy(url)))),
                join_all(mirrors.iter().map(|end| repeat("the mirror", &end.url, move || mirror(paths, config, end)))),
                std::future::pending::<()>(),
            )
        };
        tokio::select! {
            _ = probing => {}
            changed = configs.changed() => if changed.is_err() { return },
        }
    }
}

async fn repeat<F: Future<Output = Outcome>>(what: &str, url: &str, probe: impl Fn() -> F) {
    let monitor = Monitor::new(url);
    let mut delay = RETRY_INTERVAL;
    loop {
        sleep(delay).await;
        let outcome = timeout(TIMEOUT, probe()).await.unwrap_or_else(|_| Err("no answer in time".into()));
        delay = if outcome.is_ok() { INTERVAL } else { RETRY_INTERVAL };
        monitor.record(&outcome.map_err(|error| format!("probing {what}: {error}")));
    }
}

/// Connects as containerd does, which leaves every name to the system's resolver.
async fn proxy(url: &str) -> Outcome {
    let url: Uri = url.parse()?;
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    TcpStream::connect((host, url.port_u16().unwrap_or(80))).await?;
    Ok(())
}

/// Asks for the root of the registry API. The request has no credentials, so 401 is a good answer.
async fn mirror(paths: &Paths, config: &Config, endpoint: &MirrorEndpoint) -> Outcome {
    let url: Uri = endpoint.url.parse()?;
    if Egress::current().is_service(url.host().unwrap_or_default()) {
        return Err("containerd does not ask cluster DNS; add the name to machine.network.extraHostEntries".into());
    }
    let root = format!("{}://{}/v2/", url.scheme_str().unwrap_or_default(), endpoint.host);
    let client = Client::new(registry_tls(paths, config, &endpoint.host)?);
    let status = client.send(Request::get(root).body(web::body(""))?).await?.status();
    if status.is_server_error() || status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
        return Err(format!("it answers {status}").into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use machine_config::Document;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_mirror_works_if_it_answers_without_an_error_of_its_own() {
        daemon::tls::install_provider();
        let config = Document::read("c", &crate::tests::document().0).unwrap().check().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let paths = Machine::new(directory.path().to_owned()).paths;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let endpoint = MirrorEndpoint { url: format!("http://{host}/cache"), host };
        for (status, works) in [(200, true), (401, true), (404, true), (407, false), (503, false)] {
            let server = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                stream.write_all(format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n").as_bytes()).await.unwrap();
            };
            let (outcome, ()) = tokio::join!(mirror(&paths, &config, &endpoint), server);
            assert_eq!(outcome.is_ok(), works, "{status}");
        }
        drop(listener);
        assert!(mirror(&paths, &config, &endpoint).await.is_err() && proxy(&endpoint.url).await.is_err());
    }
}
