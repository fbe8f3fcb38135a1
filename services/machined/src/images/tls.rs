//! Builds the TLS settings for machined's own requests to registries and mirrors.

use daemon::Failure;
use daemon::tls::{SYSTEM_CA_BUNDLE, roots_with};
use machine_config::Config;

use crate::machine::Paths;

/// Returns the TLS settings that containerd uses for a host.
pub(crate) fn registry_tls(paths: &Paths, config: &Config, host: &str) -> Result<rustls::ClientConfig, Failure> {
    let settings = &config.machine.settings;
    let own = settings.registries.config.get(host).and_then(|registry| registry.tls.as_ref());
    let mut cas = settings.trusted_roots.clone();
    cas.extend(own.and_then(|own| own.ca.clone()));
    let mut tls = if own.is_some_and(|own| own.insecure_skip_verify) {
        pki::unverified_client()
    } else {
        roots_with(&paths.at(SYSTEM_CA_BUNDLE), &cas.join("\n")).client()
    };
    if let Some(identity) = own.and_then(|own| own.client_identity.as_ref()) {
        pki::present(&mut tls, pki::certified_key(identity.cert.as_bytes(), identity.key.as_bytes())?);
    }
    Ok(tls)
}
