//! Opens gRPC connections to the machine API, with the client certificate of the selected context in cortenctl.yaml.
//!
//! An "endpoint" is the address of a control plane that the context or `-e` names. Cluster-wide commands connect to the
//! first endpoint that answers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Once};

use anyhow::{Context as _, bail};
use futures_util::future::join_all;
use rustls::ClientConfig;
use tokio::sync::Semaphore;

use crate::Global;
use crate::context::{self, Context};

pub(crate) use machine_client::Client;

const DAY: i64 = 24 * 3600;
/// The most machines that are contacted at once. Thousands of TLS handshakes on one thread would all time out.
pub(crate) const CONCURRENCY: usize = 128;
/// Limits concurrent handshakes for commands that keep a connection to every machine, and so cannot use [`bounded`].
pub(crate) static CONNECT_PERMITS: Semaphore = Semaphore::const_new(CONCURRENCY);

/// Like `join_all`, but runs at most [`CONCURRENCY`] calls at once. Unlike with `buffered`, a call that hangs does not
/// keep later ones from starting.
pub(crate) async fn bounded<T>(calls: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let permits = &Semaphore::new(CONCURRENCY);
    let calls = calls.map(|call| async move {
        let _permit = permits.acquire().await;
        call.await
    });
    join_all(calls).await
}

/// Raises the limit on open files as far as allowed. A connection to every machine can exceed a shell's default limit
/// of 256 or 1,024.
#[cfg(unix)]
pub(crate) fn raise_descriptor_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let raise = |limit| setrlimit(Resource::RLIMIT_NOFILE, limit, hard);
        // macOS may refuse more than its OPEN_MAX of 10,240, whatever the hard limit is.
        let _ = raise(hard).or_else(|_| raise(soft.max(10_240)));
    }
}

/// Makes aws-lc-rs the cryptography provider.
pub(crate) fn install_provider() {
    let _ = pki::crypto_provider().install_default();
}

/// A context's client certificate and its settings for verifying machines.
#[derive(Debug, Clone)]
pub(crate) struct Credentials {
    pub(crate) tls: ClientConfig,
    /// Maps an address to the host name that the certificate of the machine at that address must have. The map is
    /// shared, since each machine has a copy of the credentials and `-n` may name thousands of machines.
    pub(crate) server_names: Arc<BTreeMap<String, String>>,
}

impl Credentials {
    /// Returns what to call a machine in output. That is its address, unless the address is only a forwarded port such
    /// as `127.0.0.1:25368` and the context has the host name behind it.
    pub(crate) fn display_name<'a>(&'a self, address: &'a str) -> &'a str {
        match self.server_names.get(address) {
            Some(name) if is_forwarded(address) => name,
            _ => address,
        }
    }

    pub(crate) async fn open(&self, address: &str) -> Result<Client, machine_client::Error> {
        let server_name = self.server_names.get(address).map(String::as_str);
        machine_client::open_as(address, server_name, self.tls.clone()).await
    }

    /// Connects like [`Self::open`], but fails unless the machine's certificate has this host name.
    pub(crate) async fn open_as(&self, address: &str, hostname: &str) -> Result<Client, machine_client::Error> {
        machine_client::open_as(address, Some(hostname), self.tls.clone()).await
    }
}

/// Returns true if the port in `address` is not the machine API's port, which indicates a tunnel or a forwarded port.
pub(crate) fn is_forwarded(address: &str) -> bool {
    machine_client::split(address).is_ok_and(|(_, port)| port != machine_api::PORT)
}

/// Connects to a control-plane machine for a cluster-wide operation: the one given with `-n`, else the first reachable
/// endpoint.
pub(crate) async fn control_plane(global: &Global) -> anyhow::Result<Client> {
    Ok(control_plane_at(global).await?.1)
}

/// Like [`control_plane`], but also returns the address of the machine that has answered.
pub(crate) async fn control_plane_at(global: &Global) -> anyhow::Result<(String, Client)> {
    let context = context::load(global)?;
    let credentials = credentials(&context)?;
    match (global.nodes.as_slice(), global.endpoints.as_slice()) {
        ([node], _) => Ok((node.clone(), credentials.open(node).await?)),
        ([], []) => first_reachable(&context.endpoints, &credentials).await,
        ([], endpoints) => first_reachable(endpoints, &credentials).await,
        _ => bail!("this command is cluster-wide: specify at most one control plane node with -n"),
    }
}

/// Returns the credentials for `--insecure` and `--fingerprint`, which do not verify the machine against a CA. The
/// context's client certificate is still presented, because a worker requires client authentication even if it has
/// failed to join. Presenting the certificate to an impostor is harmless, since the client's signature is valid for one
/// handshake only.
pub(crate) fn insecure(global: &Global) -> anyhow::Result<Credentials> {
    let mut tls = global.fingerprint.as_deref().map_or_else(pki::unverified_client, pki::pinned_client);
    if context::exists(global) {
        tls.client_auth_cert_resolver = credentials(&context::load(global)?)?.tls.client_auth_cert_resolver;
    }
    Ok(Credentials { tls, server_names: Arc::default() })
}

/// Connects to the first endpoint that answers. The attempts are staggered, so a dead endpoint delays the command only
/// briefly.
pub(crate) async fn first_reachable(
    endpoints: &[String],
    credentials: &Credentials,
) -> anyhow::Result<(String, Client)> {
    const HEAD_START: std::time::Duration = std::time::Duration::from_millis(500);
    anyhow::ensure!(!endpoints.is_empty(), "no machine specified: use -n, or set endpoints in the context");
    let attempts = (0..).zip(endpoints).map(|(index, endpoint): (u32, _)| {
        Box::pin(async move {
            if index > 0 {
                tokio::time::sleep(HEAD_START * index).await;
            }
            credentials.open(endpoint).await.map(|client| (endpoint.clone(), client))
        })
    });
    let (connected, _other_attempts) = futures_util::future::select_ok(attempts).await?;
    Ok(connected)
}

/// Builds the TLS settings of a context, and warns once if its certificate is about to expire.
pub(crate) fn credentials(context: &Context) -> anyhow::Result<Credentials> {
    static WARNED: Once = Once::new();
    let certificate = pki::CertInfo::from_pem(&context.crt).context("the context's crt")?;
    if let Some(warning) = expiry_warning(certificate.not_before..certificate.not_after, pki::now()) {
        WARNED.call_once(|| eprintln!("cortenctl: {warning}"));
    }
    let mut tls = pki::Roots::from_pem(context.ca.as_bytes()).context("the context's ca")?.client();
    let identity = pki::certified_key(context.crt.as_bytes(), context.key.as_bytes());
    pki::present(&mut tls, identity.context("the context's crt and key")?);
    Ok(Credentials { tls, server_names: Arc::new(context.server_names.clone()) })
}

/// Returns a warning once less than a third of a certificate's lifetime, and less than 30 days, remain. All times are
/// in Unix seconds.
fn expiry_warning(validity: Range<i64>, now: i64) -> Option<String> {
    let remaining = validity.end - now;
    if remaining < 0 {
        return Some("your certificate has expired: ask an administrator for new credentials".to_owned());
    }
    let lifetime = validity.end - validity.start;
    if remaining >= (lifetime / 3).min(30 * DAY) {
        return None;
    }
    let time = match remaining {
        0..DAY => format!("{}h{}m", remaining / 3600, remaining % 3600 / 60),
        _ => format!("{}d", remaining / DAY),
    };
    Some(format!("your certificate expires in {time}: run `cortenctl credentials renew`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_certificate_is_announced() {
        // Each row has the certificate's lifetime in days, its age in seconds, and a part of the expected warning.
        // The warnings begin with less than 30 days left of a year, and with less than 8 hours (a third) left of a day.
        for (days, now, part) in [
            (365, 335 * DAY, None),
            (365, 336 * DAY, Some("expires in 29d")),
            (1, DAY / 2, None),
            (1, DAY - 90 * 60, Some("expires in 1h30m")),
            (1, DAY + 1, Some("has expired")),
        ] {
            let warning = expiry_warning(0..days * DAY, now);
            assert_eq!(warning.is_some(), part.is_some(), "{days} {now}");
            assert!(warning.unwrap_or_default().contains(part.unwrap_or_default()), "{days} {now}");
        }
    }
}
